//! Checks and writes a Skald namespace. While its messages are written, its queues are marked for purging, so that the
//! relay deletes what a crash leaves behind. The last commit removes those marks.
//!
//! An agent that logs in before its namespace has been imported creates an *empty* one, without a phone or a message.
//! The import fills such a namespace instead of refusing it.

use super::records::{HEADER_KEY, purge_mark, queue_of};
use crate::core::adding::{Frames, Heads, Problem, Target, invalid};
use bytes::Bytes;
use drover_storage::archive::Item;
use drover_storage::control::{Check, ControlBatch, Write};
use drover_storage::stream::{Kind, Stream};
use std::collections::HashSet;

/// The stream of a member's queue, if this control record is a member's.
fn queue(key: &[u8], value: &[u8]) -> Option<Stream> {
    queue_of(key, value).map(|key| Stream {
        kind: Kind::QUEUE,
        key,
    })
}

/// Fails unless the namespace is absent or empty, and returns the header of an empty one. `queues` are those in the
/// imported file. Their keys are random, so a stored namespace that has one of them came from that file, and the error
/// is [`Problem::Added`].
fn vacancy(target: &Target<'_>, queues: &HashSet<Stream>) -> Result<Option<Bytes>, Problem> {
    let records = target.read(|store, done| store.load(target.main(), done))?;
    let Some((_, header)) = records.iter().find(|(key, _)| key == HEADER_KEY) else {
        return Ok(None);
    };

    let stored = Vec::from_iter(records.iter().filter_map(|(key, value)| queue(key, value)));
    if stored.iter().any(|it| queues.contains(it)) {
        return Err(Problem::Added);
    }

    // An empty namespace has only the agent's queue, and no message in it.
    let [agent] = stored[..] else {
        return Err(Problem::Exists);
    };
    let messages = target.read(|store, done| store.index(agent, 0, 1, done))?;
    if !messages.is_empty() {
        return Err(Problem::Exists);
    }
    Ok(Some(header.clone()))
}

/// Checks whether the namespace can be added. When an import is repeated, `frames` names the queues of the namespace in
/// the file. A stored namespace with one of these queues was added by the earlier import. If `frames` names no queue,
/// any stored namespace counts as existing, even an empty one.
pub fn check(target: &Target<'_>, frames: &Frames) -> Result<(), Problem> {
    let mut named = Heads::default();
    frames.items(|item, _| named.note(item))?;
    match vacancy(target, &named.0.keys().copied().collect())? {
        Some(_) if named.0.is_empty() => Err(Problem::Exists),
        _ => Ok(()),
    }
}

/// Writes the namespace.
pub fn add(mut target: Target<'_>, frames: &Frames) -> Result<(), Problem> {
    let mut records = Vec::new();
    let mut queues = HashSet::new();
    let mut heads = Heads::default();
    frames.items(|item, _| match item {
        Item::Control {
            partition,
            key,
            value,
        } if partition == &*target.realm.0 => {
            queues.extend(queue(key, value));
            records.push(Write {
                key: key.into(),
                value: Some(Bytes::copy_from_slice(value)),
            });
            Ok(())
        }
        _ => heads.note(item),
    })?;

    let has_header = records.iter().any(|record| record.key == HEADER_KEY);
    if !has_header || !heads.0.keys().all(|it| queues.contains(it)) {
        return Err(invalid("it has no header, or a queue without a member").into());
    }

    // Holding the namespace closes its connections. It is therefore checked before the hold too, so that a namespace
    // which is in use is refused without being disturbed.
    vacancy(&target, &queues)?;
    target.hold()?;
    let unchanged = match vacancy(&target, &queues)? {
        None => Check::Absent(HEADER_KEY.into()),
        Some(header) => {
            // Keep the stored header, which is newer than the one in the file. The file's header could make the
            // namespace look idle for so long that it would be deleted.
            records.retain(|record| record.key != HEADER_KEY);
            Check::Equals(HEADER_KEY.into(), header)
        }
    };

    // The queues are marked for purging while they are written, so that the relay deletes what a crash leaves behind.
    let batch = |mut writes: Vec<Write>, is_marked| {
        writes.extend(heads.0.keys().map(|queue| purge_mark(queue.key, is_marked)));
        ControlBatch {
            checks: vec![unchanged.clone()],
            writes,
            directory: Vec::new(),
        }
    };
    target.commit(target.main(), batch(Vec::new(), true))?;
    for queue in heads.0.keys() {
        target.reset(*queue)?;
    }
    frames.items(|item, chunk| target.push(item, chunk))?;
    target.flush(None)?;

    target.commit(target.main(), batch(records, false))
}
