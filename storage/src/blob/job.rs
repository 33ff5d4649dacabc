//! Object store requests as values, for callers that must not block.

use super::{Access, Object, ObjectName, UploadId};

/// A request to an object store.
#[derive(Clone, Debug)]
pub enum Job {
    /// Gets the length of each object; `None` for one that is known to be absent.
    Lengths(Vec<ObjectName>),
    /// Signs a URL for this access to the object. The number is the time from which the URL is valid, in Unix seconds.
    Sign(ObjectName, Access, u64),
    /// Lists up to this many objects under a prefix, in ascending order of name.
    List(String, usize),
    /// Joins the parts of a multipart upload, given in order as (number, length), into the named object.
    Assemble(UploadId, Vec<(u32, u64)>, ObjectName),
    /// Deletes objects.
    Delete(Vec<ObjectName>),
    /// Deletes the parts of each of these multipart uploads that is not receiving bytes right now. If the objects are
    /// kept in an S3 bucket, every upload counts as idle.
    DeleteIdleParts(Vec<UploadId>),
    /// Deletes the parts of an upload.
    DeleteParts(UploadId),
    /// Deletes the bytes that broken uploads of these objects have left for resumption. The result is `false` for an
    /// object that is being received right now. An S3 bucket keeps no such bytes, and reports `true` for all.
    DeletePartials(Vec<ObjectName>),
    /// Cleans up uploads that have not become objects. If the objects are kept in a local folder, deletes interrupted
    /// uploads that nobody resumed for a day, and empty directories. In an S3 bucket, moves finished uploads to their
    /// object's name, or deletes them if that object exists.
    ExpireStaged,
}

/// The result of a [`Job`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The result of [`Job::Lengths`].
    Lengths(Vec<Option<u64>>),
    /// The result of [`Job::Sign`].
    Url(String),
    /// The result of [`Job::List`].
    Objects(Vec<Object>),
    /// The result of [`Job::Delete`], [`Job::DeleteIdleParts`] and [`Job::DeletePartials`]: whether each item is gone.
    Deleted(Vec<bool>),
    /// The result of any other job that succeeded.
    Done,
    /// The store failed; the outcome is unknown.
    Failed,
}
