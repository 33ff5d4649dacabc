//! Object store requests as values, for callers that must not block.

use super::{Access, Object, ObjectName, UploadId};

/// A request.
#[derive(Clone, Debug)]
pub enum Job {
    /// The length of each object; `None` for one that is known to be absent.
    Lengths(Vec<ObjectName>),
    /// A signed URL, valid from this time in Unix seconds.
    Sign(ObjectName, Access, u64),
    /// The first objects under a prefix, ascending by name, at most this many.
    List(String, usize),
    /// Joins parts, given in order as (number, length), into an object.
    Assemble(UploadId, Vec<(u32, u64)>, ObjectName),
    /// Deletes objects.
    Delete(Vec<ObjectName>),
    /// Deletes the parts of each upload that is not receiving bytes right now.
    DeleteIdleParts(Vec<UploadId>),
    /// Deletes the parts of an upload.
    DeleteParts(UploadId),
    /// Deletes interrupted uploads that nobody resumed for a day.
    ExpireStaged,
}

/// The result of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Of [`Job::Lengths`].
    Lengths(Vec<Option<u64>>),
    /// Of [`Job::Sign`].
    Url(String),
    /// Of [`Job::List`].
    Objects(Vec<Object>),
    /// Of [`Job::Delete`] and [`Job::DeleteIdleParts`]: which are gone.
    Deleted(Vec<bool>),
    /// Of the other jobs.
    Done,
    /// The store failed; the outcome is unknown.
    Failed,
}
