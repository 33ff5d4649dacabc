//! Fills in the [`Row`]s of a list of workspaces on a running relay: first from what the shards have in memory, and
//! then from the store.

use super::running::{Running, TIMEOUT};
use anyhow::Context as _;
use drover_engine::core::shard_of;
use drover_engine::weald::tenant::rows::{Row, Unlisted};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The most rows that are handled in one batch. A shard fills in that many in well under a millisecond.
pub(super) const ROWS_MAX: usize = 512;

/// Sends each row of a workspace list to that workspace's shard, which fills in the figures that it has in memory. The
/// rows come back in another order.
///
/// # Errors
/// If this node does not serve one of the workspaces, or is stopping.
pub(super) async fn ask_shards(running: &Running, rows: Vec<Row>) -> anyhow::Result<Vec<Row>> {
    let shards = running.config.shards();
    let mut filled = Vec::with_capacity(rows.len());
    let mut shares = Vec::from_iter((0..shards).map(|_| Vec::new()));
    for row in rows {
        shares[shard_of(&row.realm, shards)].push(row);
    }

    // All shards are asked before the first answer is awaited.
    let mut answers = Vec::new();
    for (shard, rows) in shares.into_iter().enumerate() {
        if rows.is_empty() {
            continue;
        }
        let (sender, answer) = oneshot::channel();
        let message = Row::message_for(rows, Box::new(move |rows| drop(sender.send(rows))));
        running.with_relay(|relay| relay.post(shard, message));
        answers.push(answer);
    }
    for answer in answers {
        let answered = timeout(TIMEOUT, answer).await?;
        filled.extend(answered.context("the relay is not serving")?);
    }

    let is_elsewhere = |row: &Row| row.unlisted == Some(Unlisted::Elsewhere);
    anyhow::ensure!(!filled.iter().any(is_elsewhere), "a workspace is not served here");
    Ok(filled)
}

/// Reads from the store whatever the rows still lack. Only one listing reads at a time, so concurrent listings put no
/// more load on the store than one does.
///
/// # Errors
/// If the store does not answer.
pub(super) async fn read(running: &Running, mut rows: Vec<Row>) -> anyhow::Result<Vec<Row>> {
    if !rows.iter().any(Row::is_unread) {
        return Ok(rows);
    }
    let turn = running.listing.clone().lock_owned().await;
    let store = running.store.clone();
    let directory = running.directory.clone();
    let read = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        Row::read(&mut rows, &*store, &directory).map(|()| rows)
    });
    Ok(read.await??)
}
