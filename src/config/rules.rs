//! Rules over several settings (docs/reference/configuration.md), in the order they are checked. Only the first error is reported.
//!
//! Listeners must not share an address. The TLS files, the call limit and the push settings must agree with the
//! settings that turn TLS, calls and push on. `WEALD_RELAY_LIVE_FANOUT` must be `process`, and a Redis URL is refused
//! with the embedded store. The `hosted` profile requires an enforced access set, MLS and https for push, and forbids
//! SMTP and group labels on metrics.

use super::kind::{PlainHttp, check_push_url};
use super::table::{Key, SECTIONS};
use super::{Config, ConfigError, HostPort, Role, app};
use std::fs::File;

/// The default of `WEALD_RELAY_PUSH_QUEUE` in earlier releases. While push is off, the setting must be unset or have
/// this value, so that a configuration which spells out the old default stays valid.
const FORMER_PUSH_QUEUE: u64 = 1024;
/// The longest push registration URL, in bytes.
const REGISTER_URL_BYTES_MAX: usize = 512;

/// Checks all rules that involve more than one setting.
pub(super) fn check(config: &Config) -> Result<(), ConfigError> {
    listeners(config)?;
    tls(config)?;
    processes(config)?;
    calls(config)?;
    push(config)?;
    tokens(config)?;
    app::check_origin(config)?;
    hosted(config)
}

/// Checks that the TLS certificate and key files, and the web app's page, can be opened.
pub(super) fn servable(config: &Config) -> Result<(), ConfigError> {
    readable(config, Key::TlsCertFile)?;
    readable(config, Key::TlsKeyFile)?;
    app::check_folder(config)
}

/// Refuses a setting whose file cannot be opened. The error gives the path and the cause, and the file's owner if
/// permission was denied.
pub(crate) fn readable(config: &Config, key: Key) -> Result<(), ConfigError> {
    let Some(path) = config.text(key) else {
        return Ok(());
    };
    let Err(error) = File::open(path) else {
        return Ok(());
    };

    let owner = crate::os::owner::owner_hint(path.as_ref(), &error);
    // If the setting holds key material (PEM or JSON) instead of a path, the error must not quote it.
    let path = if path.contains("-----") {
        "PEM instead of a path".to_owned()
    } else if path.starts_with('{') {
        "JSON instead of a path".to_owned()
    } else {
        path.escape_debug().to_string()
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
    let readers = config.tokens(Key::ReadToken);
    if readers.iter().any(|token| operators.contains(token)) {
        return refuse(Key::ReadToken, "must differ from WEALD_RELAY_OPERATOR_TOKEN");
    }
    Ok(())
}

fn refuse(key: Key, what: &str) -> Result<(), ConfigError> {
    Err(ConfigError::of_key(key, what))
}

/// Refuses overlapping listeners. Host names are not resolved; binding reveals any conflict that this misses.
fn listeners(config: &Config) -> Result<(), ConfigError> {
    let public = config.address(Key::Listen);
    let private = config.address(Key::ObservabilityListen);
    if public.overlaps(private) {
        return refuse(
            Key::ObservabilityListen,
            "must be another address than WEALD_RELAY_LISTEN: the private listener has a port of its own",
        );
    }

    // TrueSeal and the federation hub can run without Weald, and the settings do not say whether they will. So if
    // either is on, Weald's default addresses are not checked against the other listeners here.
    let may_be_alone = config.on(Key::TrueSeal) || config.on(Key::Federation);
    other_listeners(
        config,
        if may_be_alone {
            Role::Other
        } else {
            Role::WealdRelay
        },
    )
}

/// Refuses any two TCP listeners whose addresses overlap, Weald's included. With [`Role::Other`], the process might
/// serve only TrueSeal or the federation hub, and not bind Weald's public and private listeners. Those two are then
/// checked only if the operator has configured their addresses.
pub(crate) fn other_listeners(config: &Config, role: Role) -> Result<(), ConfigError> {
    let is_bound = |key: &Key| match *key {
        key if [Key::Listen, Key::ObservabilityListen].contains(&key) => {
            role == Role::WealdRelay || config.is_stated(key)
        }
        // These cannot conflict with the relay's TCP listeners: QUIC and the link between nodes use UDP, and the edge
        // gateway is another process.
        key if [Key::QuicListen, Key::NodeListen, Key::FederationEdgeListen].contains(&key) => false,
        key => {
            // If Skald's address equals `WEALD_RELAY_LISTEN`, Skald shares that listener and binds nothing itself.
            // Unlike `is_stated` above, `is_set` also counts a default address.
            key.is_address()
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

    // The environment variable `PORT` can give Skald its port. It is not a setting, so `keys` does not cover it.
    if let Some(skald) = skald_address_from_port(config)
        && skald != *config.address(Key::Listen)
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

/// The address that the variable `PORT` gives Skald, if Skald is on and has no stated address.
fn skald_address_from_port(config: &Config) -> Option<HostPort> {
    let port = config.variable("PORT")?.parse().ok()?;
    if !config.on(Key::Skald) || config.is_set(Key::SkaldListen) {
        return None;
    }
    Some(HostPort {
        host: "0.0.0.0".into(),
        port,
    })
}

/// Checks that the certificate and key files are set if, and only if, TLS uses files.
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

/// Checks `WEALD_RELAY_LIVE_FANOUT` and `WEALD_RELAY_REDIS_URL`, by which an operator declares that several relay
/// processes share the work. The first must be `process`, since no other value is implemented. The second is refused
/// with the embedded store, which only one process can use.
fn processes(config: &Config) -> Result<(), ConfigError> {
    if !config
        .text(Key::LiveFanout)
        .is_some_and(|text| text.eq_ignore_ascii_case("process"))
    {
        return refuse(
            Key::LiveFanout,
            "must be process: a shared fan-out is not implemented",
        );
    }
    if config.is_set(Key::RedisUrl) && !config.is_store_shared() {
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

/// With push on, checks the gateway's URLs. With push off, refuses push settings, which nothing would use.
fn push(config: &Config) -> Result<(), ConfigError> {
    if config.on(Key::Push) {
        let Some(url) = config.text(Key::PushUrl) else {
            return refuse(Key::PushUrl, "is needed with WEALD_RELAY_PUSH=on");
        };
        check_push_url(url, PlainHttp::ToLoopback)
            .map_err(|what| ConfigError::of_key(Key::PushUrl, &what))?;

        let register = config.push_register_url().unwrap_or_default();
        if register.len() > REGISTER_URL_BYTES_MAX {
            return refuse(Key::PushRegisterUrl, "must be at most 512 bytes");
        }
        return check_push_url(&register, PlainHttp::ToLoopback)
            .map_err(|what| ConfigError::of_key(Key::PushRegisterUrl, &what));
    }

    let off = "is set while WEALD_RELAY_PUSH is off";
    for key in [Key::PushUrl, Key::PushToken, Key::PushRegisterUrl] {
        if config.is_set(key) {
            return refuse(key, off);
        }
    }
    // This setting has a default and so is always set. Only another value is refused.
    if !config.is_default_value(Key::PushCoalesceMs) {
        return refuse(Key::PushCoalesceMs, off);
    }
    // This setting is unset by default now, but a configuration may still spell out the default of earlier releases.
    if config
        .limit(Key::PushQueue)
        .is_some_and(|bound| bound != FORMER_PUSH_QUEUE)
    {
        return refuse(Key::PushQueue, off);
    }
    Ok(())
}

/// Checks what the `hosted` profile requires of other settings.
fn hosted(config: &Config) -> Result<(), ConfigError> {
    if config.word(Key::Profile) != "hosted" {
        return Ok(());
    }

    // Each rule has its setting, whether it is broken, what the setting must be, and why.
    let rules = [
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
        // The default is `none` in every profile, so the operator has to state this setting.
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
    for (key, is_broken, must, reason) in rules {
        if is_broken {
            return refuse(
                key,
                &format!("must {must} with WEALD_RELAY_PROFILE=hosted: {reason}"),
            );
        }
    }

    // Other profiles allow plain http to the loopback address, which the message calls "this machine".
    let urls = [
        (Key::PushUrl, config.text(Key::PushUrl).map(str::to_owned)),
        (Key::PushRegisterUrl, config.push_register_url()),
    ];
    for (key, url) in urls {
        if url.is_some_and(|url| check_push_url(&url, PlainHttp::Never).is_err()) {
            return refuse(
                key,
                "must be https with WEALD_RELAY_PROFILE=hosted: this machine is no exception there",
            );
        }
    }
    Ok(())
}
