//! A further generator, as the lead uses it.

use super::CallPartition;
use super::channel::{self, Channel, Greeting, Order, RELEASE, Reply, Setup, proof};
use crate::base::error::{Doing as _, Error};
use crate::base::options::network::senders_repeat;
use crate::base::options::{Latency, Options};
use crate::client::workspace::Workspace;
use crate::report::machine::Machine;
use crate::scenario::media::plan::Plan;
use crate::scenario::media::saturate::NotPrepared;
use crate::scenario::media::tally::{Outcome, Run, Second, Signals};
use drover_client::internal::operator;
use std::sync::mpsc::Sender;
use std::time::Duration;
use std::{io, thread};

/// How often the lead looks whether the measurement has begun, to tell the generator. It bounds the time by which the
/// generator's measurement is behind, together with the network's delay.
const POLL: Duration = Duration::from_millis(1);

/// The connection to a further generator. Dropping it ends that machine's calls.
pub(in crate::scenario::media) struct Remote {
    address: String,
    machine: Machine,
    channel: Channel,
}

impl Remote {
    /// Connects to the generator at `HOST:PORT`, and proves the operator's token to it.
    pub(in crate::scenario::media) fn connect(address: &str) -> Result<Self, Error> {
        let greeted = || {
            let stream =
                operator::connect(address).doing("is `drover bench generator` running there? connect")?;
            let Ok(Greeting { release, challenge }) = channel::receive_first(&stream) else {
                return Err(Error::Usage(
                    "it is busy with another bench, is paused, or is no generator".into(),
                ));
            };
            if release != RELEASE {
                return Err(Error::Usage(format!(
                    "it has release {release}, and this is {RELEASE}"
                )));
            }

            let token = crate::base::options::token().unwrap_or_default();
            channel::send(&stream, proof(&token, &challenge).as_bytes())?;
            let mut channel = Channel::new(stream, &format!("the generator at {address}"))?;
            match reply(&mut channel)? {
                Reply::Welcome(machine) => Ok((machine, channel)),
                _ => Err(out_of_turn()),
            }
        };

        let (machine, channel) = greeted().map_err(|error| failure(address, &error))?;
        Ok(Self {
            address: address.to_owned(),
            machine,
            channel,
        })
    }

    /// Tells the generator which calls are its share, and notes its machine in the report.
    pub(in crate::scenario::media) fn set_up(
        &mut self,
        args: &Options,
        plan: Plan,
        share: CallPartition,
        workspaces: &[&Workspace],
    ) -> Result<(), Error> {
        let title = format!("Generator at {}", self.address);
        args.shared.conditions().insert(title, self.machine.line());

        let setup = Setup {
            url: args.url.clone().unwrap_or_default(),
            transport: args.transport().name().to_owned(),
            traffic: plan.traffic.name().to_owned(),
            participants: plan.participants,
            senders: plan.senders,
            frames_per_s: plan.frames_per_s,
            size_bytes: plan.size_bytes,
            key_frame: plan.key_frame,
            senders_repeat: senders_repeat(args),
            playout_ms: plan.playout_ms,
            is_round_trip: plan.latency == Latency::RoundTrip,
            share,
            workspaces: workspaces.iter().map(|workspace| workspace.to_text()).collect(),
        };
        self.naming_failures(|channel| {
            channel.send(&Order::Setup(Box::new(setup)))?;
            match reply(channel)? {
                Reply::Done => Ok(()),
                _ => Err(out_of_turn()),
            }
        })
    }

    /// Has the generator connect its share of this many calls.
    pub(in crate::scenario::media) fn prepare(&mut self, calls: usize) -> Result<(), NotPrepared> {
        let stopped_by = self.naming_failures(|channel| {
            channel.send(&Order::Prepare { calls })?;
            match reply(channel)? {
                Reply::Done => Ok(None),
                Reply::Stopped(by) => Ok(Some(by)),
                _ => Err(out_of_turn()),
            }
        });
        match stopped_by.map_err(NotPrepared::failed)? {
            None => Ok(()),
            Some(by) => Err(NotPrepared::stopped(format!("{by} (at {})", self.address))),
        }
    }

    /// Takes part in a run as the lead's own threads do, and returns the results of the generator's threads. After a
    /// failure on any machine the generator cannot be used again.
    pub(in crate::scenario::media) fn run(
        &mut self,
        run: Run,
        signals: &Signals,
        reports: &Sender<Second>,
    ) -> Vec<Outcome> {
        let outcomes = self.naming_failures(|channel| {
            channel.send(&Order::Begin(run))?;
            while signals.goes_on() && !signals.is_measuring() {
                thread::sleep(POLL);
            }

            channel.send(&Order::Measure)?;
            while signals.goes_on() {
                match reply(channel)? {
                    // The receiver no longer listens if the measurement could not start.
                    Reply::Second(second) => drop(reports.send(second)),
                    Reply::Ended(outcomes) => return Ok(outcomes),
                    _ => return Err(out_of_turn()),
                }
            }
            Ok(Vec::new())
        });

        outcomes.unwrap_or_else(|error| {
            signals.abandon();
            vec![Outcome::failed(error)]
        })
    }

    fn naming_failures<T>(
        &mut self,
        work: impl FnOnce(&mut Channel) -> Result<T, Error>,
    ) -> Result<T, Error> {
        work(&mut self.channel).map_err(|error| failure(&self.address, &error))
    }
}

/// Waits for the generator's next reply, and fails if it has given up.
fn reply(channel: &mut Channel) -> Result<Reply, Error> {
    match channel.receive()? {
        Some(Reply::Failed(why)) => Err(Error::Usage(why)),
        Some(reply) => Ok(reply),
        None => Err(Error::Usage("it has closed the connection".into())),
    }
}

fn out_of_turn() -> Error {
    Error::Unexpected("a reply out of turn".into())
}

/// Makes any error one of this generator, so that a search does not take it for a limit of the relay.
fn failure(address: &str, error: &Error) -> Error {
    Error::System {
        doing: "a generator failed",
        source: io::Error::other(format!("{address}: {error}")),
    }
}
