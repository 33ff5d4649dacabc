//! The list of causes: why a connection ended, or why a request was refused.
//!
//! The wire has few error codes, and each stands for many causes, so only the relay can tell them apart. Every close and
//! every refusal therefore names a [`Cause`], which the operator sees in the log, the metrics and the console.
//!
//! An entry's comment says what has happened, and its second text says what to do, in one sentence each. The tables of
//! docs/reference/causes.md are generated from both. A name is a metric's label, so it stays once it is released. It has no
//! digit if it is long, because the log's scrubber would take it for a key.

macro_rules! causes {
    ($($topic:ident { $($(#[doc = $meaning:literal])+ $cause:ident = $name:literal, $advice:literal;)+ })+) => {
        /// Why a connection ended, or why a request was refused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Cause {
            $($($(#[doc = $meaning])+ $cause,)+)+
        }

        impl Cause {
            /// Every cause, in the order of their declaration.
            pub const ALL: &[Self] = &[$($(Self::$cause,)+)+];
        }

        const ENTRIES: &[Entry] = &[
            $($(Entry { topic: Topic::$topic, name: $name, meaning: concat!($($meaning),+), advice: $advice },)+)+
        ];
    };
}

/// A category of causes. Each has its own table in docs/reference/causes.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// Failures between accepting a connection and the end of its WebSocket upgrade or other handshake.
    Transport,
    /// Failures between the first frame and the end of the login.
    Login,
    /// Unreadable frames, and failures that end an open connection.
    Connection,
    /// Making and redeeming invites.
    Invite,
    /// Access sets, key packages and wraps.
    Membership,
    /// Storing and reading messages.
    Message,
    /// Calls.
    Call,
    /// Registering for wakes.
    Wake,
    /// Media objects.
    Upload,
    /// Failures that occur only in Skald.
    Skald,
    /// Failures that occur only in TrueSeal.
    TrueSeal,
    /// Failures that occur only in the federation hub.
    Federation,
    /// What happens on a healthy relay, and is no failure.
    Ordinary,
}

struct Entry {
    topic: Topic,
    name: &'static str,
    meaning: &'static str,
    advice: &'static str,
}

impl Cause {
    /// The cause's name in the log, the metrics and the operator's routes.
    pub fn name(self) -> &'static str {
        ENTRIES[self as usize].name
    }

    /// The cause of this name. Another release may have names that this one lacks.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|cause| cause.name() == name)
    }

    /// The table of docs/reference/causes.md that lists this cause.
    pub fn topic(self) -> Topic {
        ENTRIES[self as usize].topic
    }

    /// Whether something has gone wrong, as opposed to an ordinary end.
    pub fn is_failure(self) -> bool {
        self.topic() != Topic::Ordinary
    }

    /// What has happened, as one sentence of Markdown.
    pub fn meaning(self) -> &'static str {
        ENTRIES[self as usize].meaning.trim_start()
    }

    /// What the operator or the client's author can do, as one sentence of Markdown.
    pub fn advice(self) -> &'static str {
        ENTRIES[self as usize].advice
    }
}

causes! {
    Transport {
        /// The listener has as many connections as it may have.
        ConnectionLimit = "connection_limit",
            "Raise `WEALD_RELAY_MAX_CONNECTIONS`, or the other protocol's own limit, which the log's warning names.";
        /// One address holds a quarter of the connection limit with connections that have not logged in.
        TooManyLoginsFromAddress = "too_many_logins_from_address",
            "Behind a proxy, set `WEALD_RELAY_TRUSTED_PROXY_HOPS`; otherwise raise `WEALD_RELAY_MAX_CONNECTIONS`.";
        /// Too many sockets are in their handshake, in all or from one address.
        TooManyHandshakes = "too_many_handshakes",
            "Look for a flood, and behind a proxy set `WEALD_RELAY_TRUSTED_PROXY_HOPS` or `DROVER_PROXY_PROTOCOL_FROM`.";
        /// More clients were logging in than the relay had CPU time for, and this one's turn did not come.
        RelayOverloaded = "relay_overloaded",
            "Let the clients retry, since all get in by and by; to shorten that, give the relay more CPU or add a node.";
        /// The relay has no file descriptor left for another client.
        OutOfDescriptors = "out_of_descriptors", "Raise `ulimit -n`, or `LimitNOFILE` in the systemd unit.";
        /// An address in `DROVER_PROXY_PROTOCOL_FROM` sent no valid PROXY header.
        ProxyHeaderMissing = "proxy_header_missing",
            "Turn the PROXY protocol on in the proxy, or take its address out of that setting.";
        /// The connection began with a PROXY header, from an address that may not send one.
        ProxyHeaderUnexpected = "proxy_header_unexpected",
            "Add the proxy's address to `DROVER_PROXY_PROTOCOL_FROM`, or turn the PROXY protocol off in the proxy.";
        /// The client spoke plain HTTP to a port that expects TLS.
        PlainHttpOnTlsPort = "plain_http_on_tls_port",
            "Use `wss://` or `https://` in the client, or in the proxy's address for the relay.";
        /// The client spoke TLS to a port that has none.
        TlsOnPlainPort = "tls_on_plain_port", "Use `ws://` in the client, or turn TLS on with `WEALD_RELAY_TLS`.";
        /// The first bytes belong to another protocol than this port serves, such as HTTP on a TrueSeal port.
        WrongProtocolForPort = "wrong_protocol_for_port", "Correct the port in the client's address.";
        /// The client or proxy began with HTTP/2.
        Http2NotSupported = "http2_not_supported", "Use HTTP/1.1 between the proxy and the relay.";
        /// The client offers only TLS 1.2 or older.
        TlsVersionTooOld = "tls_version_too_old", "Enable TLS 1.3 in the client or proxy.";
        /// The client and the relay share no cipher suite, key exchange or signature scheme.
        TlsNoCommonCipher = "tls_no_common_cipher", "Restore the client's default TLS settings.";
        /// The client offers no application protocol (ALPN) that this port speaks.
        TlsNoCommonAlpn = "tls_no_common_alpn", "Offer `http/1.1` over TCP, or the protocol's own name over QUIC.";
        /// The client does not know the authority that issued the relay's certificate.
        CertificateNotTrusted = "certificate_not_trusted",
            "Serve a public certificate with its whole chain, or give the client the authority's certificate.";
        /// The client rejected the certificate, usually because it is for another name, or is self-signed.
        CertificateRejected = "certificate_rejected",
            "Connect with a hostname that the certificate lists, and check that the client trusts its issuer.";
        /// The client finds that the certificate has expired or is not valid yet.
        CertificateExpired = "certificate_expired", "Renew the certificate, or correct the client's clock.";
        /// The client hung up during the TLS handshake without a reason, as many do when they distrust the certificate.
        TlsAbandoned = "tls_abandoned", "Check that the client trusts the certificate, and uses a hostname that it lists.";
        /// The client completed TLS and hung up without a request, as some do when the certificate is for another name.
        ClosedAfterTls = "closed_after_tls",
            "Connect with a hostname that the certificate lists; a health check that only opens TLS is harmless.";
        /// A TLS record was malformed or damaged, or the client sent a fatal alert.
        TlsFailed = "tls_failed", "Look for a proxy or firewall that alters TLS, and read the client's own error.";
        /// The client connected and sent no request before the deadline.
        ClientSentNothing = "client_sent_nothing",
            "Check that it speaks this port's protocol, or raise `WEALD_RELAY_HANDSHAKE_TIMEOUT_MS` for a very slow link.";
        /// The client began its handshake or HTTP request and did not finish it in time.
        HandshakeTooSlow = "handshake_too_slow",
            "Look for packet loss or a request without its final empty line, or raise `WEALD_RELAY_HANDSHAKE_TIMEOUT_MS`.";
        /// The client hung up in the middle of its HTTP request or handshake.
        HandshakeAbandoned = "handshake_abandoned",
            "Read the client's own error; a TrueSeal device does this when the relay's key differs from the one in its address.";
        /// The opening bytes, such as the hello of a QUIC stream, are not what the protocol requires.
        HandshakeMalformed = "handshake_malformed",
            "Check that the client speaks this port's protocol, in a version that the relay supports.";
        /// The request is not valid HTTP/1.1.
        HttpMalformed = "http_malformed", "Check that the client speaks WebSocket, and uses the right port.";
        /// The request's headers exceed 16 KiB or 124 lines.
        HttpHeadTooLarge = "http_head_too_large", "Have the client or proxy send fewer headers or cookies.";
        /// A WebSocket or WebTransport request named a path that the relay does not serve.
        UnknownPath = "unknown_path",
            "Use `/relay` for Weald, `/v1/ws` for Skald or `/federation/v1` for the hub, and check that no proxy rewrites the path.";
        /// The path belongs to a protocol that is off, or that listens on another port.
        ProtocolNotOnThisPort = "protocol_not_on_this_port",
            "Turn it on with `DROVER_SKALD` or `DROVER_FEDERATION`, or connect to that protocol's own port.";
        /// A request for the console, the metrics or another operator route came to the public port.
        OperatorRouteOnPublicPort = "operator_route_on_public_port",
            "Send it to the address in `WEALD_RELAY_OBSERVABILITY_LISTEN`.";
        /// A client tried to connect to the private listener, which serves only the operator.
        ClientOnPrivatePort = "client_on_private_port", "Connect to the address in `WEALD_RELAY_LISTEN`.";
        /// The request for a protocol's path lacks the `Upgrade` or `Connection` header.
        NotAWebsocketUpgrade = "not_a_websocket_upgrade",
            "Connect with a WebSocket client, and have the proxy pass both headers on.";
        /// The upgrade has no valid `Sec-WebSocket-Key`.
        WebsocketKeyInvalid = "websocket_key_invalid", "Send 16 random bytes in base64.";
        /// The upgrade does not ask for WebSocket version 13.
        WebsocketVersionUnsupported = "websocket_version_unsupported", "Send `Sec-WebSocket-Version: 13`.";
        /// The upgrade came as HTTP/1.0.
        HttpVersionTooOld = "http_version_too_old", "Have the proxy use HTTP/1.1; in nginx that is `proxy_http_version 1.1`.";
        /// The path does not accept this HTTP method.
        WrongHttpMethod = "wrong_http_method", "Use GET for an upgrade, a page or a download, and PUT for an upload.";
        /// The upgrade does not offer the subprotocol that the path requires.
        SubprotocolMissing = "subprotocol_missing", "Send the `Sec-WebSocket-Protocol` that the relay's answer names.";
        /// The request has fewer `X-Forwarded-For` entries than the relay expects proxies.
        ForwardedForMissing = "forwarded_for_missing",
            "Connect through the proxy and have it set that header, or lower `WEALD_RELAY_TRUSTED_PROXY_HOPS`.";
        /// A page or route of the public port refused the request, usually for a missing or wrong token.
        PageRefused = "page_refused", "Send the operator token as a bearer, and check the address.";
        /// A QUIC handshake broke a rule of QUIC, or was closed by the client.
        QuicHandshakeFailed = "quic_handshake_failed", "Read the client's own error, and try WebSocket to compare.";
        /// The client opened a stream that it may not, stopped one that is in use, or sent ten bad datagrams in a row.
        QuicMappingViolated = "quic_mapping_violated", "Correct the client's use of streams and datagrams.";
    }

    Login {
        /// The client did not log in before the deadline.
        LoginTooSlow = "login_too_slow",
            "Have it log in as soon as it connects, or raise `WEALD_RELAY_HANDSHAKE_TIMEOUT_MS` or the other protocol's own timeout.";
        /// The client asks for a protocol version that the relay does not speak.
        VersionUnsupported = "version_unsupported", "Update the client or the relay.";
        /// The client's first frame was not CONNECT.
        FrameBeforeConnect = "frame_before_connect", "Send CONNECT, then AUTH, and wait for AUTH_ACK before anything else.";
        /// After CONNECT the client sent another frame than AUTH.
        FrameBeforeLogin = "frame_before_login", "Answer the challenge with AUTH, and wait for AUTH_ACK before anything else.";
        /// The client sent CONNECT or AUTH on a connection that was past it.
        LoginRepeated = "login_repeated", "Log in once, and open a new connection to name other groups.";
        /// A founder sent another frame before the workspace had its first access set.
        FrameBeforeFounding = "frame_before_founding", "Publish the first access set, and then connect again.";
        /// The signature does not fit the key and this connection's challenge.
        BadLoginSignature = "bad_login_signature",
            "Sign the challenge that was just received, with the key that the login names.";
        /// No workspace owns any of the groups that CONNECT named, or it named none, and the device is founding none.
        NoWorkspaceForGroups = "no_workspace_for_groups",
            "Name a group of the workspace, and check that this is the right relay and that the workspace was not deleted.";
        /// The device's key is not in the workspace's access set; it never was, or was removed some time ago.
        DeviceNotAMember = "device_not_a_member", "Check that the client uses its own key, or invite the device.";
        /// An administrator has removed the device from the workspace.
        DeviceRemoved = "device_removed", "Invite it again with a new key, if it should have access.";
        /// The device joined with an invite, but no administrator added it to the access set before that admission ended.
        AdmissionExpired = "admission_expired", "Invite it again, and keep an administrator's device online to add it.";
        /// The operator has suspended the workspace.
        WorkspaceSuspended = "workspace_suspended", "Make it active again, in the console or with `drover workspace`.";
        /// The workspace is being deleted, or is gone.
        WorkspaceDeleted = "workspace_deleted", "Create a new workspace, or import this one from a backup.";
        /// The workspace has as many connections as it may have.
        WorkspaceConnectionLimit = "workspace_connection_limit",
            "Raise its `connections` limit, or `DROVER_WORKSPACE_CONNECTIONS`.";
        /// The relay is nearly out of connections, and keeps the last ones for workspaces that have fewer than this one.
        ConnectionShareTaken = "connection_share_taken",
            "Raise `WEALD_RELAY_MAX_CONNECTIONS` or the limit on open files, or add a node.";
        /// The connection named or subscribed to more than 256 groups.
        TooManyGroups = "too_many_groups", "Spread the groups over several connections.";
        /// Connections that have not logged in ask the database for too many names at once.
        TooManyLookups = "too_many_lookups", "Let the client retry, and look for a flood or a slow database.";
    }

    Connection {
        /// The client answered no ping, or sent nothing for too long.
        PeerSilent = "peer_silent", "Check the device's network, and that the client keeps reading so that it answers pings.";
        /// The connection was reset, timed out in the network, or was cut while it was idle, without a closing handshake.
        ConnectionLost = "connection_lost",
            "This is usual when a phone sleeps or an app is killed; if it happens at a fixed age, raise the proxy's idle timeout above `DROVER_PING_INTERVAL`.";
        /// The client stopped reading, and what was queued for it could not be sent.
        SlowReader = "slow_reader", "Have the client read all the time, and check its link.";
        /// The same key has logged in on another connection.
        ReplacedByNewerLogin = "replaced_by_newer_login", "Give each running client a key of its own.";
        /// The operator has closed the connection.
        ClosedByOperator = "closed_by_operator", "Nothing needs to be done, since the client reconnects.";
        /// The client broke the rules of WebSocket or of the encrypted framing, for example with a frame that is not masked.
        FramingViolated = "framing_violated",
            "Use a well-tested WebSocket or Noise library, and look for a proxy that alters the stream.";
        /// The client sent a text message where the protocol uses binary ones, or the reverse.
        WrongMessageType = "wrong_message_type", "Send binary messages to Weald and Skald, and text to the federation hub.";
        /// A message exceeds the largest that the connection accepts, which for Weald is a little over 1 MiB.
        MessageTooLarge = "message_too_large",
            "Send large content as a media object, or raise the frame limit of Skald or the hub.";
        /// Connections that have not logged in hold too many bytes of unfinished messages.
        TooMuchBeforeLogin = "too_much_before_login",
            "Have the client log in before it sends anything large, and look for a flood.";
        /// A frame has an unknown type, or a field that is missing or of the wrong type or length.
        FrameMalformed = "frame_malformed", "Compare the client's frame with the protocol's description.";
        /// A frame is not deterministic CBOR, has a field of the wrong type, or has bytes after its end.
        CborNotCanonical = "cbor_not_canonical",
            "Encode with the shortest integers and definite lengths, and send one frame in each message.";
        /// The client sent a frame that only a relay may send.
        FrameOnlyForRelay = "frame_only_for_relay", "Correct the frame's type in the client.";
        /// The client encodes frames as maps, and that form is turned off.
        MapFormOff = "map_form_off", "Set `WEALD_RELAY_MAP_DIALECT` to `on`, or use the array form.";
        /// The connection sent more frames of one type than it may in a minute.
        FrameRate = "frame_rate", "Have the client wait for the time that the error names; this limit is fixed.";
    }

    Invite {
        /// The invite is valid, but the code does not belong to it.
        WrongCode = "wrong_code", "Enter the code again; after five wrong ones, that address must wait 15 minutes.";
        /// The code does not have the form of one, which is twelve letters and digits.
        CodeMalformed = "code_malformed", "Enter the whole code; this attempt counts as a wrong one.";
        /// This address has tried five wrong codes, so even the right one is refused.
        TooManyWrongCodes = "too_many_wrong_codes",
            "Wait 15 minutes or make a new invite, and behind a proxy set `WEALD_RELAY_TRUSTED_PROXY_HOPS`.";
        /// All addresses together have tried 25 wrong codes on the invite, so even the right one is refused.
        InviteLocked = "invite_locked", "Wait 15 minutes, or revoke the invite and make a new one.";
        /// The relay has no invite with this token.
        InviteUnknown = "invite_unknown",
            "Check that the link is whole and for this relay, or make a new invite if it is old or was replaced.";
        /// The invite has expired.
        InviteExpired = "invite_expired",
            "Make a new invite; a workspace's first one lasts a day, and the operator can replace it.";
        /// The invite was revoked, or the device was admitted by one that was.
        InviteRevoked = "invite_revoked", "Make a new invite, and let the device join with a new key.";
        /// Every seat of the invite is used or reserved.
        InviteUsedUp = "invite_used_up", "Make a new invite, or wait ten minutes for a reservation that was abandoned.";
        /// The workspace has as many devices as it may have, counting guests that are still joining.
        WorkspaceDeviceLimit = "workspace_device_limit",
            "Raise its `devices` limit, or have its administrators remove a device or revoke an abandoned guest's invite.";
        /// The device has no reservation under this nonce.
        SeatNotHeld = "seat_not_held", "Reserve a seat first, and use the same nonce and key in every later step.";
        /// The device's reservation ended before it had finished joining.
        SeatExpired = "seat_expired", "Join again with a new nonce, and finish or park within ten minutes.";
        /// The request names a group that the invite does not cover.
        GroupNotInInvite = "group_not_in_invite", "Use only the groups in the invite's record.";
        /// The JOIN has an unknown step, or a token, nonce or key of the wrong length.
        JoinMalformed = "join_malformed",
            "Check that the link is whole, and compare the client's request with the protocol's description.";
        /// The relay is checking as many codes as it can at once.
        TooManyCodeChecks = "too_many_code_checks", "Let the client retry; the attempt was not counted.";
        /// A device that is no authorizer tried to manage invites, or to sign an access set.
        NotAnAdministrator = "not_an_administrator", "Do it from a device that the access set lists as an authorizer.";
        /// A new invite breaks a rule about its groups, capabilities, seats, bundles or issuer.
        InviteInvalid = "invite_invalid", "Compare the client's record with the protocol's description.";
        /// The signature of a new invite does not verify.
        InviteSignatureInvalid = "invite_signature_invalid", "Sign the record with the key of the device that sends it.";
        /// A new invite expires before the relay's present time.
        InviteAlreadyExpired = "invite_already_expired", "Correct the clock of the device, or of the relay.";
        /// A new invite has the token of another one.
        InviteTokenTaken = "invite_token_taken",
            "This is harmless if a host has reconnected and sent an invite again that a guest is using; otherwise choose a new random token for each invite.";
    }

    Membership {
        /// The access set does not follow the current one: its version, predecessor or workspace differs.
        AccessSetOutdated = "access_set_outdated", "This is harmless if two hosts have published at once; fetch the current set, apply the change to it, and publish again.";
        /// The signature of the access set does not verify.
        AccessSetSignatureInvalid = "access_set_signature_invalid",
            "Sign the set's canonical bytes with the key that it names as its signer.";
        /// The access set makes a change that its signer may not make, or omits an authorizer or recovery key from its entries.
        AccessSetNotAllowed = "access_set_not_allowed",
            "Compare the change with the protocol's rules for authorizers, recovery and probation.";
        /// The access set has a list that is empty, unsorted or too long.
        AccessSetMalformed = "access_set_malformed", "Sort its lists, and include an authorizer and a recovery key.";
        /// The first access set is not signed by a sole authorizer that holds the first invite's seat.
        FounderWithoutSeat = "founder_without_seat",
            "Redeem the first invite with the same key, and publish within ten minutes.";
        /// The request needs a workspace, and with `WEALD_RELAY_ACCESS_SET` off no connection belongs to one.
        NoWorkspaceOnConnection = "no_workspace_on_connection", "Set `WEALD_RELAY_ACCESS_SET` to `enforce`.";
        /// A key package exceeds 128 KiB.
        KeyPackageTooLarge = "key_package_too_large", "Publish smaller packages.";
        /// The device would have more than 100 key packages.
        KeyShelfFull = "key_shelf_full", "Publish only as many as the count in AUTH_ACK leaves room for.";
        /// A fetch asks for no key package, or for more than eight.
        KeyFetchCountInvalid = "key_fetch_count_invalid", "Ask for one to eight.";
        /// A fetch asks for the key packages of a device that is not in the workspace.
        KeyOwnerNotAMember = "key_owner_not_a_member", "Check the key, and let that device join first.";
        /// The device whose key packages were asked for has none left.
        NoKeyPackages = "no_key_packages", "Bring that device online, so that it publishes more.";
        /// A recovery wrap has no later epoch than the stored one.
        WrapNotNewer = "wrap_not_newer", "Send a wrap only when the group's epoch has advanced.";
        /// The tag of a recovery wrap belongs to another group.
        WrapTagTaken = "wrap_tag_taken", "Derive a different tag for each group.";
    }

    Message {
        /// No workspace owns the group.
        GroupUnknown = "group_unknown",
            "This is harmless after a restore, and if an older client tries a new conversation's group before it claims it; otherwise name a new group in CONNECT, from a device in the access set, before using it.";
        /// The group belongs to another workspace than the connection's.
        GroupOfOtherWorkspace = "group_of_other_workspace", "Use one connection for each workspace, and random group ids.";
        /// The whole relay is read-only.
        RelayReadOnly = "relay_read_only", "Set `WEALD_RELAY_WRITE_MODE` to `full`.";
        /// The operator has made the workspace read-only.
        WorkspaceReadOnly = "workspace_read_only", "Make it active again, in the console or with `drover workspace`.";
        /// The envelope has a field that is missing, extra or of the wrong type or length.
        EnvelopeMalformed = "envelope_malformed", "Compare the client's envelope with the protocol's description.";
        /// The envelope's version is not 1.
        EnvelopeVersionUnsupported = "envelope_version_unsupported", "Update the client or the relay.";
        /// The envelope is not encrypted, and the relay requires that.
        PlaintextRefused = "plaintext_refused", "Encrypt in the client, or set `WEALD_RELAY_MIN_ENC` to `none`.";
        /// The message has no content.
        CiphertextEmpty = "ciphertext_empty", "Send at least one byte; `WEALD_RELAY_ALLOW_EMPTY_CT` allows empty envelopes.";
        /// The content exceeds its limit: 1 MiB in an envelope, 512 KiB in a handshake, or 4096 bytes in LIVE.
        CiphertextTooLarge = "ciphertext_too_large", "Send large content as a media object.";
        /// The envelope's hash is not that of its content.
        HashMismatch = "hash_mismatch", "Compute the hash last, over the fields that the protocol's description lists.";
        /// The device sent more envelopes than it may in a minute.
        SendRate = "send_rate", "Slow the client down, or raise `WEALD_RELAY_SEND_FRAMES_PER_MINUTE`.";
        /// The device sent more bytes than it may in a minute.
        SendByteRate = "send_byte_rate", "Slow the client down, or raise `WEALD_RELAY_SEND_BYTES_PER_MINUTE`.";
        /// The device sent more bytes to one group than it may in a minute.
        GroupByteRate = "group_byte_rate", "Slow the client down, or raise `WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE`.";
        /// The workspace stored more bytes than it may in a minute.
        WorkspaceByteRate = "workspace_byte_rate",
            "Raise its `ingress_bytes_per_minute` limit, or `WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE`.";
        /// The device has sent too much to a group that no other device has received.
        GroupBacklogFull = "group_backlog_full", "Bring another member online, or raise `WEALD_RELAY_GROUP_BACKLOG_BYTES`.";
        /// The workspace's messages have reached its limit on the log.
        WorkspaceLogFull = "workspace_log_full",
            "Raise its `log_bytes` limit or `WEALD_RELAY_MAX_LOG_GB`, or have its administrators delete history.";
        /// The workspace's invites, key packages and other control records have reached their limit.
        WorkspaceRecordsFull = "workspace_records_full",
            "Raise its `log_bytes` limit, or without one `DROVER_WORKSPACE_CONTROL_BYTES`.";
        /// Two retention controls for one epoch conflict, so the group takes no new envelopes.
        GroupFrozen = "group_frozen", "Have a holder of either retention key send a resolution.";
        /// A request to delete history lacks a due policy, the newest retention key or its checkpoint.
        DropRefused = "drop_refused", "Read the reason in the relay's answer to the DROP.";
        /// The client sent LIVE, which is turned off.
        LiveOff = "live_off", "Set `WEALD_RELAY_LIVE` to `on`.";
        /// The connection sent more LIVE frames than it may in a minute.
        LiveRate = "live_rate", "Raise `WEALD_RELAY_LIVE_FRAMES_PER_MINUTE`; clients that stream pointers need about 900.";
        /// Clients write faster than the store can commit.
        StoreOverloaded = "store_overloaded", "Look at `drover_commit_seconds`, and give the store a faster disk.";
        /// The disk is nearly full, and the relay keeps the rest for those who store less than this workspace, Skald or the hub.
        DiskShareTaken = "disk_share_taken", "Free some space on the disk of the store or of the blob folder.";
        /// The store failed or did not answer, for example because the disk is full.
        StoreUnavailable = "store_unavailable", "Read the warnings in the log and the details of `/readyz`.";
        /// This node has lost its lease or its links, or takes no clients at present.
        NodeNotServing = "node_not_serving",
            "Run `drover node list`, and check the node's way to the database and to the other nodes.";
        /// The node that serves the tenant has changed, or did not answer.
        OwnerUnreachable = "owner_unreachable", "Let the client reconnect; if it goes on, run `drover node list`.";
        /// The node that serves the tenant refused the request without passing on a cause that this node knows.
        RefusedByOwner = "refused_by_owner", "Read that node's log, and finish the upgrade if the nodes run different releases.";
        /// The relay met an error of its own.
        InternalError = "internal_error",
            "Read the errors in the log, and report them if the machine is not short of memory or descriptors.";
    }

    Call {
        /// The client sent CALL or MEDIA, and calls are turned off.
        CallsOff = "calls_off", "Set `WEALD_RELAY_CALLS` to `on`, together with `WEALD_RELAY_MAX_CONCURRENT_CALLS`.";
        /// The relay carries as many calls as it may.
        RelayCallLimit = "relay_call_limit", "Raise `WEALD_RELAY_MAX_CONCURRENT_CALLS`.";
        /// The relay is nearly out of calls, and keeps the last ones for workspaces that have fewer than this one.
        CallShareTaken = "call_share_taken", "Raise `WEALD_RELAY_MAX_CONCURRENT_CALLS`.";
        /// The connection is already in a quarter of the calls that the relay may carry.
        ConnectionCallLimit = "connection_call_limit",
            "Have the client end its old calls, or raise `WEALD_RELAY_MAX_CONCURRENT_CALLS`.";
        /// The workspace has as many calls as it may have.
        WorkspaceCallLimit = "workspace_call_limit", "Raise its `calls` limit, or `DROVER_WORKSPACE_CALLS`.";
        /// The call has as many participants as a call can have.
        CallFull = "call_full", "Wait until somebody leaves; this limit is fixed.";
        /// The call's id belongs to a call in another group.
        CallOfOtherGroup = "call_of_other_group", "Choose a new random id for each call.";
        /// A CALL body exceeds 4096 bytes, or MEDIA ciphertext exceeds 1500.
        CallFrameTooLarge = "call_frame_too_large", "Send smaller frames.";
        /// The connection sent MEDIA for a call that it has not joined.
        NotInCall = "not_in_call", "Send an offer or an answer first, and again after every reconnect.";
        /// The connection sent more MEDIA frames, bytes or streams than it may.
        MediaRate = "media_rate", "Stay within 60 frames a second on each stream, and lower the bit rate.";
    }

    Wake {
        /// The device tried to register for wakes, and push is turned off.
        PushOff = "push_off", "Set `WEALD_RELAY_PUSH` to `on`, together with `WEALD_RELAY_PUSH_URL`.";
        /// The registration's handle or categories are not valid.
        WakeRegistrationMalformed = "wake_registration_malformed", "Register the handle exactly as the ringer issued it.";
        /// The registration has expired already, or lasts longer than 30 days.
        WakeExpiryInvalid = "wake_expiry_invalid", "Give the expiry in Unix milliseconds, and check the device's clock.";
        /// Another device has registered the same handle.
        WakeHandleTaken = "wake_handle_taken", "Get a handle of its own from the ringer for each device and workspace.";
        /// The device has registered five times within an hour.
        WakeRegistrationRate = "wake_registration_rate", "Register only when the handle changes or is about to expire.";
    }

    Upload {
        /// The object is empty or exceeds 2 GiB, or a part or request body exceeds 64 MiB.
        ObjectSizeInvalid = "object_size_invalid", "Split the file, and upload a large object in parts.";
        /// The object or part has another size than was reserved for it.
        ObjectSizeChanged = "object_size_changed", "Reserve the exact size of the ciphertext, and upload exactly that.";
        /// The workspace's media has reached its quota.
        WorkspaceMediaFull = "workspace_media_full", "Raise its `media_bytes` limit, or `WEALD_RELAY_MAX_STORAGE_GB`.";
        /// The device made more than 50 object requests, or 300 retention requests, in a minute.
        ObjectRequestRate = "object_request_rate", "Have the client wait a minute; this limit is fixed.";
        /// The device has asked to download 5 GB today.
        DownloadLimit = "download_limit", "Wait until midnight UTC; this limit is fixed.";
        /// The object was never uploaded, or has been deleted.
        ObjectNotFound = "object_not_found", "This is harmless for a file that has expired; otherwise upload it again, and name it in a manifest so that the collector keeps it.";
        /// The object is being deleted, moved or uploaded by another request.
        ObjectBusy = "object_busy", "Let the client retry later.";
        /// The folder or bucket for media failed or did not answer.
        ObjectStoreUnavailable = "object_store_unavailable",
            "Read the warnings in the log, and check `WEALD_RELAY_STORAGE_URL` and the free space there.";
        /// The multipart upload is unknown, has ended, or belongs to another workspace.
        MultipartUnknown = "multipart_unknown", "Begin the upload again with a new Put.";
        /// A part's number or size is not valid, or a part was not uploaded before the completion.
        MultipartPartsInvalid = "multipart_parts_invalid", "Number the parts from 1, and upload each before completing.";
        /// A retention control, manifest or policy does not follow the group's chain, or is wrongly signed.
        RetentionRecordInvalid = "retention_record_invalid", "This is harmless if two members have sent files at once; ask for the group's position, and build the record on that.";
        /// A retention record lacks the signatures, the key or the waiting time that it needs.
        RetentionNotAuthorized = "retention_not_authorized", "Have the workspace's authorizers sign it.";
        /// The address of an upload or download lacks a part, or has a damaged one.
        UrlMalformed = "url_malformed", "Use the URL exactly as the relay gave it, with its query.";
        /// The URL of an upload or download has expired.
        UrlExpired = "url_expired", "Ask for a new URL, and use it within 15 minutes.";
        /// The URL was altered, is used with the wrong method, or was signed by another relay.
        UrlSignatureInvalid = "url_signature_invalid",
            "Use the URL unchanged, with PUT to upload and GET to download, and check `DROVER_PUBLIC_URL`.";
        /// The URL's workspace is suspended, deleted or, for an upload, read-only.
        TransferBarred = "transfer_barred", "Make the workspace active again.";
        /// An upload's workspace, reservation or multipart upload is gone, or the object was reserved again with another size.
        UploadNotReserved = "upload_not_reserved", "Begin the upload again with a new Put.";
        /// The relay runs as many uploads and downloads as it can at once.
        TooManyTransfers = "too_many_transfers", "Let the client retry, and raise `ulimit -n` if it is below 8192.";
        /// The system refused the thread for a transfer.
        OutOfTasks = "out_of_tasks", "Raise `TasksMax` in the systemd unit, `pids.max` or `ulimit -u`.";
        /// The range of a download or of a resumed upload does not fit the object.
        RangeInvalid = "range_invalid", "Ask how much has arrived, and continue from there.";
        /// The request's length is ambiguous, or its chunks are malformed.
        BodyMalformed = "body_malformed", "Send one `Content-Length`, or valid chunks.";
        /// The connection ended or stalled during an upload or download.
        TransferInterrupted = "transfer_interrupted", "Resume the transfer, and check the proxy's limits on body size and time.";
    }

    Skald {
        /// Skald accepts no connection without TLS, and the proxy did not say that it had any.
        TlsRequired = "tls_required",
            "Use `wss://`, have a trusted proxy send `X-Forwarded-Proto`, or set `DROVER_SKALD_ALLOW_INSECURE`.";
        /// The address opened more connections than it may in a minute.
        UpgradeRate = "upgrade_rate", "Raise `DROVER_SKALD_IP_NEW_CONN_PER_MIN`, and behind a proxy check that it is trusted.";
        /// The first message is no valid login, or a pipe's hello is malformed or wrongly signed.
        LoginMalformed = "login_malformed", "Answer the challenge first, with keys of 32 bytes and, from a phone, its platform.";
        /// A new agent came without the token that allows a new namespace, or with a wrong one.
        NamespaceTokenWrong = "namespace_token_wrong",
            "Add `?token=` and the value of `DROVER_SKALD_NAMESPACE_TOKEN` to the agent's URL.";
        /// The relay has no such namespace.
        NamespaceUnknown = "namespace_unknown", "Let the agent connect first, and check that the phone uses the same relay.";
        /// The key is no member of the namespace, or not in the role that it claims.
        PhoneNotPaired = "phone_not_paired", "Pair the phone again.";
        /// The phone has paired, but the agent has not authorized it yet.
        PhoneNotAuthorized = "phone_not_authorized", "Confirm the phone on the agent.";
        /// The namespace has no open pairing window: none was opened, or it was used or has expired.
        PairingClosed = "pairing_closed", "Start pairing again on the agent.";
        /// A pairing window is open, but for another token.
        PairingTokenWrong = "pairing_token_wrong", "Scan the agent's newest code.";
        /// The namespace has 4096 devices.
        NamespaceFull = "namespace_full", "Remove devices on the agent.";
        /// A phone sent a frame that only the agent may send.
        OnlyForAgent = "only_for_agent", "Authorize and start pairing from the agent.";
        /// The recipient is no authorized member of the namespace.
        RecipientUnknown = "recipient_unknown", "Check the recipient's key, and that the agent has authorized it.";
        /// The recipient has too many messages waiting.
        RecipientQueueFull = "recipient_queue_full", "Bring it online, or raise `DROVER_SKALD_QUEUE_MAX_PER_DEST`.";
        /// The connection sent more messages than it may in a minute.
        MessageRate = "message_rate", "Slow the client down, or raise `DROVER_SKALD_CONN_MSG_PER_MIN`.";
        /// The namespace has as many pipes as it may have.
        PipeLimit = "pipe_limit", "Raise `DROVER_SKALD_PIPE_MAX_PER_NS`.";
        /// Two ends came with one pipe id, but do not name each other in one namespace.
        PipeEndsMismatch = "pipe_ends_mismatch", "Have each end name the other's key, and use a new id for each pipe.";
        /// The other end of the pipe did not come in time.
        PipePeerMissing = "pipe_peer_missing", "Check that the other device is online and has got the invitation.";
    }

    TrueSeal {
        /// The device sent no version prefix, or one that the relay does not speak.
        TransportVersionUnsupported = "transport_version_unsupported",
            "Update the device, or set `DROVER_TRUESEAL_ALLOW_UNVERSIONED` for old ones.";
        /// The Noise handshake failed: the device has another key for the relay, or uses the push port to receive or the reverse.
        NoiseHandshakeFailed = "noise_handshake_failed",
            "Give the device the relay's present address, with its key and both ports.";
        /// The device has as many receive sessions as it may have.
        TooManyReceiveSessions = "too_many_receive_sessions",
            "Close the old ones, or raise `DROVER_TRUESEAL_MAX_RECEIVE_SESSIONS_PER_DEVICE`.";
        /// A push session stayed open beyond its deadline.
        PushSessionTooLong = "push_session_too_long",
            "Open a new session for later pushes, or raise `DROVER_TRUESEAL_PUSH_SESSION_DEADLINE`.";
        /// The envelope exceeds the size limit.
        PushTooLarge = "push_too_large", "Send less, or raise `DROVER_TRUESEAL_MAX_ENVELOPE_BYTES`.";
        /// The envelope is malformed, or names another recipient than its push.
        PushRecipientMismatch = "push_recipient_mismatch", "Put the same key into both.";
        /// The inbox got pushes faster than it may.
        PushRate = "push_rate", "Raise `DROVER_TRUESEAL_PUSH_RATE_PER_SECOND` or `DROVER_TRUESEAL_PUSH_RATE_BURST`.";
        /// The inbox holds as many envelopes or bytes as it may.
        InboxFull = "inbox_full",
            "Bring its device online, or raise `DROVER_TRUESEAL_MAX_BLOBS_PER_INBOX` or `DROVER_TRUESEAL_MAX_BYTES_PER_INBOX`.";
        /// All inboxes together have reached their limit.
        AllInboxesFull = "all_inboxes_full", "Raise `DROVER_TRUESEAL_MAX_STORE_BYTES`.";
        /// The disk has less free space than pushes must leave.
        DiskNearlyFull = "disk_nearly_full", "Free some space, or lower `DROVER_TRUESEAL_MIN_FREE_BYTES`.";
    }

    Federation {
        /// The trust file has no active entry for the edge, or does not let it send.
        EdgeNotTrusted = "edge_not_trusted",
            "Add the edge to the file in `DROVER_FEDERATION_TRUST_FILE`, under the id that it uses.";
        /// The edge's key is outside its period of validity.
        EdgeKeyExpired = "edge_key_expired", "Enter a current key in the trust file, and check the relay's clock.";
        /// The edge was revoked, or its key was replaced, while it was connected.
        EdgeKeyChanged = "edge_key_changed", "Give the edge the key that the trust file has now.";
        /// The edge's first frame was no valid `edge_hello`.
        HelloExpected = "hello_expected", "Wait for `hub_hello`, and answer it before anything else.";
        /// The edge acknowledged a delivery that it was not sent.
        AckInvalid = "ack_invalid", "Acknowledge only numbers that were delivered in the present epoch.";
        /// The edge submitted faster than it may.
        SubmitRate = "submit_rate", "Raise `DROVER_FEDERATION_SUBMIT_RATE` or `DROVER_FEDERATION_SUBMIT_BURST`.";
        /// The envelope exceeds the size limit, or that of a whole outbox.
        EventTooLarge = "event_too_large",
            "Send less, or raise `DROVER_FEDERATION_MAX_ENVELOPE_BYTES` or `DROVER_FEDERATION_OUTBOX_MAX_BYTES`.";
        /// The envelope is not valid JSON, or has a wrong version, field or event id.
        EventMalformed = "event_malformed", "Read the code in the log line or in the hub's answer, which names the rule.";
        /// The envelope's signature does not verify with the edge's key.
        EventSignatureInvalid = "event_signature_invalid", "Sign the canonical form, with the key that the trust file has.";
        /// The envelope names another origin than the edge that submitted it.
        EventOriginMismatch = "event_origin_mismatch", "Set `origin_edge` to the edge's own id.";
        /// The target is no edge that may receive, or is the sender or the hub.
        EventTargetUnknown = "event_target_unknown", "Check `target_edge`, and the target's entry in the trust file.";
        /// The target's outbox is full.
        TargetOutboxFull = "target_outbox_full",
            "Bring the target online, or raise `DROVER_FEDERATION_OUTBOX_MAX_COUNT` or `DROVER_FEDERATION_OUTBOX_MAX_BYTES`.";
        /// The hub cannot store the envelope now, or has not accepted the one that it must follow.
        EventNotTaken = "event_not_taken", "Let the edge retry in order; if it goes on, read the warnings in the log.";
        /// The hub has refused more than 100 of the edge's envelopes for good within a minute.
        TooManyRefusals = "too_many_refusals", "Correct what the earlier refusals name.";
    }

    Ordinary {
        /// The client closed the connection.
        ClientLeft = "client_left", "Nothing needs to be done.";
        /// The connection ended before its first byte, as a health check or a port scan does.
        ClosedWithoutRequest = "closed_without_request", "Nothing needs to be done.";
        /// An ACME authority has fetched the answer to its challenge, to validate a hostname.
        AcmeValidation = "acme_validation", "Nothing needs to be done.";
        /// An HTTP request for a page or an object was answered, which ends its connection.
        RequestServed = "request_served", "Nothing needs to be done.";
        /// An HTTP request that is no upgrade named a path that the relay does not serve.
        UnknownPage = "unknown_page",
            "Scanners cause most of these; if a client does, check its address and that the proxy passes `Upgrade` on.";
        /// A live Skald message was dropped, because its recipient is offline or far behind.
        RecipientOffline = "recipient_offline", "Nothing needs to be done, since the sender is told.";
        /// The relay is shutting down.
        RelayStopping = "relay_stopping", "Nothing needs to be done, since clients reconnect.";
        /// The tenant has moved to another node, or is read anew after an import, a deletion or a failed write.
        TenantReloaded = "tenant_reloaded", "Nothing needs to be done, since clients reconnect.";
        /// The node that serves the tenant has closed this forwarded connection.
        ClosedByOwner = "closed_by_owner", "Look for the cause in that node's log, or in the console.";
        /// A protocol that is not Drover's own has closed the connection.
        ClosedByExtension = "closed_by_extension", "Consult that protocol's documentation.";
    }
}
