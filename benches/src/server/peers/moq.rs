//! Starts moq-relay, and gives Drover the same settings. Its client is [`crate::client::call::moq`].
//!
//! The relay admits everybody without a token, and runs without a cluster, a web server or statistics.

use super::server::{self, Exited, HOST, Launch, PORT, Protocol, Server};
use crate::base::error::Error;
use crate::base::interruption;
use crate::base::options::Options;
use crate::base::options::network::{CONGESTION, quic_settings};
use crate::base::wait;
use crate::client::blocking::open_all_beside;
use crate::client::call::Track;
use crate::client::call::moq::{AGE_MS_MAX, ALPN, Grouping, PACKET_BYTES, Participant, Role};
use crate::client::connection::Target;
use quinn_proto::{ConnectionError, TransportErrorCode};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, thread};

const PROGRAM: &str = "moq-relay";
/// How to get a release that speaks the bench's version of the protocol, with the runtime and the allocator that need the
/// least CPU time.
const INSTALL: &str = "benches/install-moq-relay in Drover's source installs a release that works";
/// How long the participants may wait for their subscriptions while none of them gets any further.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The TLS alert by which a server says that it speaks none of the client's protocols (RFC 7301).
const NO_APPLICATION_PROTOCOL: u8 = 120;

const MTU_MAX: &str = "DROVER_QUIC_MTU_MAX";
const MTU_DISCOVERY: &str = "DROVER_QUIC_MTU_DISCOVERY";
const SHARDS: &str = "DROVER_SHARDS";

/// A way in which moq-relay runs its QUIC threads.
#[derive(Clone, Copy)]
struct Runtime {
    name: &'static str,
    flag: &'static str,
}

/// The runtimes, the cheapest first. io_uring needs a feature of the build and Linux 6.12.
const RUNTIMES: [Runtime; 2] = [
    Runtime {
        name: "io_uring",
        flag: "--runtime-io-uring",
    },
    // These workers keep to packets of 1200 bytes unless they probe for more. The clients' limit ends the probing.
    Runtime {
        name: "tokio",
        flag: "--quic-mtu-discovery",
    },
];

/// The installed moq-relay, after it has carried a trial call.
pub(crate) struct Installed {
    version: String,
    runtime: Runtime,
    /// Why each cheaper runtime is not used.
    passed_over: Vec<String>,
}

/// Why moq-relay cannot be measured.
pub(crate) enum Unusable {
    Missing,
    /// The reason, with advice.
    Refuses(String),
}

/// Finds moq-relay and its cheapest runtime that works. Only the first call starts anything, and should be made outside
/// the emulated link.
pub(crate) fn installed(args: &Options) -> Result<&'static Installed, &'static Unusable> {
    static FOUND: OnceLock<Result<Installed, Unusable>> = OnceLock::new();
    FOUND.get_or_init(|| find(args)).as_ref()
}

fn find(args: &Options) -> Result<Installed, Unusable> {
    let Some(version) = server::version(PROGRAM) else {
        tell!("NOT MEASURED: moq-relay; there is no {PROGRAM} here ({INSTALL})");
        return Err(Unusable::Missing);
    };

    // The trial does not depend on the settings of any one variant.
    let mut args = args.clone();
    args.env.clear();

    let mut passed_over = Vec::new();
    let mut last_reason = String::new();
    for runtime in RUNTIMES {
        let candidate = Installed {
            version: version.clone(),
            runtime,
            passed_over: passed_over.clone(),
        };
        match candidate.try_call(&args) {
            Ok(()) => return Ok(candidate),
            Err(why) => last_reason = why,
        }
        passed_over.push(format!("Not on {}, because {last_reason}.", runtime.name));
    }
    Err(Unusable::Refuses(format!(
        "release {version} cannot be measured, because {last_reason}; {INSTALL}"
    )))
}

/// Says which of Drover's settings moq-relay has no counterpart for, if there is one.
pub(crate) fn unmatched_setting(args: &Options) -> Option<String> {
    quic_settings(args).into_iter().find_map(|(name, value)| {
        let offered = match &*name {
            CONGESTION if controller(&value).is_none() => "only cubic and bbr".to_owned(),
            MTU_MAX if value != PACKET_BYTES.to_string() => format!("packets of {PACKET_BYTES} bytes"),
            MTU_DISCOVERY if value != "on" => format!("packets of {PACKET_BYTES} bytes"),
            _ => return None,
        };
        Some(format!("it has {offered}, so it cannot match {name}={value}"))
    })
}

/// moq-relay's word for one of Drover's congestion controllers.
fn controller(name: &str) -> Option<&'static str> {
    match name {
        "cubic" => Some("loss"),
        "bbr" => Some("delay"),
        _ => None,
    }
}

/// Says which congestion controllers the two servers have.
fn controllers(args: &Options) -> String {
    match quic_settings(args).get(CONGESTION).map(String::as_str) {
        Some("bbr") => {
            "Their congestion controllers differ: Drover has BBRv1, and moq-relay 0.17 has BBRv3".to_owned()
        }
        Some(name) => format!("Both have the congestion controller {name}"),
        None => "Each has its own default congestion controller, which is BBRv3 in moq-relay 0.17".to_owned(),
    }
}

/// Returns the options with which Drover and the bench's clients match moq-relay.
pub(crate) fn matched(args: &Options) -> Options {
    let mut matched = args.clone();
    matched.scenario.beside = Some(PROGRAM);
    // moq-relay has only QUIC, so Drover serves that in these rows, even if it is off in the others.
    matched.env.push("DROVER_QUIC=on".into());
    matched.env.push(format!("{MTU_MAX}={PACKET_BYTES}"));
    matched.env.push(format!("{SHARDS}={}", threads(args)));
    matched
}

/// The number of threads on which each server relays. Unless the user has chosen the shards, it is no more than the number
/// of workspaces. Drover keeps a workspace's calls on one shard, so further threads would only add to the CPU times.
fn threads(args: &Options) -> usize {
    let mut given = args.env.iter().filter_map(|pair| pair.split_once('='));
    let stated = given.rfind(|(name, _)| *name == SHARDS);
    let shards = stated
        .map(|(_, value)| value.to_owned())
        .or_else(|| env::var(SHARDS).ok());
    if let Some(shards) = shards.and_then(|shards| shards.parse().ok()) {
        return shards;
    }

    let cores = thread::available_parallelism().map_or(1, usize::from);
    match args.workspaces.iter().max() {
        Some(workspaces) => cores.min(*workspaces),
        None if args.scenario.traits.fills_every_shard => cores,
        None => 1,
    }
}

impl Installed {
    /// The server's name, version and runtime, for a row of the report.
    pub(crate) fn what(&self) -> String {
        format!("{PROGRAM} {} on {}", self.version, self.runtime.name)
    }

    /// Starts a server with the threads that Drover gets, and adds its command line to the report.
    pub(crate) fn start(&self, args: &Options) -> Result<Server, Error> {
        let varied = crate::base::options::env::varied_settings(args).join(" ");
        let title = if varied.is_empty() {
            PROGRAM.to_owned()
        } else {
            format!("{PROGRAM} beside {varied}")
        };
        let arguments = self.arguments(args).replace(HOST, "HOST").replace(PORT, "PORT");
        // A shell would expand the pattern.
        let arguments = arguments.replace("**", "'**'");
        let controllers = controllers(args);
        let mut text = format!(
            "release {}, started as `{PROGRAM} {arguments}`. The clients speak {ALPN}. Both servers have packets of \
             {PACKET_BYTES} bytes. {controllers}. moq-relay gives up a group {AGE_MS_MAX} ms after the next one began.",
            self.version
        );
        for sentence in &self.passed_over {
            text += &format!(" {sentence}");
        }
        args.shared.conditions().insert(title, text);

        self.launch(args)?
            .map_err(|Exited { why }| Error::Unexpected(format!("{PROGRAM} exited at its start: {why}")))
    }

    fn arguments(&self, args: &Options) -> String {
        let settings = quic_settings(args);
        // The relay keeps its own controller, unless the user has named one for both servers.
        let controller = settings.get(CONGESTION).and_then(|name| controller(name));
        let controller =
            controller.map_or_else(String::new, |name| format!("--quic-congestion-control {name} "));

        // The relay also has a client's socket, for a cluster, which it would bind to all addresses. Its threads are not
        // pinned because Drover's are not, and the two share the machine with the generator. Its own idle timeout of
        // 10 s would end connections while thousands of others are opened, and in outages that Drover's survive.
        format!(
            "--listen {HOST}:{PORT} --connect-bind 127.0.0.1:0 --listen-tls-cert cert.pem --listen-tls-key key.pem \
             --auth-public ** --log-level error --quic-idle-timeout 60s {controller}\
             --runtime-workers {} --runtime-pin=false {}",
            threads(args),
            self.runtime.flag
        )
    }

    fn launch(&self, args: &Options) -> Result<Result<Server, Exited>, Error> {
        // Settings in the user's environment could open further listeners, and would be missing from the report.
        let mut command = Command::new(PROGRAM);
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"MOQ_") || name == "RUST_LOG" {
                command.env_remove(name);
            }
        }

        let arguments = self.arguments(args);
        let launch = Launch {
            command,
            version: self.version.clone(),
            arguments: &Vec::from_iter(arguments.split(' ')),
            files: &server::certificate_files()?,
            protocol: Protocol::Udp,
        };
        Server::launch(args, launch)
    }

    /// Sets up a call of two, or says why that fails.
    fn try_call(&self, args: &Options) -> Result<(), String> {
        let exited = |Exited { why }| format!("it exits with \"{why}\"");
        let mut server = self
            .launch(args)
            .map_err(|error| error.to_string())?
            .map_err(exited)?;

        let role = |place| Role {
            call: 0,
            place,
            sends: vec![(Track::Main, Grouping::EachFrame)],
            hears: vec![(1 - place, Track::Main)],
        };
        match join(args, &server, 2, role) {
            Ok(_) => Ok(()),
            Err(error) if is_other_protocol(&error) => Err(format!("it does not speak {ALPN}")),
            // The workers start only after the port is bound, and may fail then.
            Err(error) => Err(server
                .exited()
                .map_or_else(|| format!("a call fails ({error})"), exited)),
        }
    }
}

fn is_other_protocol(error: &Error) -> bool {
    let Error::System { source, .. } = error else {
        return false;
    };
    matches!(
        source.get_ref().and_then(|inner| inner.downcast_ref()),
        Some(ConnectionError::ConnectionClosed(close))
            if close.error_code == TransportErrorCode::crypto(NO_APPLICATION_PROTOCOL)
    )
}

/// Connects `count` participants, and waits until each has subscribed to the others in its call. `role` gets the number
/// of a participant.
pub(crate) fn join(
    args: &Options,
    server: &Server,
    count: usize,
    role: impl Fn(usize) -> Role + Sync,
) -> Result<Vec<Participant>, Error> {
    let target = Target::parse(&format!("quic://{}", server.address))?.tuned(args)?;
    let mut participants = open_all_beside(
        &mut [],
        count,
        &|number| Participant::open(&target, role(number)),
        Participant::acknowledge,
    )?;

    // A sender learns of a subscription through the relay, so all connections have to be served in turn.
    let mut joining = count;
    while joining > 0 {
        let fewer = wait::poll(JOIN_TIMEOUT, 1, || {
            interruption::check()?;
            let mut left = 0;
            for participant in &mut participants {
                participant.acknowledge()?;
                left += usize::from(!participant.is_in_call());
            }
            Ok::<_, Error>((left < joining).then_some(left))
        })?;
        joining =
            fewer.ok_or_else(|| Error::Unexpected(format!("{PROGRAM} does not connect the senders")))?;
    }
    Ok(participants)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;

    fn with(options: &str) -> Options {
        parse(&format!("peers --spawn {options}")).expect("arguments")
    }

    #[test]
    fn both_servers_get_the_same_threads_and_only_a_stated_controller() {
        let installed = Installed {
            version: String::new(),
            runtime: RUNTIMES[0],
            passed_over: Vec::new(),
        };
        for (options, threads, controller) in [
            ("--env DROVER_SHARDS=1 --workspaces 4", 1, ""),
            ("--env DROVER_SHARDS=1 --env DROVER_SHARDS=3", 3, ""),
            (
                "--env DROVER_SHARDS=2 --workspaces 8 --env DROVER_QUIC_CONGESTION=bbr",
                2,
                "--quic-congestion-control delay ",
            ),
        ] {
            let args = matched(&with(options));
            assert_eq!(args.env.last(), Some(&format!("{SHARDS}={threads}")));
            assert_eq!(quic_settings(&args)[MTU_MAX], "1350");

            let expected = format!("60s {controller}--runtime-workers {threads} ");
            assert!(installed.arguments(&args).contains(&expected), "{options}");
        }
    }

    #[test]
    fn the_two_versions_of_bbr_are_not_called_the_same() {
        let said = |name| controllers(&with(&format!("--env {CONGESTION}={name}")));
        assert!(said("bbr").contains("BBRv1") && said("bbr").contains("BBRv3"));
        assert!(said("cubic").starts_with("Both have"));
    }

    #[test]
    fn settings_that_moq_relay_lacks_are_named() {
        let unmatched = |setting| unmatched_setting(&with(&format!("--env DROVER_QUIC_{setting}")));
        for setting in ["CONGESTION=new_reno", "MTU_MAX=8952", "MTU_DISCOVERY=off"] {
            assert!(
                unmatched(setting).is_some_and(|why| why.ends_with(setting)),
                "{setting}"
            );
        }
        for setting in ["CONGESTION=bbr", "MTU_MAX=1350", "RECOVERY=rfc9002"] {
            assert_eq!(unmatched(setting), None);
        }
    }
}
