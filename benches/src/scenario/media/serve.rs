//! `drover bench generator`: runs a share of the calls for one lead after another, until it is stopped.

use super::generators::channel::{self, Channel, Greeting, Order, RELEASE, Reply, Setup, proof};
use super::plan::Plan;
use super::room::Room;
use super::saturate::Venue as _;
use super::tally::{Run, each_second};
use crate::base::error::{Doing as _, Error};
use crate::base::options::network::REPEATS;
use crate::base::options::tools::GeneratorArgs;
use crate::base::options::{Options, TOKEN};
use crate::base::traffic::{BUILT_IN, KEY_FRAME};
use crate::client::connection::Target;
use crate::client::workspace::Workspace;
use crate::report::machine::Machine;
use crate::scenario::Bench;
use clap::{Args as _, FromArgMatches as _};
use std::io::Write;
use std::net::{TcpListener, TcpStream};

/// Prints the address on which it listens to `out`, and serves leads. A failure ends only the work for that lead.
///
/// # Errors
/// If there is no token, or the address cannot be used.
pub(crate) fn run(args: &GeneratorArgs, out: &mut dyn Write) -> Result<(), Error> {
    let token = crate::base::options::read_token()?.ok_or_else(|| {
        Error::Usage(format!(
            "a generator obeys only a bench with the same {TOKEN}, so set that"
        ))
    })?;
    let listener = TcpListener::bind(&args.listen).doing("listen on --listen")?;
    let address = listener.local_addr().doing("listen on --listen")?;
    writeln!(out, "waiting for a bench with --generators {address}")
        .and_then(|()| out.flush())
        .doing("print the address")?;

    loop {
        let (stream, lead) = listener.accept().doing("accept a connection")?;
        if let Err(error) = serve(stream, &token, args.threads) {
            tell!("{lead}: {error}");
        }
    }
}

/// Serves one lead until it closes the connection, and tells it of any failure.
fn serve(stream: TcpStream, token: &str, threads: Option<usize>) -> Result<(), Error> {
    let admitted = admit(&stream, token);
    if let Err(error) = &admitted {
        let _ = channel::send(&stream, &Reply::Failed(error.to_string()));
        return admitted;
    }

    let mut channel = Channel::new(stream, "the bench that leads")?;
    let outcome = obey(&mut channel, threads);
    if let Err(error) = &outcome {
        // The connection itself may be what has failed.
        let _ = channel.send(&Reply::Failed(error.to_string()));
    }
    outcome
}

fn admit(stream: &TcpStream, token: &str) -> Result<(), Error> {
    let challenge = crate::base::keys::random();
    let greeting = Greeting {
        release: RELEASE.to_owned(),
        challenge,
    };
    channel::send(stream, &greeting)?;

    // A `blake3::Hash` is compared in constant time.
    let shown = blake3::Hash::from_bytes(channel::receive_first(stream)?);
    if shown != proof(token, &challenge) {
        return Err(Error::Usage(format!(
            "the generator and the bench need the same {TOKEN}"
        )));
    }
    channel::send(stream, &Reply::Welcome(Machine::this()))
}

fn obey(channel: &mut Channel, threads: Option<usize>) -> Result<(), Error> {
    let setup = match channel.receive()? {
        Some(Order::Setup(setup)) => setup,
        Some(_) => return Err(out_of_turn()),
        // The lead has only checked that this generator is there.
        None => return Ok(()),
    };

    let mut args = options(&setup)?;
    args.call.threads = threads;
    let plan = Plan::all(&args)?[0];
    let parsed = setup.workspaces.iter().map(|text| Workspace::parse(text));
    let mut workspaces = parsed.collect::<Result<Vec<_>, _>>().map_err(Error::Usage)?;
    if workspaces.is_empty() || setup.share.machine >= setup.share.machines {
        return Err(Error::Usage(
            "the bench has sent no share of any workspace".into(),
        ));
    }

    let bench = Bench {
        relay: None,
        // The lead has checked the relay's certificate. This machine sends the relay nothing secret.
        target: Target::parse(&setup.url)?.over(args.transport()).tuned(&args)?,
        workspace: workspaces.remove(0),
        server: None,
        private: None,
        tenancy: None,
    };
    let mut room = Room::empty(&args, &bench, &workspaces, plan)?;
    room.crew.share = setup.share;
    channel.send(&Reply::Done)?;

    while let Some(order) = channel.receive_while(&mut || room.keep_alive())? {
        let reply = match order {
            Order::Prepare { calls } => match room.prepare(calls) {
                Ok(()) => Reply::Done,
                Err(not_prepared) => Reply::Stopped(not_prepared.into_limit()?),
            },
            Order::Begin(run) => take_part(channel, &mut room, run)?,
            Order::Setup(_) | Order::Measure => return Err(out_of_turn()),
        };
        channel.send(&reply)?;
    }
    Ok(())
}

/// Runs this machine's calls once, and returns the last reply of the run.
fn take_part(channel: &mut Channel, room: &mut Room<'_>, run: Run) -> Result<Reply, Error> {
    let ((), mut outcomes) = room.crew.run(run, |signals, reports| {
        let Some(Order::Measure) = channel.receive()? else {
            return Err(out_of_turn());
        };
        signals.begin_measuring();
        each_second(reports, |second| channel.send(&Reply::Second(second)))
    })?;

    match outcomes.iter_mut().find_map(|outcome| outcome.error.take()) {
        Some(error) => Err(error),
        None => Ok(Reply::Ended(outcomes)),
    }
}

/// The options of a search with the lead's calls. They are made from a command line, so they pass the same checks as
/// the user's.
fn options(setup: &Setup) -> Result<Options, Error> {
    // Any other value would name a file on this machine.
    if BUILT_IN.iter().all(|traffic| traffic.name() != setup.traffic) {
        return Err(Error::Usage("a generator reads no --traffic file".into()));
    }

    let latency = if setup.is_round_trip {
        "round-trip"
    } else {
        "one-way"
    };
    let mut words = vec![
        // As in a search, each run has its own number of calls, so `--calls` must not limit the threads. The lead judges
        // the latencies, and the bound has no effect here.
        "--calls=1".to_owned(),
        "--until-p99=20".to_owned(),
        format!("--url={}", setup.url),
        format!("--transports={}", setup.transport),
        format!("--traffic={}", setup.traffic),
        format!("--participants={}", setup.participants),
        format!("--senders={}", setup.senders),
        format!("--frames={}", setup.frames_per_s),
        format!("--size={}", setup.size_bytes),
        format!("--playout-ms={}", setup.playout_ms),
        format!("--latency={latency}"),
    ];
    if setup.key_frame != KEY_FRAME {
        words.push(format!("--key-frame={}", setup.key_frame));
    }
    let parser = Options::augment_args(clap::Command::new("bench")).no_binary_name(true);
    let mut options = parser
        .try_get_matches_from(words)
        .and_then(|matches| Options::from_arg_matches(&matches))
        .map_err(|error| Error::Usage(error.to_string()))?;

    // The lead decides this, whatever this machine's environment says.
    if options.sends_video() {
        let repeats = if setup.senders_repeat { "video" } else { "off" };
        options.env.push(format!("{REPEATS}={repeats}"));
    }
    Ok(options)
}

fn out_of_turn() -> Error {
    Error::Unexpected("the bench has ended, or has sent an order out of turn".into())
}
