//! Rules over several settings (docs/reference/configuration.md), in the order they are checked. Only the first error is reported.
//!
//! Listeners must not share an address. TLS files, the call limit and the push settings must agree with their switches.
//! The live fan-out must be `process`, and a Redis URL is refused with the embedded store. The `hosted` profile
//! requires an enforced access set, MLS and https for push, and forbids SMTP and group labels.

use super::kind::check_push_url;
use super::table::{Key, Kind, SECTIONS};
use super::{Config, ConfigError};
use std::fs::File;

/// The default of `WEALD_RELAY_PUSH_QUEUE` in earlier releases. Settings may spell it out while push is off.
const FORMER_PUSH_QUEUE: u64 = 1024;
/// The longest push registration URL, in bytes.
const REGISTER_URL_BYTES_MAX: usize = 512;

/// Checks every rule over several settings.
pub(super) fn check(config: &Config) -> Result<(), ConfigError> {
    listeners(config)?;
    tls(config)?;
    processes(config)?;
    calls(config)?;
    push(config)?;
    tokens(config)?;
    hosted(config)
}

/// Checks that the TLS certificate and key files can be opened.
pub(super) fn servable(config: &Config) -> Result<(), ConfigError> {
    readable(config, Key::TlsCertFile).and(readable(config, Key::TlsKeyFile))
}

/// Refuses a setting whose file cannot be opened, naming the file, the cause and its owner.
pub(crate) fn readable(config: &Config, key: Key) -> Result<(), ConfigError> {
    let Some((path, Err(error))) = config.text(key).map(|path| (path, File::open(path))) else {
        return Ok(());
    };
    let owner = crate::base::owner::owner_hint(path.as_ref(), &error);
    // If the setting holds the key itself instead of a path, keep it out of the log.
    let path = match path.contains("-----") {
        true => "PEM instead of a path".to_owned(),
        false if path.starts_with('{') => "JSON instead of a path".to_owned(),
        false => path.escape_debug().to_string(),
    };
    let found = config
        .found_elsewhere(key)
        .map(|found| format!("; did you mean {found:?}?"));
    refuse(
        key,
        &format!(
            "names a file that can't be read: {path}: {error}{owner}{}",
            found.unwrap_or_default()
        ),
    )
}

fn tokens(config: &Config) -> Result<(), ConfigError> {
    let operators = config.tokens(Key::OperatorToken);
    match config
        .tokens(Key::ReadToken)
        .iter()
        .any(|token| operators.contains(token))
    {
        true => refuse(Key::ReadToken, "must differ from WEALD_RELAY_OPERATOR_TOKEN"),
        false => Ok(()),
    }
}

fn refuse(key: Key, what: &str) -> Result<(), ConfigError> {
    Err(ConfigError::of_key(key, what))
}

/// Refuses overlapping listeners. Host names are not resolved; binding reveals any conflict that this misses.
fn listeners(config: &Config) -> Result<(), ConfigError> {
    let [public, private] = [Key::Listen, Key::ObservabilityListen].map(|key| config.address(key));
    match public.overlaps(private) {
        true => refuse(
            Key::ObservabilityListen,
            "must be another address than WEALD_RELAY_LISTEN: the private listener has a port of its own",
        ),
        // TrueSeal and the hub can run without Weald's listeners.
        false => other_listeners(config, config.on(Key::TrueSeal) || config.on(Key::Federation)),
    }
}

/// Refuses two TCP listeners whose addresses overlap. With `may_be_alone`, another protocol may be running without
/// Weald, so the public and the private listener count only if their address is stated.
pub(crate) fn other_listeners(config: &Config, may_be_alone: bool) -> Result<(), ConfigError> {
    let is_bound = |key: &Key| match *key {
        key if [Key::Listen, Key::ObservabilityListen].contains(&key) => {
            !may_be_alone || config.is_stated(key)
        }
        // The first two are UDP, and the edge gateway is another process.
        key if [Key::QuicListen, Key::NodeListen, Key::FederationEdgeListen].contains(&key) => false,
        key => {
            matches!(key.kind, Kind::HostPort | Kind::Bind | Kind::BindAll)
                && config.is_set(key)
                && (key != Key::SkaldListen || config.address(key) != config.address(Key::Listen))
        }
    };
    let served = SECTIONS.iter().filter(|section| config.serves(section));
    let keys: Vec<_> = served
        .flat_map(|section| section.keys)
        .copied()
        .filter(is_bound)
        .collect();
    let port = config
        .variable("PORT")
        .and_then(|port| port.parse().ok())
        .filter(|_| config.on(Key::Skald) && !config.is_set(Key::SkaldListen));
    if let Some(skald) = port.map(|port| super::HostPort {
        host: "0.0.0.0".into(),
        port,
    }) && skald != *config.address(Key::Listen)
        && let Some(other) = keys.iter().find(|key| config.address(**key).overlaps(&skald))
    {
        return Err(ConfigError::of_name(
            "PORT",
            &format!("must be another port than that of {}", other.name),
        ));
    }
    for (at, &key) in keys.iter().enumerate() {
        if let Some(other) = keys[..at]
            .iter()
            .find(|other| config.address(**other).overlaps(config.address(key)))
        {
            return refuse(key, &format!("must be another address than {}", other.name));
        }
    }
    Ok(())
}

fn tls(config: &Config) -> Result<(), ConfigError> {
    let files = [Key::TlsCertFile, Key::TlsKeyFile];
    let from_files = config.word(Key::Tls) == "file";
    for key in files {
        if from_files && !config.is_set(key) {
            return refuse(key, "is needed with WEALD_RELAY_TLS=file");
        }
        if !from_files && config.is_set(key) {
            return refuse(
                key,
                "is set, and without WEALD_RELAY_TLS=file nothing would use it",
            );
        }
    }
    Ok(())
}

fn processes(config: &Config) -> Result<(), ConfigError> {
    if config.text(Key::LiveFanout) != Some("process") {
        return refuse(
            Key::LiveFanout,
            "must be process: a shared fan-out is not implemented",
        );
    }
    let shared = !config.is_embedded();
    if config.is_set(Key::RedisUrl) && !shared {
        return refuse(
            Key::RedisUrl,
            "declares several processes, and the embedded store belongs to exactly one: unset it",
        );
    }
    Ok(())
}

fn calls(config: &Config) -> Result<(), ConfigError> {
    let ceiling_stated = config.is_stated(Key::MaxConcurrentCalls);
    match (config.on(Key::Calls), ceiling_stated) {
        (true, false) if config.is_stated(Key::Calls) => refuse(
            Key::MaxConcurrentCalls,
            "must be stated with WEALD_RELAY_CALLS=on: say how many calls this host can carry",
        ),
        (false, true) => refuse(Key::MaxConcurrentCalls, "is set while WEALD_RELAY_CALLS is off"),
        _ => Ok(()),
    }
}

fn push(config: &Config) -> Result<(), ConfigError> {
    if config.on(Key::Push) {
        let Some(url) = config.text(Key::PushUrl) else {
            return refuse(Key::PushUrl, "is needed with WEALD_RELAY_PUSH=on");
        };
        check_push_url(url, false).map_err(|what| ConfigError::of_key(Key::PushUrl, &what))?;
        let register = config.push_register_url().unwrap_or_default();
        if register.len() > REGISTER_URL_BYTES_MAX {
            return refuse(Key::PushRegisterUrl, "must be at most 512 bytes");
        }
        return check_push_url(&register, false)
            .map_err(|what| ConfigError::of_key(Key::PushRegisterUrl, &what));
    }
    let off = "is set while WEALD_RELAY_PUSH is off";
    for key in [Key::PushUrl, Key::PushToken, Key::PushRegisterUrl] {
        if config.is_set(key) {
            return refuse(key, off);
        }
    }
    if !config.is_default_value(Key::PushCoalesceMs) {
        return refuse(Key::PushCoalesceMs, off);
    }
    if config
        .limit(Key::PushQueue)
        .is_some_and(|bound| bound != FORMER_PUSH_QUEUE)
    {
        return refuse(Key::PushQueue, off);
    }
    Ok(())
}

fn hosted(config: &Config) -> Result<(), ConfigError> {
    if config.word(Key::Profile) != "hosted" {
        return Ok(());
    }
    let broken = [
        (
            Key::SmtpUrl,
            config.is_set(Key::SmtpUrl),
            "be unset",
            "invitee email addresses stay with the customer",
        ),
        (
            Key::AccessSet,
            config.word(Key::AccessSet) != "enforce",
            "be enforce",
            "access enforcement is not customer-configurable",
        ),
        (
            Key::MinEnc,
            config.word(Key::MinEnc) != "mls",
            "be stated as mls",
            "a hosted relay pins mls",
        ),
        (
            Key::MetricsGroupLabels,
            config.on(Key::MetricsGroupLabels),
            "be off",
            "group labels are not offered on a hosted relay",
        ),
        (
            Key::Lab,
            config.on(Key::Lab),
            "be off",
            "without the caps on calls, one customer can overload the relay",
        ),
    ];
    for (key, is_broken, must, reason) in broken {
        if is_broken {
            return refuse(
                key,
                &format!("must {must} with WEALD_RELAY_PROFILE=hosted: {reason}"),
            );
        }
    }
    let urls = [
        (Key::PushUrl, config.text(Key::PushUrl).map(str::to_owned)),
        (Key::PushRegisterUrl, config.push_register_url()),
    ];
    for (key, url) in urls {
        if url.is_some_and(|url| check_push_url(&url, true).is_err()) {
            return refuse(
                key,
                "must be https with WEALD_RELAY_PROFILE=hosted: this machine is no exception there",
            );
        }
    }
    Ok(())
}
