//! Media objects: reservations, quota, signed URLs and collection. The bytes never pass through a shard.
//!
//! A client's Put *reserves* an object, which counts against the workspace's quota, and gets a signed URL to upload to. A
//! manifest that lists the object *claims* it. The collector deletes an unclaimed object after a grace period, and a
//! claimed one only if a policy or destruction allows it. Each device has a limit on requests per minute and on
//! downloaded bytes per day.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `task` | operations that wait for the object store |
//! | `object` | Put, Get, List and Quota |
//! | `multipart` | Part, Complete and Abort |
//! | `claim` | turns reservations into claims when a manifest lists them |
//! | `collect` | the collector's media step |
//! | `due` | when the collector may delete an object |
//! | `deletion` | deletes objects, safely beside a former owner |
//! | `operator` | the restore marker |
//! | `blocking` | the operator's work outside the shards, such as finding orphans |

pub(crate) mod blocking;
mod claim;
mod collect;
pub(crate) mod deletion;
mod due;
pub(crate) mod multipart;
pub(crate) mod object;
pub(crate) mod operator;
pub(crate) mod task;

pub use crate::weald::realm::ledger::{Usage, ledger_prefixes};
pub use crate::weald::realm::object_store::{Blobs, Completion};
pub use blocking::{References, set_restore_marker};
pub use operator::{RESTORE_MARKER_PASSES, restore_marker_realm};

use crate::weald::context::Context;
use crate::weald::context::origin::Origin;
use crate::weald::message;
use crate::weald::refusal::Refusal;
use drover_wire::weald::blob::Response;
use drover_wire::weald::frame::Frame;
use task::Objects;

/// The largest object.
pub const OBJECT_BYTES_MAX: u64 = 2 << 30;

pub(crate) fn answer_blob(
    origin: Origin,
    answer: Result<Response<'_>, Refusal>,
    cx: &mut Context<'_, Objects>,
) {
    match answer {
        Ok(response) => {
            let payload = response.encode();
            cx.answer(origin.conn, message::frame(&Frame::Blob { payload: &payload }));
        }
        Err(refusal) => cx.refuse(origin.conn, refusal),
    }
}
