//! Weald's error codes: 25 codes in 6 classes (docs/protocol/errors.md). The protocol fixes the list, so the relay never
//! adds a code or changes its class.

/// The class of an error code, which tells the client how to react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// The relay could not answer; repeat the same bytes later.
    Retry,
    /// These bytes can never be accepted.
    Reject,
    /// The bytes are valid, but the current state refuses them.
    Denied,
    /// A quota was reached.
    Quota,
    /// The versions are incompatible, or the feature is disabled.
    Version,
    /// The client has made one kind of write too often.
    Limit,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $class:ident / $text:literal),+ $(,)?) => {
        /// An error code. Each belongs to one [`Class`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Code { $($(#[$doc])* $name),+ }

        impl Code {
            /// Every code, in the order of docs/protocol/errors.md.
            pub const ALL: &'static [Code] = &[$(Code::$name),+];

            /// The class the code belongs to.
            pub const fn class(self) -> Class {
                match self { $(Code::$name => Class::$class),+ }
            }

            /// The code's name on the wire, without its class.
            pub const fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text),+ }
            }
        }
    };
}

codes! {
    /// The relay cannot serve the request now, for example because its store is overloaded, unavailable or has failed.
    Backpressure = Retry / "backpressure",
    /// The relay could not assign the group's next sequence number in time.
    LockTimeout = Retry / "lock_timeout",
    /// The relay is shutting down, or the workspace is moving to another node of the cluster.
    Failover = Retry / "failover",
    /// The store is unavailable, so a registration for push notifications (a WAKE frame) could not be saved.
    PushBackpressure = Retry / "push_backpressure",
    /// A frame in the wrong session state, with an unknown tag or with an invalid structure.
    MalformedHeader = Reject / "malformed_header",
    /// The bytes are outside the deterministic CBOR subset.
    NoncanonicalCbor = Reject / "noncanonical_cbor",
    /// The `hash` that an envelope states is not the hash of its contents.
    HashMismatch = Reject / "hash_mismatch",
    /// A size limit was exceeded.
    EnvelopeTooLarge = Reject / "envelope_too_large",
    /// An envelope that is encoded as a CBOR map has an extra or a missing key.
    UnknownRequiredField = Reject / "unknown_required_field",
    /// A WAKE frame, which manages push notifications, has an invalid handle, category mask, expiry or URL.
    PushHandleMalformed = Reject / "push_handle_malformed",
    /// A plaintext envelope, where the relay requires encryption.
    PlaintextRefused = Denied / "plaintext_refused",
    /// The device is not in the access set, or lacks the authority for this request.
    WriterNotInAccessSet = Denied / "writer_not_in_access_set",
    /// The group does not exist.
    GroupUnknown = Denied / "group_unknown",
    /// The relay is in read-only mode and accepts no durable writes.
    ServiceReadOnly = Denied / "service_read_only",
    /// The group is frozen, because two valid retention control records name different signing keys for one epoch. It
    /// accepts no new envelopes until a client resolves the conflict.
    GroupFrozen = Denied / "group_frozen",
    /// No ringer (push notification service) is configured.
    PushNotConfigured = Denied / "push_not_configured",
    /// A WRAP (a group's secret, encrypted for recovery) is refused, because the stored one has the same or a later
    /// epoch.
    WrapNotNewer = Denied / "wrap_not_newer",
    /// The media quota is used up.
    StorageExhausted = Quota / "storage_exhausted",
    /// The workspace has used up its quota for stored messages.
    LogBudgetExhausted = Quota / "log_budget_exhausted",
    /// A limit on frame rate, byte rate or a count was exceeded, or a deadline passed.
    RateLimited = Quota / "rate_limited",
    /// The invite has been redeemed as often as it allows. A JOIN that is invalid for any other reason gets this code
    /// too, which hides the reason.
    SeatsExhausted = Quota / "seats_exhausted",
    /// A limit on ingress bytes, undelivered bytes or MEDIA was exceeded.
    GroupIngressLimited = Quota / "group_ingress_limited",
    /// The device has registered for push notifications too often.
    PushRegistrationRate = Limit / "push_registration_rate",
    /// There is no common protocol version, or the feature is disabled.
    ProtocolUnsupported = Version / "protocol_unsupported",
    /// The relay does not meet the client's minimum requirements. Only clients raise this.
    BelowClientFloor = Version / "below_client_floor",
}

impl Class {
    /// The class's name on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Class::Retry => "retry",
            Class::Reject => "reject",
            Class::Denied => "denied",
            Class::Quota => "quota",
            Class::Version => "version",
            Class::Limit => "limit",
        }
    }
}

impl Code {
    /// Finds a code by class and name. An ERROR frame with an unknown pair fails to decode.
    pub fn lookup(class: &[u8], code: &[u8]) -> Option<Code> {
        Self::ALL
            .iter()
            .copied()
            .find(|c| c.class().as_str().as_bytes() == class && c.as_str().as_bytes() == code)
    }
}

/// The default code for CBOR errors. Some frames and bodies map them differently.
impl From<crate::cbor::Error> for Code {
    fn from(_: crate::cbor::Error) -> Self {
        Code::NoncanonicalCbor
    }
}

/// The detail of an ERROR frame, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Detail {
    /// There is no detail, which is sent as the empty byte string.
    #[default]
    None,
    /// A limit or count, always 8 bytes big-endian.
    Number(u64),
    /// The relay's highest protocol version, 2 bytes big-endian.
    Version(u16),
    /// The hash of the state that the client must catch up with, such as the digest of the current access set.
    Hash([u8; 32]),
    /// A short reason, such as `no_authorizers`.
    Word(&'static str),
}

impl Detail {
    /// Calls `f` with the detail's wire bytes.
    pub fn with_bytes<R>(&self, f: impl FnOnce(&[u8]) -> R) -> R {
        match self {
            Detail::None => f(&[]),
            Detail::Number(n) => f(&n.to_be_bytes()),
            Detail::Version(v) => f(&v.to_be_bytes()),
            Detail::Hash(h) => f(h),
            Detail::Word(w) => f(w.as_bytes()),
        }
    }
}

/// The contents of an ERROR frame: code, retry delay and detail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The error code.
    pub code: Code,
    /// Seconds to wait before a retry; 0 means absent.
    pub retry_after_s: u32,
    /// What the client is told besides the code, such as the limit that it has exceeded.
    pub detail: Detail,
}

impl Refusal {
    /// A refusal without retry delay or detail.
    pub const fn plain(code: Code) -> Self {
        Self {
            code,
            retry_after_s: 0,
            detail: Detail::None,
        }
    }

    /// A refusal with a limit or count as its detail.
    pub const fn number(code: Code, limit: u64) -> Self {
        Self {
            code,
            retry_after_s: 0,
            detail: Detail::Number(limit),
        }
    }

    /// Sets the retry delay in seconds.
    pub const fn after(mut self, seconds: u32) -> Self {
        self.retry_after_s = seconds;
        self
    }

    /// Sets the detail.
    pub const fn with(mut self, detail: Detail) -> Self {
        self.detail = detail;
        self
    }
}

impl From<Code> for Refusal {
    fn from(code: Code) -> Self {
        Self::plain(code)
    }
}
