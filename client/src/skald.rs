//! Client for Skald relays: an agent, the phones it pairs with, and their end-to-end encryption.
//!
//! ```no_run
//! use drover_client::skald::{self, Agent, Client, Device, Event, Keys, Payload};
//!
//! # async fn run(relay: drover_client::Endpoint) -> Result<(), skald::Error> {
//! let agent_keys = Keys::generate();
//! let phone_keys = Keys::generate();
//! let mut agent = Agent::connect(&relay, &agent_keys).await?;
//! let invitation = agent.invite(300).await?; // shown to the phone as a QR code
//!
//! let device = Device::ios("push token");
//! skald::pair(&relay, &phone_keys, &invitation, &device).await?;
//! if let Event::Paired(phone, _) = agent.next().await? {
//!     agent.authorize(&[phone.key]).await?;
//!     let mut channel = agent_keys.channel_to_client(&phone)?;
//!     agent.send(&channel.seal(&Payload::Json(b"{}".to_vec()), false)).await?;
//! }
//!
//! let mut phone = Client::connect(&relay, &phone_keys, invitation.namespace(), &device).await?;
//! if let Event::Message(message) = phone.next().await? {
//!     println!("{:?}", phone_keys.channel_to_agent(&invitation.agent)?.open(&message));
//! }
//! # Ok(())
//! # }
//! ```

mod connection;
mod e2e;
mod invitation;
mod pipe;

pub use connection::{Agent, Client, Event, Message, pair, redial};
pub use drover_wire::skald::{Device, NamespaceId, Platform};
pub use e2e::{Channel, Contact, Counters, Keys, Payload};
pub use invitation::Invitation;
pub use pipe::Pipe;

use crate::net::raw::{RawConnection, Received};
use crate::{Endpoint, limits};
use bytes::Bytes;

/// Why an operation failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The relay refused the login with this code, such as `unauthorized`.
    #[error("login refused: {0}; {advice}", advice = crate::advice::for_skald_login(.0))]
    Refused(String),
    /// The connection failed, the relay broke the protocol, or an argument is invalid.
    #[error(transparent)]
    Connection(#[from] crate::Error),
}

/// Returns `relay` with `path` appended to its URL's path, from which a final `/relay`, `/` or Skald path is removed
/// first. Any query is kept.
///
/// # Errors
/// If `path` is not valid in a URL.
pub fn endpoint_at(relay: &Endpoint, path: &str) -> Result<Endpoint, Error> {
    let url = relay.url.to_string();
    let (base, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    // A `RelayUrl` that was given without a path has Weald's default path `/relay`, so that ending is replaced too.
    let known = ["/relay", drover_wire::skald::PATH, "/"];
    let base = known
        .iter()
        .find_map(|end| base.strip_suffix(end))
        .unwrap_or(base);
    Ok(Endpoint {
        url: format!("{base}{path}{query}").parse()?,
        tls: relay.tls.clone(),
    })
}

/// Connects and reads the relay's first message.
async fn open(relay: &Endpoint, path: &str) -> Result<(RawConnection, Bytes), Error> {
    let mut socket = RawConnection::open(&endpoint_at(relay, path)?).await?;
    let challenge = in_time(receive(&mut socket)).await?;
    Ok((socket, challenge))
}

async fn receive(socket: &mut RawConnection) -> Result<Bytes, Error> {
    loop {
        if let Some(bytes) = binary(socket.receive().await?)? {
            return Ok(bytes);
        }
    }
}

fn binary(received: Received) -> Result<Option<Bytes>, crate::Error> {
    match received {
        Received::Binary(bytes) => Ok(Some(bytes)),
        Received::Pong(_) => Ok(None),
        Received::Text => Err(crate::Error::Protocol("text message")),
        Received::Closed(code) => Err(crate::Error::Closed { code }),
    }
}

async fn in_time<T>(answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let answer = tokio::time::timeout(limits::CONNECT_TIMEOUT, answer).await;
    answer.map_err(|_| crate::Error::Timeout)?
}

fn malformed<E>(_: E) -> Error {
    crate::Error::Protocol("malformed or unexpected frame").into()
}
