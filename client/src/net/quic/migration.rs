//! Moves a QUIC connection to a new socket when the app says that the network has changed (RFC 9000, section 9).

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use super::socket;

/// How long the relay may take to answer on the new network, in addition to three round trips of the old one. That is
/// enough for a few lost packets.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Migrates `connection` at each of the `changes`, until it is closed. The returned receiver is notified whenever the
/// relay has not answered a migration, as on a network that blocks UDP or lacks the relay's address family.
pub(super) fn follow(
    endpoint: quinn::Endpoint,
    connection: quinn::Connection,
    changes: watch::Receiver<()>,
) -> watch::Receiver<()> {
    let (failures, stranded) = watch::channel(());
    tokio::spawn(async move {
        tokio::select! {
            _ = connection.closed() => {}
            () = migrate_at_each(changes, &endpoint, &connection, failures) => {}
        }
    });
    stranded
}

async fn migrate_at_each(
    mut changes: watch::Receiver<()>,
    endpoint: &quinn::Endpoint,
    connection: &quinn::Connection,
    failures: watch::Sender<()>,
) {
    // The socket of a migration that awaits its answer. Only a packet on that one counts, because quinn also reads the
    // old socket, on which the relay goes on sending until it has heard from the new one.
    let mut new_socket = None;
    loop {
        tokio::select! {
            change = changes.changed() => {
                if change.is_err() {
                    return;
                }
                // quinn sends a PING from the new socket.
                new_socket = socket::rebind(endpoint, connection.remote_address()).ok();
                if new_socket.is_none() {
                    failures.send_replace(());
                }
            }
            () = sleep(ANSWER_WITHIN + 3 * connection.rtt()), if new_socket.is_some() => {
                if new_socket.take().is_some_and(|socket| !socket.has_received()) {
                    failures.send_replace(());
                }
            }
        }
    }
}
