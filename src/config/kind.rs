//! The types of setting values. Errors never quote a value, since it may be a secret in the wrong variable.

use super::handoff_key::HandoffKey;
use super::size;
use axum::http::Uri;
use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The largest number a setting can hold.
pub(crate) const U64: u64 = u64::MAX;

/// The ending of the error message about an invalid number. A size may have a unit, so for a size setting
/// `typed::with_unit` searches the message for this text and replaces it.
pub(super) const PLAIN: &str = "without sign or unit";

/// Which values turn a limit off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Off {
    /// The limit cannot be turned off.
    Never,
    /// The word `unlimited`, in upper or lower case, turns the limit off.
    Unlimited,
    /// `unlimited`, or the number 0.
    UnlimitedOrZero,
    /// The word `never`, in upper or lower case. It suits the time after which something happens.
    WordNever,
}

/// The type of a setting's value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// A file or folder. Read it with `Config::text`.
    Path,
    /// `on` or `off`, also written `true`, `false`, `1` or `0`.
    Flag,
    /// Numbers with units: `500ms`, `1h30m`, `7d`. Not zero.
    Duration,
    /// As [`Kind::HostPort`], but `:port` means every IPv4 and IPv6 address. The parsed value then has an empty host.
    BindAll,
    /// A finite number above 0 that may have a fraction.
    Fraction,
    /// Text that is validated by a function. The first field describes the allowed values for the reference page. The
    /// second is the function, whose error message must not quote the text.
    Checked(
        #[cfg_attr(not(test), expect(dead_code))] &'static str,
        fn(&str) -> Result<(), String>,
    ),
    /// As [`Kind::Checked`], for items separated by commas. The function gets the whole list as one text. In relay.toml
    /// the list may be an array.
    List(
        #[cfg_attr(not(test), expect(dead_code))] &'static str,
        fn(&str) -> Result<(), String>,
    ),
    /// Anything that is not blank.
    Text,
    /// A host name as it appears in a link, between `https://` and the path.
    Host,
    /// One of these words, in any spelling that [`usual_spelling`] knows.
    Word(&'static [&'static str]),
    /// Unsigned decimal within bounds.
    Number {
        /// The smallest value allowed.
        min: u64,
        /// The largest value allowed.
        max: u64,
        /// Which values turn the limit off.
        off: Off,
    },
    /// `host:port`, split at the last colon. `:port` means every IPv4 address.
    HostPort,
    /// The URL of the store for envelopes and control records: `file://` or `scylla://`.
    Database,
    /// The URL of the object store for media blobs: `file://` or `s3://`.
    Storage,
    /// An http or https address without user, query and fragment. Final slashes are removed.
    HttpUrl,
    /// An X25519 public key: base64 of 32 bytes, either alphabet, padding optional.
    Key32,
}

/// A host and a port, not resolved yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostPort {
    /// The host's name or address; an IPv6 address keeps its brackets. Empty means every address ([`Kind::BindAll`]).
    pub(crate) host: String,
    /// Port; 0 lets the system choose.
    pub(crate) port: u16,
}

impl HostPort {
    /// Whether binding both would conflict: the same port on the same host, or on a wildcard address of its family.
    /// `[::]` usually includes IPv4, and an empty host includes everything. Port 0 never conflicts.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let ours = self.host.trim_matches(['[', ']']);
        let theirs = other.host.trim_matches(['[', ']']);

        let is_local = |host: &str| ["localhost", "127.0.0.1", "::1", "0.0.0.0", "::"].contains(&host);
        let same = match (ours.parse::<IpAddr>(), theirs.parse::<IpAddr>()) {
            (Ok(ours), Ok(theirs)) => {
                let is_dual_stack = |ip: IpAddr| {
                    ip == std::net::Ipv6Addr::UNSPECIFIED
                        && std::fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|only| only == b"0\n")
                };
                ours == theirs
                    || is_dual_stack(ours)
                    || is_dual_stack(theirs)
                    || (ours.is_ipv4() == theirs.is_ipv4()
                        && (ours.is_unspecified() || theirs.is_unspecified()))
            }
            _ if ours.is_empty() || theirs.is_empty() => true,
            _ => ours.eq_ignore_ascii_case(theirs) || (is_local(ours) && is_local(theirs)),
        };

        // Port 0 gets a different free port each time.
        same && self.port == other.port && self.port != 0
    }
}

impl std::fmt::Display for HostPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The store that holds envelopes and control records, as `WEALD_RELAY_DATABASE_URL` names it.
///
/// Match on it without a wildcard, and do not use `if let` or `matches!`, so that the compiler finds every place that a
/// new kind of store has to handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Database {
    /// The embedded store in this folder.
    Embedded(PathBuf),
    /// The comma-separated hosts of a ScyllaDB or Cassandra cluster, and a keyspace.
    Scylla(String, String),
}

/// The object store that holds media blobs, as `WEALD_RELAY_STORAGE_URL` names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    /// A folder.
    Folder(PathBuf),
    /// A bucket and a key prefix (no slash at either end).
    S3 {
        /// The bucket.
        bucket: String,
        /// The prefix of all object keys in the bucket. It may be empty.
        prefix: String,
    },
}

impl std::fmt::Display for Storage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Folder(path) => write!(f, "file://{}", path.display()),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// A parsed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    /// The setting was not configured and has no default.
    Unset,
    /// Text as given.
    Text(String),
    /// One of the allowed words.
    Word(&'static str),
    /// A number.
    Number(u64),
    /// A size in bytes. It is used only for a setting that counts gigabytes and was given a size that is not a whole
    /// number of them, such as `500MB`.
    Bytes(u64),
    /// A duration, and how it was written.
    Duration(Duration, String),
    /// A limit that is off.
    Unlimited,
    /// An address.
    HostPort(HostPort),
    /// The location of the store for envelopes and control records.
    Database(Database),
    /// The location of the object store for media blobs.
    Storage(Storage),
    /// The operator's public key, to which the first invite of a new workspace is encrypted.
    Key(HandoffKey),
}

impl Kind {
    /// Parses `text` as this kind.
    ///
    /// # Errors
    /// What is wrong, as the rest of a sentence that begins with the variable's name. Never quotes `text`.
    pub(crate) fn parse(self, text: &str) -> Result<Value, String> {
        if text.trim().is_empty() {
            return Err("is blank: unset it instead".to_owned());
        }

        match self {
            Self::Text | Self::Path => Ok(Value::Text(text.to_owned())),
            Self::Checked(_, check) | Self::List(_, check) => parse_checked(text, check).map(Value::Text),
            Self::Flag => find_word(&["on", "off"], text).ok_or_else(|| "must be on or off".to_owned()),
            Self::Duration => match parse_duration(text) {
                Some(duration) if !duration.is_zero() => Ok(Value::Duration(duration, text.to_owned())),
                _ => {
                    Err("must be a positive duration with a unit, such as 500ms, 30s, 1h30m or 7d".to_owned())
                }
            },
            Self::Fraction => match text.parse::<f64>() {
                Ok(number) if number.is_finite() && number > 0.0 => Ok(Value::Text(text.to_owned())),
                _ => Err("must be a number above 0, such as 20 or 0.5".to_owned()),
            },
            // A URL here would break every invite link.
            Self::Host if text.contains('/') => Err(
                "must be a host name alone, without https:// and without a slash: relay.example".to_owned(),
            ),
            Self::Host if !text.chars().all(|c| c.is_alphanumeric() || "-._:[]".contains(c)) => {
                Err("must be one host name, without blanks, quotes or variables: relay.example".to_owned())
            }
            Self::Host => Ok(Value::Text(text.to_owned())),
            Self::Word(words) => {
                find_word(words, text).ok_or_else(|| format!("must be one of {}", words.join(", ")))
            }
            Self::Number { min, max, off } => parse_number(text, min, max, off),
            Self::HostPort => parse_host_port(text, "0.0.0.0").map(Value::HostPort),
            Self::BindAll => parse_host_port(text, "").map(Value::HostPort),
            Self::Database => parse_database(text).map(Value::Database),
            Self::Storage => parse_storage(text).map(Value::Storage),
            Self::HttpUrl => parse_http_url(text).map(Value::Text),
            // The only setting of this kind is the handoff key, to which a new workspace's first invite is encrypted.
            Self::Key32 => handoff_key(text).map(Value::Key),
        }
    }
}

/// Converts a word to lower case, and replaces a synonym with the word that the settings declare.
fn usual_spelling(word: &str) -> String {
    match word.to_ascii_lowercase().as_str() {
        "true" | "1" => "on".to_owned(),
        "false" | "0" => "off".to_owned(),
        "warning" => "warn".to_owned(),
        lower => lower.to_owned(),
    }
}

/// The one of `words` that `text` means.
fn find_word(words: &[&'static str], text: &str) -> Option<Value> {
    let usual = usual_spelling(text);

    // `false` counts only where `true` does. TLS and the access set are no switches, and a stray 0 must not turn them off.
    let is_false = usual == "off" && !text.eq_ignore_ascii_case("off");
    if is_false && !words.contains(&"on") {
        return None;
    }
    words.iter().copied().find(|word| *word == usual).map(Value::Word)
}

/// Returns `text` if `check` accepts it. Words that it accepts only in their usual spelling are returned in that form.
/// Anything else, such as a URL, is never changed.
fn parse_checked(text: &str, check: fn(&str) -> Result<(), String>) -> Result<String, String> {
    let Err(problem) = check(text) else {
        return Ok(text.to_owned());
    };

    let usual = usual_spelling(text);
    let is_words = usual
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "_-, ".contains(c));
    if is_words && check(&usual).is_ok() {
        Ok(usual)
    } else {
        Err(problem)
    }
}

fn parse_number(text: &str, min: u64, max: u64, off: Off) -> Result<Value, String> {
    if matches!(off, Off::Unlimited | Off::UnlimitedOrZero) && size::is_unlimited(text) {
        return Ok(Value::Unlimited);
    }
    if off == Off::WordNever && text.eq_ignore_ascii_case("never") {
        return Ok(Value::Word("never"));
    }

    // `parse` alone would accept a leading `+`.
    let is_digits = text.bytes().all(|b| b.is_ascii_digit());
    if let Ok(value) = text.parse::<u64>()
        && is_digits
        && (min..=max).contains(&value)
    {
        if value == 0 && off == Off::UnlimitedOrZero {
            return Ok(Value::Unlimited);
        }
        return Ok(Value::Number(value));
    }

    let has_no_maximum = max == U64;
    let range = if has_no_maximum {
        format!("of at least {min}")
    } else {
        format!("from {min} to {max}")
    };
    let or_off = match off {
        Off::Never => "",
        Off::Unlimited => ", or unlimited",
        Off::UnlimitedOrZero => ", or unlimited (as 0 is)",
        Off::WordNever => ", or never",
    };
    // For a size, which may have a unit, `typed::with_unit` finds the text `PLAIN` in this message and replaces it.
    Err(format!("must be a whole number {range}{or_off}, {PLAIN}"))
}

/// Parses a duration such as `1h30m`, in the syntax of Go's `time.ParseDuration` with `d` for days added. Returns
/// `None` for invalid text, and above Go's limit of about 292 years.
pub(crate) fn parse_duration(mut text: &str) -> Option<Duration> {
    let numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut nanos = 0.0;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c| !numeric(c))?);
        let (unit, rest) = rest.split_at(rest.find(numeric).unwrap_or(rest.len()));
        let unit_nanos = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            "d" => 86_400e9,
            _ => return None,
        };
        nanos += number.parse::<f64>().ok()? * unit_nanos;
        text = rest;
    }
    (nanos < i64::MAX as f64).then(|| Duration::from_nanos(nanos.round() as u64))
}

/// Parses `host:port`, or `:port`, which gets `default_host`.
fn parse_host_port(text: &str, default_host: &str) -> Result<HostPort, String> {
    let Some((host, port)) = text.rsplit_once(':') else {
        return Err("must be host:port, such as 0.0.0.0:8443".to_owned());
    };
    let digits = port.bytes().all(|b| b.is_ascii_digit());
    match port.parse() {
        Ok(_) if !host.is_empty() && !is_host(host) => {
            Err("must be one IP address or host name and a port, without a scheme: 0.0.0.0:8443".to_owned())
        }
        Ok(port) if digits => {
            let host = if host.is_empty() { default_host } else { host };
            Ok(HostPort {
                host: host.to_owned(),
                port,
            })
        }
        _ => Err("must be host:port with a port from 0 to 65535".to_owned()),
    }
}

/// Whether `host` has the form of an IP address or a DNS name.
fn is_host(host: &str) -> bool {
    let bare = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host);
    let address = bare.split_once('%').map_or(bare, |(address, _zone)| address);

    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let is_name = host.trim_end_matches('.').split('.').all(is_label) && host.contains(char::is_alphabetic);

    // The system's resolver accepts `0` and `127.1` as abbreviated IPv4 addresses.
    is_name || address.parse::<IpAddr>().is_ok() || matches!(host, "0" | "127.1")
}

fn parse_database(text: &str) -> Result<Database, String> {
    match text.split_once("://") {
        Some(("file", path)) => absolute(path).map(Database::Embedded),
        Some(("scylla", rest)) => match rest.split_once('/') {
            Some((hosts, keyspace)) if hosts.split(',').all(is_scylla_host) && is_keyspace(keyspace) => {
                Ok(Database::Scylla(hosts.into(), keyspace.into()))
            }
            _ => Err("must name hosts and a keyspace: scylla://host[:port][,host[:port]…]/keyspace".to_owned()),
        },
        Some(("postgres" | "postgresql", _)) => {
            Err("names a PostgreSQL database, which this relay does not run on. Move its data with drover import, and name \
             the embedded store as file:///absolute/path, or unset this for the store in DROVER_DATA_DIR"
                .to_owned())
        }
        _ => Err("must be file:///absolute/path or scylla://host[:port][,host[:port]…]/keyspace".to_owned()),
    }
}

fn is_scylla_host(host: &str) -> bool {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._[]:".contains(&b);
    !name.is_empty() && host.bytes().all(plain)
}

fn is_keyspace(name: &str) -> bool {
    (1..=48).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn parse_storage(text: &str) -> Result<Storage, String> {
    match text.split_once("://") {
        Some(("file", path)) => absolute(path).map(Storage::Folder),
        Some(("s3", rest)) => {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._".contains(&b);
            if bucket.is_empty() || !bucket.bytes().all(plain) {
                return Err("must name a bucket: s3://bucket or s3://bucket/prefix".to_owned());
            }
            Ok(Storage::S3 {
                bucket: bucket.to_owned(),
                prefix: prefix.trim_matches('/').to_owned(),
            })
        }
        _ => Err("must be file:///absolute/path or s3://bucket[/prefix]".to_owned()),
    }
}

/// The `file://` URL that names `folder` in a setting. A percent sign is encoded, since [`absolute`] decodes the URL.
pub(crate) fn file_url(folder: &Path) -> String {
    let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.into());
    format!("file://{}", folder.display().to_string().replace('%', "%25"))
}

/// The path of a `file://` URL, percent-decoded.
pub(super) fn absolute(path: &str) -> Result<PathBuf, String> {
    if !path.starts_with('/') {
        return Err("must hold an absolute path: file:///absolute/path".to_owned());
    }
    match String::from_utf8(percent_encoding::percent_decode_str(path).collect()) {
        Ok(path) if !path.contains('\0') => Ok(PathBuf::from(path)),
        _ => Err("must hold a path in UTF-8".to_owned()),
    }
}

fn parse_http_url(text: &str) -> Result<String, String> {
    let uri: Option<Uri> = text.parse().ok();
    let fits = uri.is_some_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.host().is_some_and(|host| !host.is_empty())
            && uri.authority().is_some_and(|a| !a.as_str().contains('@'))
            && !text.contains(['?', '#'])
    });

    if text.contains("//$") {
        return Err("holds a $VARIABLE, which is not expanded".to_owned());
    }
    if !fits {
        return Err("must be an http or https address without user, query and fragment".to_owned());
    }
    Ok(text.trim_end_matches('/').to_owned())
}

/// Where a push gateway's URL may do without TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlainHttp {
    ToLoopback,
    Never,
}

/// Checks a push gateway's URL: https, or http if `http` allows it. It may hold no credentials, since it is printed.
pub(crate) fn check_push_url(text: &str, http: PlainHttp) -> Result<(), String> {
    let uri: Option<Uri> = text.parse().ok();
    let authority = uri.as_ref().and_then(Uri::authority);
    let (Some(uri), Some(authority)) = (&uri, authority) else {
        return Err("must be an https address".to_owned());
    };
    if authority.as_str().contains('@') || authority.host().is_empty() {
        return Err("must be an address without user and password".to_owned());
    }

    match (uri.scheme_str(), authority.host()) {
        (Some("https"), _) => Ok(()),
        (Some("http"), "127.0.0.1" | "localhost" | "[::1]") if http == PlainHttp::ToLoopback => Ok(()),
        _ => Err("must be https (plain http only to 127.0.0.1, localhost or [::1])".to_owned()),
    }
}

/// Parses the X25519 key of `WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY`: standard or URL-safe base64, or a mix.
fn handoff_key(text: &str) -> Result<HandoffKey, String> {
    let config = GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true);

    // The padding is cut off, and the URL-safe symbols are converted to the standard ones.
    let text = text.trim();
    let text = text.split_once('=').map_or(text, |(symbols, _)| symbols);
    let text = text.replace('-', "+").replace('_', "/");

    let decoded = GeneralPurpose::new(&alphabet::STANDARD, config).decode(text).ok();
    let bytes = decoded.and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    let bytes = bytes.ok_or("must be the base64 of a 32-byte X25519 public key")?;
    HandoffKey::new(bytes).ok_or_else(|| "is no X25519 public key that can be sealed to".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn numbers_are_unsigned_decimal() {
        let kind = Kind::Number {
            min: 1,
            max: U64,
            off: Off::Never,
        };
        assert_eq!(kind.parse("007"), Ok(Value::Number(7)));
        for wrong in [
            "+7",
            "-7",
            "7.0",
            "7ms",
            " 7",
            "7 ",
            "0x7",
            "",
            " ",
            "0",
            "18446744073709551616",
            "unlimited",
            "٣",
        ] {
            assert!(kind.parse(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn unlimited_is_accepted_in_any_case_and_zero_only_where_it_says_so() {
        let limit = Kind::Number {
            min: 1,
            max: U64,
            off: Off::Unlimited,
        };
        let budget = Kind::Number {
            min: 0,
            max: U64,
            off: Off::UnlimitedOrZero,
        };
        for word in ["unlimited", "UNLIMITED", "Unlimited"] {
            assert_eq!(limit.parse(word), Ok(Value::Unlimited));
            assert_eq!(budget.parse(word), Ok(Value::Unlimited));
        }
        assert!(limit.parse("0").is_err());
        assert_eq!(budget.parse("0"), Ok(Value::Unlimited));
        assert_eq!(budget.parse("5"), Ok(Value::Number(5)));
    }

    #[test]
    fn an_address_is_split_at_the_last_colon() {
        for (text, host, port) in [
            ("[::1]:8443", "[::1]", 8443),
            (":8443", "0.0.0.0", 8443),
            ("relay:0", "relay", 0),
            ("::1:65535", "::1", 65535),
        ] {
            assert_eq!(
                Kind::HostPort.parse(text),
                Ok(Value::HostPort(HostPort {
                    host: host.to_owned(),
                    port
                }))
            );
        }
        for wrong in [
            "8443",
            ":",
            "::8443",
            " :8443",
            "relay:",
            "relay:65536",
            "relay:-1",
            "relay:+1",
            "relay:x",
        ] {
            assert!(Kind::HostPort.parse(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn two_sockets_can_not_listen_on_one_address() {
        let overlap = |one: &str, other: &str| {
            let [Ok(Value::HostPort(one)), Ok(Value::HostPort(other))] =
                [one, other].map(|text| Kind::HostPort.parse(text))
            else {
                panic!("{one}, {other}")
            };
            assert_eq!(one.overlaps(&other), other.overlaps(&one));
            one.overlaps(&other)
        };
        if let Ok(both) = std::net::TcpListener::bind("[::]:0") {
            let is_taken =
                std::net::TcpListener::bind(("127.0.0.1", both.local_addr().unwrap().port())).is_err();
            assert_eq!(overlap("[::]:9", "127.0.0.1:9"), is_taken);
        }
        for (one, other) in [
            ("127.0.0.1:9", "127.0.0.1:9"),
            ("0.0.0.0:9", "127.0.0.1:9"),
            ("[::]:9", "[::1]:9"),
            ("::1:9", "[::1]:9"),
            ("localhost:9", "LocalHost:9"),
        ] {
            assert!(overlap(one, other), "{one}, {other}");
        }
        for (one, other) in [
            ("127.0.0.1:9", "127.0.0.1:8"),
            ("127.0.0.1:0", "127.0.0.1:0"),
            ("127.0.0.1:9", "127.0.0.2:9"),
            ("0.0.0.0:9", "[::1]:9"),
            ("localhost:9", "relay:9"),
        ] {
            assert!(!overlap(one, other), "{one}, {other}");
        }
    }

    #[test]
    fn storage_is_a_folder_or_a_bucket() {
        for (text, shown) in [
            ("file:///var/lib/blobs", "file:///var/lib/blobs"),
            ("file:///with%20blank", "file:///with blank"),
            ("s3://bucket", "s3://bucket"),
            ("s3://bucket/", "s3://bucket"),
            ("s3://bucket//a/b//", "s3://bucket/a/b"),
        ] {
            let Ok(Value::Storage(storage)) = Kind::Storage.parse(text) else {
                panic!("{text}")
            };
            assert_eq!(storage.to_string(), shown);
        }
        for wrong in [
            "file://relative",
            "file:///%00",
            "s3://",
            "s3:///prefix",
            "s3://u:p@bucket",
            "https://x/y",
            "/var/blobs",
        ] {
            assert!(Kind::Storage.parse(wrong).is_err(), "{wrong:?}");
        }
    }

    /// The accepted database URLs, and the error for a PostgreSQL URL.
    #[test]
    fn the_store_is_a_folder_or_a_cluster() {
        assert_eq!(
            Kind::Database.parse("file:///srv/relay"),
            Ok(Value::Database(Database::Embedded(PathBuf::from("/srv/relay"))))
        );
        for cluster in [
            "scylla://db/weald",
            "scylla://a:9042,b,10.0.0.3:9042/weald_1",
            "scylla://[::1]:9042/w",
        ] {
            assert_matches!(
                Kind::Database.parse(cluster),
                Ok(Value::Database(Database::Scylla(..))),
                "{cluster}"
            );
        }
        for wrong in [
            "file://relative",
            "sqlite:///x",
            "mysql://root:pw@db/x",
            "scylla://db",
            "scylla:///k",
            "scylla://u:p@db/k",
            "scylla://a,,b/k",
            "no url",
        ] {
            assert!(Kind::Database.parse(wrong).is_err(), "{wrong:?}");
        }
        for scheme in ["postgres", "postgresql"] {
            let complaint = Kind::Database
                .parse(&format!("{scheme}://weald:hunter2@db/weald"))
                .unwrap_err();
            assert!(
                complaint.contains("drover import") && complaint.contains("file:///"),
                "{complaint}"
            );
            assert!(!complaint.contains("hunter2"));
        }
    }

    #[test]
    fn a_wake_goes_out_encrypted_or_not_at_all() {
        for (url, free, strict) in [
            ("https://ringer.example/v1/wake", true, true),
            ("http://127.0.0.1:1/v1/wake", true, false),
            ("http://localhost/v1/wake", true, false),
            ("http://[::1]:8080/v1/wake", true, false),
            ("http://ringer.example/v1/wake", false, false),
            ("http://127.0.0.1.evil.example/", false, false),
            ("http://127.0.0.1@evil.example/", false, false),
            ("https://u:p@ringer.example/", false, false),
            ("ftp://ringer.example/", false, false),
            ("/v1/wake", false, false),
            ("ringer", false, false),
        ] {
            assert_eq!(check_push_url(url, PlainHttp::ToLoopback).is_ok(), free, "{url}");
            assert_eq!(check_push_url(url, PlainHttp::Never).is_ok(), strict, "{url}");
        }
    }

    #[test]
    fn a_handoff_key_is_read_in_both_alphabets() {
        let key = [0xfb; 32];
        let usable = HandoffKey::new(key).unwrap();
        let standard = base64::engine::general_purpose::STANDARD.encode(key);
        let url = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(key);
        assert!(standard.contains('+') && url.contains('-'));
        for text in [
            standard.clone(),
            url,
            standard.trim_end_matches('=').to_owned(),
            format!(" {standard}\n"),
            format!("{standard}=what follows is not looked at"),
            standard.replacen('+', "-", 1),
        ] {
            assert_eq!(handoff_key(&text).as_ref(), Ok(&usable), "{text}");
        }
        let zero = "A".repeat(43);
        for wrong in ["AAAA", "!!", &standard[1..], "", &zero] {
            let complaint = handoff_key(wrong).unwrap_err();
            assert!(wrong.is_empty() || !complaint.contains(wrong), "{wrong:?}");
        }
    }
}
