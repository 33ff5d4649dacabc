//! Creates workspaces on a running relay, and provides clients that retry through a failover until a SEND is
//! acknowledged.

use super::nodes::TIMEOUT;
use crate::connection::Target;
use crate::error::Error;
use crate::keys::{hex, random};
use crate::peer::Peer;
use crate::scenario::ingest::SIZE_BYTES;
use crate::scenario::stamped;
use crate::spawn::Relay;
use crate::threads::in_parallel;
use crate::workspace::Workspace;
use drover_wire::weald::error::Class;
use drover_wire::weald::frame::Frame;
use std::thread;
use std::time::{Duration, Instant};

/// How many workspaces are set up concurrently. Each needs its invite code hashed, and a relay queues only a few codes
/// for hashing.
pub(crate) const FOUNDERS: usize = 4;
/// Clients that connect at once.
const CLIENTS: usize = 64;
/// The pause before a client tries again.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Creates a workspace by an operator's request, and redeems its first invite to set it up with this many devices.
pub(super) fn found(node: &Relay, devices: usize) -> Result<Workspace, Error> {
    let (link, code) = node.mint_by_request(&hex(&random::<8>()))?;
    Workspace::join(&Target::parse(&node.url)?, &link, &code, devices)
}

/// Sets up `count` workspaces with one device each.
pub(super) fn found_all(node: &Relay, count: usize) -> Result<Vec<Workspace>, Error> {
    in_parallel(count, FOUNDERS, |_| found(node, 1))
}

/// Connects to each workspace and has one SEND acknowledged. Returns the connections and the times of those answers.
pub(super) fn serve_all(node: &Relay, workspaces: &[Workspace]) -> Result<Vec<(Peer, Instant)>, Error> {
    let target = Target::parse(&node.url)?;
    in_parallel(workspaces.len(), CLIENTS, |number| {
        let peer = send(&workspaces[number], None, || &target)?;
        Ok((peer, Instant::now()))
    })
}

/// Sends one envelope, retrying until it is acknowledged, and returns the connection that got the acknowledgement.
///
/// The first attempt uses the connection `open`, if there is one. Any other attempt connects to `next_node()`. A
/// permanent refusal is an error, since no failover may cause one.
pub(super) fn send<'a>(
    workspace: &Workspace,
    mut open: Option<Peer>,
    mut next_node: impl FnMut() -> &'a Target,
) -> Result<Peer, Error> {
    let group = workspace.root();
    let deadline = Instant::now() + TIMEOUT;
    let frame = stamped::send(group, SIZE_BYTES, 0);
    let mut attempt = || {
        let mut peer = match open.take() {
            Some(peer) => peer,
            None => Peer::authenticated(next_node(), workspace.device(0), &[group])?,
        };
        peer.send(&frame)?;
        peer.answer(|frame| matches!(frame, Frame::SendAck { .. }).then_some(()))?;
        Ok(peer)
    };

    loop {
        match attempt() {
            Err(error) if is_temporary(&error) && Instant::now() < deadline => thread::sleep(RETRY_AFTER),
            outcome => return outcome,
        }
    }
}

fn is_temporary(error: &Error) -> bool {
    !matches!(error, Error::Refused { code, .. } if code.class() != Class::Retry)
}
