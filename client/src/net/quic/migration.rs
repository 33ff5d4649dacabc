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
    // While a migration awaits its answer, this is the number of acknowledgements that had arrived before it.
    let mut acks_before = None;
    loop {
        tokio::select! {
            change = changes.changed() => {
                if change.is_err() {
                    return;
                }
                acks_before = Some(connection.stats().frame_rx.acks);
                // quinn sends a PING from the new socket. A failure to open one is ignored, since the old socket may
                // still work.
                let _ = socket::rebind(endpoint, connection.remote_address());
            }
            () = sleep(ANSWER_WITHIN + 3 * connection.rtt()), if acks_before.is_some() => {
                if acks_before.take() == Some(connection.stats().frame_rx.acks) {
                    failures.send_replace(());
                }
            }
        }
    }
}
