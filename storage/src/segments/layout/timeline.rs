//! Timelines, which tell a log from a clone of its disk.
//!
//! Each opening of the log begins a *timeline* with a random name. Every commit that stores a
//! [message](crate::stream::Append::is_message) *stamps* that timeline with its own number. A clone keeps the stamps that
//! its original had, and stamps only timelines of its own from then on. So whatever it writes, it never gets a later
//! stamp of the original, and until it stores a message it has none that the original lacks.
//!
//! A stamp is stored as the usage of a realm that has the timeline's name. It is therefore durable together with its
//! commit, needs no sync of its own, and outlives the messages. Earlier releases keep it like any other usage.

use super::format::Batch;
use crate::RealmId;
use drover_wire::hex;
use std::io;

/// What the name of every timeline begins with. It is short, because most commits repeat it.
const PREFIX: &str = "tl:";
/// How many bytes of the store's id follow the prefix.
const STORE_ID_BYTES: usize = 4;
/// How many random bytes end the name.
const RANDOM_BYTES: usize = 8;

/// Whether a usage under this name is a stamp, which listings of usages leave out.
pub(crate) fn is_timeline(realm: &RealmId) -> bool {
    realm.0.starts_with(PREFIX)
}

/// What the names of one store's timelines begin with. The archives of release 0.13.0 and earlier carry stamps into
/// other stores, where their numbers mean nothing.
pub(crate) fn prefix_of(store: &[u8; 16]) -> RealmId {
    RealmId(format!("{PREFIX}{}", hex::encode(&store[..STORE_ID_BYTES])).into())
}

/// Names a new timeline of a store.
pub(crate) fn begin(store: &[u8; 16]) -> io::Result<RealmId> {
    let mut random = [0; RANDOM_BYTES];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let name = format!("{}{}", prefix_of(store).0, hex::encode(&random));
    Ok(RealmId(name.into()))
}

/// The batch that stamps `timeline` in the commit with the number `lsn`.
pub(crate) fn stamp(timeline: &RealmId, lsn: u64) -> Batch {
    Batch {
        usage: vec![(timeline.clone(), lsn)],
        ..Batch::default()
    }
}

/// The bytes that a stamp adds to a commit: the length of the name, the number and the name.
pub(crate) const STAMP_BYTES: usize = 4 + 8 + PREFIX.len() + 2 * (STORE_ID_BYTES + RANDOM_BYTES);
