//! Publishes retention records and sends DROP (docs/protocol/retention.md). The records and their signatures are in
//! [`crate::wire::retention`] and [`mod@crate::wire::drop`].

use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::blob::{Position, Request, Response};
use drover_wire::weald::drop::{self};
use drover_wire::weald::frame::{FRAME_BYTES_MAX, Frame};
use drover_wire::weald::retention::{Control, Destruction, Manifest, Policy, Resolution};

use crate::error::Error;
use crate::weald::connection::{Exchange, Incoming, encode};

const BLOB: u8 = 13;
const DROP: u8 = 19;

/// Fetches how far a group's hash chain of retention records has come. The next manifest must continue from that
/// position. Cancel-safe.
///
/// # Errors
/// [`Error::Refused`]; connection failures.
pub async fn position(exchange: &mut impl Exchange, group: GroupId) -> Result<Position, Error> {
    let answer = ask(exchange, &Request::Position { group }).await?;
    match response(&answer)? {
        Response::Position(position) => Ok(position),
        _ => Err(Error::Protocol("BLOB position not answered")),
    }
}

/// Publishes a control record, which names the group's retention key from now on. Repeating it is harmless.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Refused`] with `reject/malformed_header` if the record does not continue the group's chain of retention
/// records; connection failures. Publishing a second, different control record for one epoch freezes the group, so that
/// it refuses new envelopes until [`resolve`] is called.
pub async fn publish_control(exchange: &mut impl Exchange, control: &Control) -> Result<(), Error> {
    let digest = control.digest();
    acknowledged(exchange, &Request::Control(control.clone()), digest).await
}

/// Publishes the list of objects that the group still needs. The others may be deleted.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Refused`] with `reject/malformed_header` if the manifest does not continue from the group's [`position`];
/// connection failures.
pub async fn publish_manifest(exchange: &mut impl Exchange, manifest: &Manifest) -> Result<(), Error> {
    let digest = manifest.digest();
    acknowledged(exchange, &Request::Manifest(manifest.clone()), digest).await
}

/// Publishes a retention policy, which says for how many days media and text are kept, with its authorizers'
/// signatures. Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Refused`] with `denied/writer_not_in_access_set` when too few authorizers signed it, or a sole authorizer's
/// policy takes effect less than 7 days from now; connection failures.
pub async fn publish_policy(exchange: &mut impl Exchange, policy: &Policy) -> Result<(), Error> {
    let digest = policy.digest();
    acknowledged(exchange, &Request::Policy(policy.clone()), digest).await
}

/// Publishes an order to destroy one target, with its authorizers' signatures.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// As [`publish_policy`].
pub async fn publish_destruction(
    exchange: &mut impl Exchange,
    destruction: &Destruction,
) -> Result<(), Error> {
    let digest = destruction.digest();
    acknowledged(exchange, &Request::Destruction(destruction.clone()), digest).await
}

/// Unfreezes a group that has two conflicting control records for one epoch, by naming the genuine one.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Refused`]; connection failures.
pub async fn resolve(exchange: &mut impl Exchange, resolution: &Resolution) -> Result<(), Error> {
    let answer = ask(exchange, &Request::Resolution(*resolution)).await?;
    match response(&answer)? {
        Response::Resolved => Ok(()),
        _ => Err(Error::Protocol("BLOB resolution not answered")),
    }
}

/// Asks the relay to delete a group's envelopes below a checkpoint. If the relay's response declines to do so, that
/// response is returned as `Ok` and nothing has changed. Repeating the request deletes nothing further.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Refused`] for a group outside the session's workspace; connection failures.
pub async fn drop_before(
    exchange: &mut impl Exchange,
    instruction: &drop::Request,
) -> Result<drop::Response, Error> {
    let payload = instruction.encode();
    let answer = exchange
        .exchange(encode(&Frame::Drop { payload: &payload }), DROP)
        .await?;
    match answer.frame()? {
        Frame::Drop { payload } => {
            drop::Response::decode(payload).map_err(|_| Error::Protocol("undecodable DROP answer"))
        }
        _ => Err(Error::Protocol("DROP not answered")),
    }
}

/// Sends a retention record, and checks that the relay acknowledges it with this digest, which the relay computes itself.
async fn acknowledged(
    exchange: &mut impl Exchange,
    request: &Request<'_>,
    digest: Hash,
) -> Result<(), Error> {
    let answer = ask(exchange, request).await?;
    match response(&answer)? {
        Response::Ack(acknowledged) if acknowledged == digest => Ok(()),
        _ => Err(Error::Protocol("retention record not acknowledged")),
    }
}

pub(crate) async fn ask(exchange: &mut impl Exchange, request: &Request<'_>) -> Result<Incoming, Error> {
    let payload = request.encode();
    let frame = encode(&Frame::Blob { payload: &payload });
    if frame.len() > FRAME_BYTES_MAX {
        return Err(Error::Invalid("record that doesn't fit into one frame"));
    }
    exchange.exchange(frame, BLOB).await
}

pub(crate) fn response(answer: &Incoming) -> Result<Response<'_>, Error> {
    match answer.frame()? {
        Frame::Blob { payload } => {
            Response::decode(payload).map_err(|_| Error::Protocol("undecodable BLOB answer"))
        }
        _ => Err(Error::Protocol("BLOB not answered")),
    }
}
