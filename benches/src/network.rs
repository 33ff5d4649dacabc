//! What lies between the generator and a spawned relay: the loopback device, the emulated link, or the link that the script
//! `benches/link` describes in the environment.
//!
//! The emulated link is two new network namespaces with a TUN device each, and a thread that carries IP packets between
//! them. TCP and QUIC therefore meet the same link, and nothing outside those namespaces is changed.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`shape`] | a link's parameters, and Mahimahi traces |
//! | [`model`] | whether and when a packet arrives, without I/O or a clock |
//! | [`namespace`] | namespaces, TUN devices, and the privileges for them |
//! | [`carrier`] | the thread |
//! | [`capture`] | the packets as a file for Wireshark |

pub(crate) mod capture;
mod carrier;
mod model;
pub(crate) mod namespace;
pub(crate) mod shape;

use crate::error::{Doing, Error};
use crate::options::Options;
use crate::options::network::{CONGESTION, has_link, quic_settings};
use carrier::Carrier;
use namespace::Namespace;
use shape::Shapes;
use std::env;
use std::io::Write;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// The addresses of the two ends.
pub(crate) const CLIENT: &str = "10.77.0.1";
const RELAY: &str = "10.77.0.2";

/// The report warns if the 99th percentile of the link's own lateness exceeds this.
const LATE_P99_MS_MAX: u64 = 2;

/// The link of the variant that is being measured.
static CURRENT: Mutex<Option<Arc<Emulated>>> = Mutex::new(None);

fn current() -> Option<Arc<Emulated>> {
    CURRENT.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

struct Emulated {
    client: Namespace,
    relay: Namespace,
    carrier: Carrier,
    shapes: Shapes,
}

impl Emulated {
    fn between(client: Namespace, relay: Namespace, args: &Options, seed: u64) -> Result<Self, Error> {
        let shapes = Shapes::parse(&args.network.link)?;
        let tcp = tcp_congestion(args, &shapes);
        let devices = [
            client.device(CLIENT, RELAY, &tcp)?,
            relay.device(RELAY, CLIENT, &tcp)?,
        ];
        Ok(Self {
            client,
            relay,
            carrier: Carrier::start(devices, shapes.clone(), seed).doing("start the link")?,
            shapes,
        })
    }
}

/// The kernel's name for TCP's congestion controller: the stated one, else the one that matches QUIC's.
pub(crate) fn tcp_congestion(args: &Options, shapes: &Shapes) -> String {
    let settings = quic_settings(args);
    let quic = settings.get(CONGESTION).map(String::as_str);
    let matching = match quic {
        Some("bbr") => "bbr",
        Some("new_reno") => "reno",
        _ => "cubic",
    };
    shapes.tcp.clone().unwrap_or_else(|| matching.to_owned())
}

/// Runs `work` at the client's end of a new link, if the options ask for one.
pub(crate) fn through<T: Send>(
    args: &Options,
    seed: u64,
    work: impl FnOnce() -> Result<T, Error> + Send,
) -> Result<T, Error> {
    if !has_link(args) {
        return work();
    }
    let link = Arc::new(Emulated::between(
        Namespace::new()?,
        Namespace::new()?,
        args,
        seed,
    )?);
    let set = |link| *CURRENT.lock().unwrap_or_else(PoisonError::into_inner) = link;
    set(Some(link.clone()));
    let result = link.client.within(work);
    set(None);
    let late = link.carrier.stop().doing("carry packets over the link")?;
    if late.value_at_quantile(0.99) > LATE_P99_MS_MAX * 1_000_000 {
        let warning = format!(
            "in at least one run, 1% of the packets arrived over {LATE_P99_MS_MAX} ms late: the link lacked CPU time"
        );
        args.shared.conditions().insert("Link warning".into(), warning);
    }
    result
}

/// Links two namespaces of `benches/link`, prints a line, and stays until the process is killed.
pub(crate) fn join(args: &Options, client: &str, relay: &str, out: &mut dyn Write) -> Result<(), Error> {
    let link = Emulated::between(
        Namespace::named(client)?,
        Namespace::named(relay)?,
        args,
        args.seed,
    )?;
    link.carrier.set_lossy(true);
    writeln!(out, "ready").and_then(|()| out.flush()).doing("print")?;
    loop {
        std::thread::park();
    }
}

/// Starts the link's trace and outages again, so that every measured window meets the same ones, and turns loss on.
pub(crate) fn window_opens() {
    if let Some(link) = current() {
        link.carrier.restart();
        link.carrier.set_lossy(true);
    }
}

/// Turns loss off while clients connect. A handshake doubles its timeout with each lost packet, so one burst can outlast
/// the relay's deadline and fail the run.
pub(crate) fn end_loss() {
    if let Some(link) = current() {
        link.carrier.set_lossy(false);
    }
}

/// Whether a variant is being measured over the emulated link.
pub(crate) fn is_emulated() -> bool {
    current().is_some()
}

/// The emulated link's delay in both directions together, without its queues. Zero if there is no such link.
pub(crate) fn round_trip() -> Duration {
    let ms = current().map_or(0.0, |link| link.shapes.up.delay_ms + link.shapes.down.delay_ms);
    Duration::from_secs_f64(ms / 1e3)
}

/// Whether every packet that was sent before `time` has left the emulated link.
pub(crate) fn has_carried(time: std::time::Instant) -> bool {
    current().is_none_or(|link| link.carrier.has_carried(time))
}

/// The impairments of the script's link, in words.
pub(crate) fn description() -> Option<String> {
    env::var("LINK_DESCRIPTION").ok()
}

/// The IP address on which a spawned relay listens.
pub(crate) fn relay_host() -> String {
    match current() {
        Some(_) => RELAY.to_owned(),
        None => env::var("LINK_RELAY_ADDRESS").unwrap_or_else(|_| "127.0.0.1".to_owned()),
    }
}

/// Runs `work` in the relay's network namespace. The sockets and processes that it creates stay there.
pub(crate) fn at_relay<T: Send>(work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
    match (current(), env::var("LINK_RELAY_NETNS")) {
        (Some(link), _) => link.relay.within(work),
        (None, Ok(name)) => Namespace::named(&name)?.within(work),
        (None, Err(_)) => work(),
    }
}
