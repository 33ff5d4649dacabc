//! The fixed limits of calls (docs/protocol/calls.md).

/// The most connections in one call.
pub const PARTICIPANTS_MAX: usize = 5;
/// The most encrypted audio in one MEDIA frame, in bytes.
pub const CT_BYTES_MAX: usize = 1500;
/// The largest encrypted body of a CALL frame, in bytes.
pub const BODY_BYTES_MAX: usize = 4096;
/// The most encrypted audio that one connection may send in [`BYTE_WINDOW_MS`], in bytes.
pub const BYTES_PER_WINDOW: u64 = 1_048_576;
/// The length of the time window to which the rate limit [`BYTES_PER_WINDOW`] applies, in ms.
pub const BYTE_WINDOW_MS: u64 = 60_000;
/// The most MEDIA frames of one stream in [`STREAM_WINDOW_MS`].
pub const FRAMES_PER_STREAM: u32 = 60;
/// The length of the time window to which the rate limit [`FRAMES_PER_STREAM`] applies, in ms.
pub const STREAM_WINDOW_MS: u64 = 1_000;
/// The most audio streams on which one connection may send at once. A stream counts towards this limit until
/// [`STREAM_WINDOW_MS`] after the frame that began its rate-limit window.
pub const STREAMS_MAX: usize = 32;
/// The shortest time between two MEDIA errors sent to one connection, in ms.
pub const COMPLAINT_MS: u64 = 1_000;
/// A call without MEDIA, joins or leaves for this many ms is dropped at the next join on any shard.
pub const IDLE_MS: u64 = 120_000;
/// The retry delay after a refused join, in seconds.
pub const JOIN_RETRY_S: u32 = 5;
/// The most MEDIA frames queued for one recipient, unless the caps on calls are lifted.
pub const QUEUE_FRAMES_MAX: usize = 64;
/// The greatest age at which a queued MEDIA frame is still sent, in ms.
pub const QUEUE_AGE_MS_MAX: u64 = 200;
