//! Clients of a TrueSeal relay. Sealing a payload is the application's job; [`envelope::encode`] addresses it.
//!
//! ```no_run
//! use drover_client::trueseal::{Keypair, Kind, Outbox, RelayAddress, Verdict, envelope, receive};
//! use std::time::SystemTime;
//!
//! # async fn run(relay: RelayAddress, device: Keypair) -> Result<(), drover_client::trueseal::Error> {
//! let mut outbox = Outbox::default();
//! let sealed = envelope::encode(device.public(), b"sealed bytes");
//! outbox.add(device.public(), sealed.into(), Kind::App, SystemTime::now());
//! outbox.flush(&relay, |id, outcome| println!("{id:?}: {outcome:?}")).await?;
//!
//! // Reconnects by itself, and acknowledges each blob when the handler returns.
//! Err(receive(&relay, &device, |blob| async move {
//!     println!("{} bytes", blob.envelope.len());
//!     Verdict::Done
//! })
//! .await)
//! # }
//! ```
//!
//! [`PushSession`] and [`ReceiveSession`] are single connections without retries.

mod connection;
mod outbox;
mod push;
mod receiver;
mod resumable;

use std::time::Duration;

pub use drover_wire::trueseal::{BlobId, Key, Keypair, Reason, RelayAddress, envelope, message_id};
pub use outbox::{EntryId, Kind, Outbox, Outcome};
pub use push::PushSession;
pub use receiver::{Blob, ReceiveSession, Verdict, receive};

/// Why a session ended or could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The connection failed, timed out or was closed. The relay also closes a push connection if the `RelayAddress`
    /// holds a public key other than the relay's.
    #[error("the connection to the relay failed: {0}; check the address, its two ports and its key")]
    Io(#[from] std::io::Error),
    /// The relay speaks other transport versions. This reply is not authenticated.
    #[error("the relay supports transport versions {min} to {max}; update the client or the relay")]
    Unsupported {
        /// The lowest version that the relay supports.
        min: u16,
        /// The highest version that the relay supports.
        max: u16,
    },
    /// The relay proved a key other than the one in its address.
    #[error("the relay's key differs from the one in its address; get the present address from its operator")]
    WrongRelay,
    /// The relay sent something that does not decrypt or does not belong in this session.
    #[error("the relay violated the protocol; check that the address leads to a TrueSeal relay")]
    Protocol,
}

/// How long to wait after `failures` consecutive failures: 1 s after the first, doubling up to 5 minutes.
fn backoff(failures: u32) -> Duration {
    Duration::from_secs((1 << failures.saturating_sub(1).min(9)).min(300))
}
