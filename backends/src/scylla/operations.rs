//! The store's operations, and the rules that make an owner's writes safe.
//!
//! Only the node that serves a realm writes its rows, and it confirms that it still does before it answers. A new owner
//! first stamps each control partition and seals each stream's open bucket, so that no late write has an effect.
//!
//! | Module | Type | Job |
//! | --- | --- | --- |
//! | `log` | [`Log`] | streams of records, and the bytes that each realm holds |
//! | `control` | [`Control`] | control records, and the directory of unique names |
//! | `owner` | [`Ownership`] | which realms this node may write to, and confirming that after a write |
//! | `cache` | | the owner's state of each stream, partition and realm |

mod cache;
pub(super) mod control;
pub(super) mod log;
mod owner;

pub(super) use control::Control;
pub(super) use log::Log;
pub(super) use owner::Ownership;

use super::error::Result;
use drover_storage::StoreError;

/// Combines the outcomes of several writes. A failure counts as not committed only if none of the writes was committed.
fn all_or_unknown<T>(results: Vec<Result<T>>) -> Result<Vec<T>> {
    let is_untouched = results
        .iter()
        .all(|it| matches!(it, Err(StoreError::NotCommitted)));
    let error = if is_untouched {
        StoreError::NotCommitted
    } else {
        StoreError::Unknown
    };
    results.into_iter().map(|it| it.or(Err(error))).collect()
}
