//! The settings of the process and of the Weald protocol, in the order `--check-config` prints them.

use crate::config::table::*;
use crate::config::{app, rules};
use drover_transport::Io;

pub(crate) const SECTION: Section = Section {
    check: rules::check,
    check_files: rules::servable,
    ..Section::new("Relay", "relay", KEYS)
};

/// A quota in gigabytes (10^9 bytes). The maximum ensures that the number of bytes fits a `u64`.
const GIGABYTES: Kind = Kind::Number {
    min: 1,
    max: U64 / GIGABYTE,
    off: Off::Unlimited,
};
const BUDGET: Kind = Kind::Number {
    min: 0,
    max: U64,
    off: Off::UnlimitedOrZero,
};

settings! {
    Hostname "WEALD_RELAY_HOSTNAME": Kind::Host, Some("localhost"), Plain,
        "The relay's public name, used in invite links (`https://HOSTNAME/join/TOKEN`). The first workspace is named after it. Changing it later changes links, and each name [keeps its ACME key](../operating/certificates.md#keys).";
    DatabaseUrl "WEALD_RELAY_DATABASE_URL": Kind::Database, None, SetNotPrinted,
        "Where envelopes and control records are kept: `file:///abs/path` for the embedded store, `scylla://host[:port][,host[:port]…]/keyspace` for ScyllaDB or Cassandra. Unset: the embedded store in `DROVER_DATA_DIR/store`. `postgres://` is refused: `drover import` takes its backup or dump.";
    DbPoolSize "WEALD_RELAY_DB_POOL_SIZE": Kind::Number { min: 1, max: u32::MAX as u64, off: Off::Never }, Some("8"), Plain,
        "Limits nothing. It is reported as `db_pool.size` in the readiness document and as a metric.";
    StorageUrl "WEALD_RELAY_STORAGE_URL": Kind::Storage, None, Plain,
        "Where encrypted blobs go: `file:///abs/path`, which must exist, or `s3://bucket[/prefix]`. Unset: `DROVER_DATA_DIR/blobs`.";
    RedisUrl "WEALD_RELAY_REDIS_URL": Kind::Text, None, SetNotPrinted,
        "Never contacted. It declares that several processes share the store, so it is refused with the embedded store.";
    Listen "WEALD_RELAY_LISTEN": Kind::HostPort, Some("0.0.0.0:8443"), Plain,
        "Address that clients connect to. A host name listens on all its addresses. Under systemd, [the socket follows it](../operating/install.md#the-port).";
    ObservabilityListen "WEALD_RELAY_OBSERVABILITY_LISTEN": Kind::HostPort, Some("127.0.0.1:9090"), Plain,
        "Address of the private listener: readiness, metrics and operator routes. Do not expose it to the internet.";
    Tls "WEALD_RELAY_TLS": Kind::Word(&["off", "file", "dev", "acme"]), Some("off"), Plain,
        "`off`: no TLS, for use behind a proxy. `file`: TLS 1.3 with the files below, reloaded when they change. `dev`: TLS 1.3 with a self-signed certificate kept in the data folder. `acme`: TLS 1.3 with certificates that the relay [obtains and renews](../operating/certificates.md#acme).";
    MaxStorageGb "WEALD_RELAY_MAX_STORAGE_GB": GIGABYTES, Some("unlimited"), Plain,
        "Blob quota per workspace, including reserved uploads, in GB (10^9 bytes). Messages do not count.";
    MaxLogGb "WEALD_RELAY_MAX_LOG_GB": GIGABYTES, Some("unlimited"), Plain,
        "Quota for envelopes and handshakes per workspace, in GB (10^9 bytes). At the quota, writes are refused and nothing is deleted.";
    RetentionDays "WEALD_RELAY_RETENTION_DAYS": CEILING, Some("unlimited"), Plain,
        "Envelopes older than this are counted in a warning. Nothing is deleted.";
    AccessSet "WEALD_RELAY_ACCESS_SET": Kind::Word(&["enforce", "off"]), Some("enforce"), Plain,
        "`off` lets any well-formed device key authenticate, without a workspace: for diagnosis only.";
    MinEnc "WEALD_RELAY_MIN_ENC": Kind::Word(&["none", "mls"]), Some("none"), Plain,
        "`mls` refuses every envelope that is not marked as MLS ciphertext.";
    Live "WEALD_RELAY_LIVE": Kind::Flag, Some("on"), Plain,
        "Whether presence (LIVE) frames are relayed.";
    LiveFanout "WEALD_RELAY_LIVE_FANOUT": Kind::Text, Some("process"), SetNotPrinted,
        "Only `process` is accepted: presence stays inside the process that owns the workspace.";
    Calls "WEALD_RELAY_CALLS": Kind::Flag, Some("on"), Plain,
        "Whether calls are relayed. If you set this to `on`, also set `WEALD_RELAY_MAX_CONCURRENT_CALLS`.";
    MaxConcurrentCalls "WEALD_RELAY_MAX_CONCURRENT_CALLS": AT_LEAST_1, Some("8"), Plain,
        "Maximum number of simultaneous calls. One connection may be in a quarter of them (at least one). If there are several workspaces, each may have seven eighths.";
    MaxConnections "WEALD_RELAY_MAX_CONNECTIONS": CEILING, Some("256"), Plain,
        "Maximum number of client connections. Further clients get HTTP 503 with `Retry-After: 5`. Unauthenticated connections from one source may use a quarter. If there are several workspaces, each may use seven eighths.";
    HandshakeTimeoutMs "WEALD_RELAY_HANDSHAKE_TIMEOUT_MS": AT_LEAST_1, Some("10000"), Plain,
        "Time a client has to authenticate after the WebSocket upgrade. Activity does not extend it.";
    IdleTimeoutMs "WEALD_RELAY_IDLE_TIMEOUT_MS": AT_LEAST_1, Some("300000"), Plain,
        "An authenticated client that is inactive this long is pinged, and disconnected if it does not answer.";
    SendFramesPerMinute "WEALD_RELAY_SEND_FRAMES_PER_MINUTE": AT_LEAST_1, Some("6000"), Plain,
        "SEND frames per device and clock minute, over all its connections.";
    SendBytesPerMinute "WEALD_RELAY_SEND_BYTES_PER_MINUTE": AT_LEAST_1, Some("67108864"), Plain,
        "Ciphertext bytes sent by one device per clock minute.";
    SmtpUrl "WEALD_RELAY_SMTP_URL": Kind::Text, None, Set,
        "Accepted and unused: the relay sends no mail.";
    WriteMode "WEALD_RELAY_WRITE_MODE": Kind::Word(&["full", "read_only"]), Some("full"), Plain,
        "`read_only` refuses [most of Weald's writes](hosting.md#read-only-mode) with `denied/service_read_only`, and readiness reports 503. Reads still work, and the other protocols keep writing.";
    ReleaseCheck "WEALD_RELAY_RELEASE_CHECK": Kind::Flag, Some("on"), Plain,
        "The relay never checks for releases. The readiness report shows `unknown` for `on` and `disabled` for `off`.";
    MetricsGroupLabels "WEALD_RELAY_METRICS_GROUP_LABELS": Kind::Flag, Some("off"), Plain,
        "Unused: no metric has a group label.";
    BootstrapHandoffPubkey "WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY": Kind::Key32, None, Set,
        "An X25519 public key. Invites to new workspaces are encrypted to it instead of printed. Fetch them from the public listener with the operator token: `/handoff/ID` for the first workspace, `/handoff/ID/FINGERPRINT` for any. ID is the key's SHA-256 in base64url.";
    OperatorToken "WEALD_RELAY_OPERATOR_TOKEN": Kind::Text, None, Set,
        "Bearer token for the operator routes and the full `/readyz` report. Without it, only the [routes](monitoring.md#routes) that also accept `operator.key` work. To rotate the token, list the old and the new one.";
    Profile "WEALD_RELAY_PROFILE": Kind::Word(&["self_host", "hosted"]), Some("self_host"), Plain,
        "`hosted` requires an enforced access set, `mls` as minimum encryption, https for push, and no SMTP, group labels or `DROVER_LAB`.";
    Push "WEALD_RELAY_PUSH": Kind::Flag, Some("off"), Plain,
        "Whether offline devices are woken through a push gateway.";
    PushUrl "WEALD_RELAY_PUSH_URL": Kind::Text, None, Plain,
        "The gateway's wake endpoint. Must be `https` unless it is on this machine.";
    PushToken "WEALD_RELAY_PUSH_TOKEN": Kind::Text, None, Set,
        "Bearer token sent to the gateway.";
    PushRegisterUrl "WEALD_RELAY_PUSH_REGISTER_URL": Kind::Text, None, Plain,
        "Where devices register for push, at most 512 bytes. Unset: the push URL without a trailing `/v1/wake`, plus `/v1/handles`.";
    PushCoalesceMs "WEALD_RELAY_PUSH_COALESCE_MS": FROM_0, Some("2000"), Plain,
        "Wakes for one device within this time are merged; 0 turns merging off. Wakes for calls are sent at once.";
    PushQueue "WEALD_RELAY_PUSH_QUEUE": AT_LEAST_1, None, Plain,
        "Maximum number of queued wakes. When it is full, the workspace with the most wakes loses its oldest, but keeps those for calls. Unset: room for one wake for each registered device.";
    JanitorIntervalMs "WEALD_RELAY_JANITOR_INTERVAL_MS": AT_LEAST_1, Some("900000"), Plain,
        "Time between garbage collection passes, plus up to 10% jitter.";
    GcMinObjectAgeSeconds "WEALD_RELAY_GC_MIN_OBJECT_AGE_SECONDS": Kind::Number { min: 0, max: U64, off: Off::WordNever }, Some("never"), Plain,
        "Age at which an [orphaned object](../operating/media.md#clean-up) is deleted. With a number, a restored relay deletes the files that are newer than its backup.";
    MediaUnclaimedGraceSeconds "WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS": FROM_0, Some("86400"), Plain,
        "How long an uploaded blob is kept if nobody claims it.";
    TrustedProxyHops "WEALD_RELAY_TRUSTED_PROXY_HOPS": FROM_0, Some("0"), Plain,
        "Number of proxies in front that append to `X-Forwarded-For`. If it is too low, all clients count as one source. If it is too high, every client gets HTTP 400.";
    LiveFramesPerMinute "WEALD_RELAY_LIVE_FRAMES_PER_MINUTE": Kind::Number { min: 1, max: u32::MAX as u64, off: Off::Never }, Some("60"), Plain,
        "LIVE frames per connection in a 60-second window that starts with the first frame. Use 900 for clients that stream pointer positions.";
    GroupIngressBytesPerMinute "WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE": BUDGET, Some("8388608"), Plain,
        "Ciphertext bytes one device may send to one group per clock minute.";
    WorkspaceIngressBytesPerMinute "WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE": BUDGET, Some("67108864"), Plain,
        "Bytes of envelopes, handshakes and control records that one workspace may send per clock minute.";
    WorkspaceConnections "DROVER_WORKSPACE_CONNECTIONS": CEILING, Some("unlimited"), Plain,
        "Authenticated connections per workspace. A workspace can have [its own limit](../operating/hosting.md#limits) instead.";
    WorkspaceCalls "DROVER_WORKSPACE_CALLS": CEILING, Some("unlimited"), Plain,
        "Simultaneous calls per workspace. A workspace can have its own limit instead.";
    WorkspaceControlBytes "DROVER_WORKSPACE_CONTROL_BYTES": Kind::Number { min: 1_000_000, max: U64, off: Off::Unlimited }, Some("1000000000"), Plain,
        "Quota for the [control records](hosting.md#control-records) of a workspace whose log has no quota. Otherwise they may take as much as the log.";
    GroupBacklogBytes "WEALD_RELAY_GROUP_BACKLOG_BYTES": BUDGET, Some("33554432"), Plain,
        "Bytes a device may send to a group before any other subscriber receives them. The count falls by a tenth of this limit each minute. Raise it for large history uploads while nobody else is online.";
    MapDialect "WEALD_RELAY_MAP_DIALECT": Kind::Flag, Some("on"), Plain,
        "Whether frames in map form are accepted as well as the array form.";
    AllowEmptyCt "WEALD_RELAY_ALLOW_EMPTY_CT": Kind::Flag, Some("off"), Plain,
        "Whether an envelope with empty ciphertext is accepted.";
    Lab "DROVER_LAB": Kind::Flag, Some("off"), Plain,
        "For [experiments](../lab/benchmarking.md) only: lifts the caps on a call's participants and on the rate of MEDIA, and lets [a video's key frames](media.md#video) queue. Any member can then overload the relay. The log warns of it.";
    ReadToken "DROVER_READ_TOKEN": Kind::Text, None, Set,
        "A second bearer token, for dashboards and billing. It reads what the operator token reads on the private listener, and gets 403 for a change. It may be a list too.";
    LogLevel "WEALD_RELAY_LOG_LEVEL": Kind::Word(&["error", "warn", "info", "debug", "trace"]), Some("info"), Plain,
        "How much is logged. Nothing that identifies people or content is logged at any level.";
    LogFormat "WEALD_RELAY_LOG_FORMAT": Kind::Word(&["json", "text"]), Some("json"), Plain,
        "One JSON object per line, or text.";
    DataDir "DROVER_DATA_DIR": Kind::Path, Some("./drover-data"), Plain,
        "Folder for the embedded store, blobs, the development certificate and `operator.key`. Writes stop when its disk has less than 256 MiB free.";
    TlsCertFile "DROVER_TLS_CERT_FILE": Kind::Path, None, Plain,
        "Certificate chain in PEM, for `WEALD_RELAY_TLS=file`.";
    TlsKeyFile "DROVER_TLS_KEY_FILE": Kind::Path, None, Plain,
        "Private key in PEM, for `WEALD_RELAY_TLS=file`. Some clients pin the key: keep it when the certificate is renewed.";
    TurnUsMax "DROVER_TURN_US_MAX": Kind::Number { min: 0, max: 100_000, off: Off::Never }, Some("500"), Plain,
        "How long a busy shard may wait to batch work, in microseconds. With QUIC or calls, it may wait twice as long. An idle shard never waits.";
    Io "DROVER_IO": Kind::Word(Io::WORDS), Some("auto"), Plain,
        "The I/O driver. `auto` uses `uring` if io_uring works and `epoll` otherwise. Naming a driver that does not work is an error. See [io_uring](../lab/io_uring.md).";
    CopyBelow "DROVER_COPY_BELOW": Kind::Number { min: 0, max: 65_536, off: Off::Never }, Some("2048"), Plain,
        "Outgoing messages shorter than this many bytes are copied into one write buffer; longer ones and MEDIA frames are written in place. TLS has a fixed threshold.";
    Shards "DROVER_SHARDS": Kind::Number { min: 1, max: 1024, off: Off::Never }, None, Plain,
        "Number of shard threads. Unset: one per core.";
    IndexBytes "DROVER_INDEX_BYTES": Kind::Number { min: 1, max: 1 << 40, off: Off::Never }, Some("268435456"), Plain,
        "Memory for the indexes and cached handshakes of groups, per shard. By default, all shards together use at most half of the [memory](../operating/install.md#memory). Raise it if `drover_index_loads_total` or `drover_index_file_searches_total` rises with most messages.";
    EraseInterval "DROVER_ERASE_INTERVAL": Kind::Duration, Some("24h"), Plain,
        "How often the embedded store [erases deleted data](../concepts/security.md#deleted-data) from its files. A pass rewrites the control store and each segment that holds a deleted record.";
    DirectIoMibPerS "DROVER_DIRECT_IO_MIB_PER_S": Kind::Number { min: 1, max: 1 << 20, off: Off::Unlimited }, Some("32"), Plain,
        "The sustained rate of writes of all shards together, in MiB a second, above which the embedded store [bypasses the page cache](../lab/performance.md#the-log). That saves CPU, but the first replay of those envelopes reads the disk. With `unlimited` it always uses the cache.";
    BackupKeyFile "DROVER_BACKUP_KEY_FILE": Kind::Path, None, Plain,
        "A file with age identities, from `age-keygen`. `export` then [encrypts archives](../operating/backup.md#keys-and-encryption) for the first, and adds the relay's keys and settings. Any of them may open an archive.";
    PublicUrl "DROVER_PUBLIC_URL": Kind::HttpUrl, None, Plain,
        "Base URL of blob links. Unset: `https://HOSTNAME` if a hostname is set, otherwise the local listener.";
    S3PublicEndpoint "DROVER_S3_PUBLIC_ENDPOINT": Kind::HttpUrl, None, Plain,
        "Address at which clients reach the S3 service, without the bucket's name. Signed URLs lead there. Unset: the relay's own endpoint, `AWS_ENDPOINT_URL_S3`.";
    App "DROVER_APP": Kind::Checked("absolute path, or https address", app::check_form), None, Plain,
        "The [web app](../operating/app.md) that invite links open: a folder that the relay serves, such as the package's `/usr/share/drover/app`, or an address elsewhere. Unset: the links lead to the Weald app.";
}
