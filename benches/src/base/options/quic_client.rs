//! Applies the relay's QUIC settings to the bench's clients. The bench cannot parse them, so the calling
//! program does.

use crate::base::error::Error;
use crate::base::options::Options;
use crate::base::options::network::{REPEATS, quic_settings};
use quinn_proto::{Connection, ConnectionEvent, Transmit, TransportConfig};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// A function that is called in place of [`Connection::handle_event`] for each received packet of a traced connection.
pub type HandleEvent = Box<dyn Fn(&mut Connection, ConnectionEvent) + Send + Sync>;

/// Paces the packets of one connection at the rate that its congestion controller asks for.
pub trait QuicPacer: Send + Sync {
    /// Returns the next packets that the pacing rate allows. It is called in place of [`Connection::poll_transmit`].
    fn transmit(
        &mut self,
        connection: &mut Connection,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit>;

    /// When [`Self::transmit`] has to be called again.
    fn timeout(&self) -> Option<Instant>;
}

/// Sends the packets of one video's sender twice while its path loses them at random.
pub trait QuicRepeater: Send + Sync {
    /// Notes that the connection sends `transmit`, whose packets are in `buffer`.
    fn sent(&mut self, connection: &Connection, transmit: &Transmit, buffer: &[u8], now: Instant);

    /// Returns a copy that is due, and puts its packets into the empty `buffer`.
    fn transmit(&mut self, connection: &Connection, now: Instant, buffer: &mut Vec<u8>) -> Option<Transmit>;

    /// When the next copy is due.
    fn timeout(&self) -> Option<Instant>;
}

/// Configures the QUIC connections of the load generator.
pub trait QuicClient: Send + Sync {
    /// The configuration of a connection that begins now, and the handler of its packets if it is traced. `id` is its
    /// first destination connection id, which the trace is named after.
    fn connection(&self, now: Instant, id: u64) -> (TransportConfig, Option<HandleEvent>);

    /// Returns a pacer for a new connection, or `None` if its congestion controller never asks for a pacing rate.
    fn pacer(&self) -> Option<Box<dyn QuicPacer>> {
        None
    }

    /// Gives a connection that sends video the minimum congestion window for that, until its path changes.
    fn carry_video(&self, _connection: &Connection) {}

    /// Returns a repeater for a connection that sends video, or `None` if the settings forbid copies.
    fn repeater(&self, _connection: &Connection) -> Option<Box<dyn QuicRepeater>> {
        None
    }
}

/// Makes a [`QuicClient`] from the names and values of `DROVER_QUIC_*` settings, or says which is wrong.
pub type NewQuicClient = fn(&[(&str, &str)]) -> Result<Arc<dyn QuicClient>, String>;

/// The function that the calling program has supplied, if it has.
pub(crate) static NEW: OnceLock<NewQuicClient> = OnceLock::new();

/// Makes the clients' QUIC configuration from the `DROVER_QUIC_*` settings of `args`. Returns `None`, for quinn's
/// defaults, if there are neither such settings nor video, or if the calling program has supplied no parser.
pub(crate) fn client(args: &Options) -> Result<Option<Arc<dyn QuicClient>>, Error> {
    let mut stated = quic_settings(args);
    if args.call.no_sender_repeats {
        stated.insert(REPEATS.into(), "off".into());
    }
    let pairs: Vec<_> = stated.iter().map(|(name, value)| (&**name, &**value)).collect();
    match NEW.get() {
        Some(new) if !pairs.is_empty() || args.sends_video() => new(&pairs).map(Some).map_err(Error::Usage),
        _ => Ok(None),
    }
}
