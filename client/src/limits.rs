//! This crate's limits, each with its reason.

use std::time::Duration;

/// The largest WebSocket message accepted or sent: a larger one ends the connection before it is buffered.
pub const MESSAGE_BYTES_MAX: usize = 1_056_768;
/// The most unsent bytes that the WebSocket layer may buffer. It holds a few whole messages, so that further messages
/// still fit while one of the largest size is being written.
pub const WRITE_BUFFER_BYTES_MAX: usize = 4 * MESSAGE_BYTES_MAX;
/// Groups one CONNECT may name.
pub const CONNECT_GROUPS_MAX: usize = 256;
/// The largest handshake message in bytes.
pub const HANDSHAKE_BYTES_MAX: usize = 524_288;
/// The largest LIVE payload in bytes.
pub const LIVE_BYTES_MAX: usize = 4096;
/// The largest body of a CALL in bytes.
pub const CALL_BODY_BYTES_MAX: usize = 4096;
/// The largest frame of sealed audio in bytes.
pub const MEDIA_BYTES_MAX: usize = 1500;
/// The largest encrypted invite bundle or recovery wrap (a group secret encrypted to a recovery key), in bytes.
pub const SEALED_BYTES_MAX: usize = 262_144;
/// The largest key package in bytes: eight of them fit into one frame.
pub const KEY_PACKAGE_BYTES_MAX: usize = 131_072;
/// The most key packages that one fetch may ask for. The limit makes it harder to enumerate a device's packages.
pub const KEY_FETCH_MAX: u8 = 8;

/// The most reliable writes (envelopes and handshake messages) that may be queued or unacknowledged at once. Further
/// calls of `send` wait.
pub const OUTBOX_WRITES_MAX: usize = 1024;
/// Total bytes of the reliable writes that are waiting or in flight. They are kept until acknowledged, since a resend
/// must be byte-identical.
pub const OUTBOX_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The most writes that may be sent and unanswered at once. The relay answers in order, so one refusal causes at most
/// this many resends.
pub const WINDOW_WRITES_MAX: usize = 64;
/// The most bytes of writes that may be sent and unanswered at once. A write is always sent if no other is in flight.
pub const WINDOW_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The most events that a subscription holds for a slow reader. A replay or a reconciliation round brings at most 255
/// envelopes, and starts only while the queue is at most half full, so it always fits.
pub const QUEUE_EVENTS_MAX: usize = 512;
/// The most bytes of events that a subscription holds. Each event counts as its payload plus 256 bytes, as in the
/// relay's own queues.
pub const QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long the client stops reading its socket when a subscription's queue is full. After that it skips that
/// subscription's events, and later fetches the missed envelopes by reconciliation.
pub const QUEUE_GRACE: Duration = Duration::from_millis(250);

/// The most frames that `Connection` buffers for `recv` while it waits for the answer to a request.
pub const INBOX_FRAMES_MAX: usize = 4096;
/// Total bytes of the frames that `Connection` sets aside while it waits for one answer.
pub const INBOX_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Commands waiting for the client's task.
pub const COMMANDS_MAX: usize = 64;
/// The most requests other than writes that a client queues for sending. The same limit applies to its unsent LIVE
/// frames.
pub const REQUESTS_MAX: usize = 64;
/// The most rounds in a row in which a reconciliation moves no envelope. After that, the client reads the group's log from
/// the start with SUB instead.
pub const RECON_ROUNDS_MAX: u32 = 64;

/// Time for TCP, TLS and the upgrade together.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a dialer that may use either transport waits for QUIC before it tries WebSocket too.
pub const QUIC_HEAD_START: Duration = Duration::from_millis(300);
/// Silence after which a QUIC connection is pinged. Keeps NAT bindings open and detects a restarted relay.
pub const QUIC_KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Silence after which a QUIC connection counts as dead.
pub const QUIC_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Extra time that is added to the wait before reconnecting, after a failure that rarely clears at once, such as HTTP
/// 404 or an untrusted certificate.
pub const BACKOFF_EXTRA: Duration = Duration::from_secs(2);
/// The longest HTTP `Retry-After` that is honoured. It is capped because it may come from a proxy or a captive portal.
pub const HTTP_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// How long to wait for the answer to a request. The time is extended while a large message is on its way in either
/// direction. During authentication the relay's own limit, 10 s for the whole handshake, is the shorter one.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Silence after which the client pings. Below the idle timeouts of common proxies (60 s).
pub const PING_AFTER: Duration = Duration::from_secs(45);
/// Silence after a ping after which the connection counts as dead.
pub const PONG_WITHIN: Duration = Duration::from_secs(20);
/// First wait between two connection attempts, before jitter.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(250);
/// Longest wait between two attempts, before jitter, unless the relay asks for more.
pub const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The largest difference between the local clock and the relay's at which the client still issues things that expire,
/// such as invites and certificates.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);
