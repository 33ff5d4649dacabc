//! The settings for several host names and for ACME, and the host name that a workspace's links and blob URLs use.

use crate::config::table::*;
use drover_engine::weald::workspace_name;
use drover_storage::RealmId;
use drover_transport::Certificates;

pub(crate) const SECTION: Section = Section {
    check,
    ..Section::new("Names and certificates", "relay", KEYS)
};

/// The length of the longest DNS name.
const NAME_BYTES_MAX: usize = 253;

const HTTPS: Kind = Kind::Checked("an https address", |text| {
    if text.starts_with("https://") && Kind::HttpUrl.parse(text).is_ok() {
        Ok(())
    } else {
        Err("must be an https address without user, query and fragment".to_owned())
    }
});

settings! {
    TlsCertDir "DROVER_TLS_CERT_DIR": Kind::Path, None, Plain,
        "A [folder of further certificates](../operating/certificates.md#a-hostname-for-each-workspace), chosen by server name and reloaded when they change: `HOST.pem` with chain and key, or `HOST/fullchain.pem` and `HOST/privkey.pem`. A workspace named `HOST` uses that name in its links and blob URLs.";
    WorkspaceHostnames "DROVER_WORKSPACE_HOSTNAMES": Kind::Flag, Some("off"), Plain,
        "Every workspace whose name is a DNS name uses it in its links and blob URLs. With `WEALD_RELAY_TLS=acme` it also gets a certificate and a key of its own.";
    AcmeDirectoryUrl "DROVER_ACME_DIRECTORY_URL": HTTPS, Some("https://acme-v02.api.letsencrypt.org/directory"), Plain,
        "The certificate authority of `WEALD_RELAY_TLS=acme`. The relay agrees to its terms of service.";
}

fn check(config: &Config) -> Result<(), ConfigError> {
    // A certificate holds its names in ASCII, so the development one could not be made.
    let host = own_host(config);
    if config.word(Key::Tls) == "dev" && !host.is_ascii() {
        let example = dns_form(&host)
            .map(|form| format!(": {form}"))
            .unwrap_or_default();
        let what = format!("must be in its ASCII form with WEALD_RELAY_TLS=dev{example}");
        return Err(ConfigError::of_key(Key::Hostname, &what));
    }

    let is_acme = config.word(Key::Tls) == "acme";
    #[rustfmt::skip]
    let rules = [
        (Key::Hostname, config.hostname().len() > NAME_BYTES_MAX, "must have at most 253 bytes, since the first workspace is named after it"),
        (Key::Tls, is_acme && !cfg!(feature = "acme"), "cannot be acme: this program was built without the feature acme; use file"),
        (Key::Tls, is_acme && !is_dns_name(&host), "cannot be acme unless WEALD_RELAY_HOSTNAME is a DNS name such as relay.example; otherwise use file, dev or a proxy"),
        (Key::AcmeDirectoryUrl, !is_acme && !config.is_default_value(Key::AcmeDirectoryUrl), "is set, and without WEALD_RELAY_TLS=acme nothing would use it"),
        (Key::TlsCertDir, config.word(Key::Tls) == "off" && config.is_set(Key::TlsCertDir), "is set while WEALD_RELAY_TLS is off"),
    ];
    match rules.into_iter().find(|(_, is_broken, _)| *is_broken) {
        Some((key, _, what)) => Err(ConfigError::of_key(key, what)),
        None => Ok(()),
    }
}

/// Whether a certificate authority could issue a certificate for `name`: it has two or more labels in lower case, and
/// is not an IP address. Such a name is also safe to use as a file name.
pub(crate) fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    let last = name.rsplit_once('.').map(|(_, last)| last);
    name.len() <= NAME_BYTES_MAX
        && name.split('.').all(is_label)
        && last.is_some_and(|last| last.starts_with(|c: char| c.is_ascii_lowercase()))
}

/// The DNS name that a browser would ask for if it were given `name`: in lower case, in ASCII (IDNA), and without a final
/// dot. `None` if that is no [DNS name](is_dns_name).
fn dns_form(name: &str) -> Option<String> {
    let url::Host::Domain(domain) = url::Host::parse(name).ok()? else {
        return None;
    };
    let form = domain.strip_suffix('.').unwrap_or(&domain);
    is_dns_name(form).then(|| form.to_owned())
}

/// `WEALD_RELAY_HOSTNAME`, split before the colon of its port.
fn split_port(config: &Config) -> (&str, &str) {
    let hostname = config.hostname();
    let colon = hostname.rfind(':').filter(|at| !hostname[*at..].contains(']'));
    hostname.split_at(colon.unwrap_or(hostname.len()))
}

/// The relay's own host name, in lower case and without a port.
pub(crate) fn own_host(config: &Config) -> String {
    let (host, _) = split_port(config);
    host.to_ascii_lowercase()
}

/// The port that invite links lead to: the one in `WEALD_RELAY_HOSTNAME`, or else 443. `None` if the port in that
/// setting is invalid.
pub(crate) fn link_port(config: &Config) -> Option<u16> {
    const HTTPS_PORT: u16 = 443;
    let (_, port_suffix) = split_port(config);
    match port_suffix.strip_prefix(':') {
        Some(port) => port.parse().ok(),
        None => Some(HTTPS_PORT),
    }
}

/// The workspace's name, if that is a DNS name other than the relay's.
pub(crate) fn dns_name<'a>(config: &Config, realm: &'a RealmId) -> Option<&'a str> {
    let name = workspace_name(&realm.0)?;
    let (relay_host, _) = split_port(config);
    (is_dns_name(name) && !name.eq_ignore_ascii_case(relay_host)).then_some(name)
}

/// Whether the folder `DROVER_TLS_CERT_DIR` has a certificate for `host`. This accesses the file system.
pub(crate) fn is_in_folder(config: &Config, host: &str) -> bool {
    let folder = config.text(Key::TlsCertDir);
    folder.is_some_and(|folder| Certificates::is_in_folder(folder.as_ref(), host))
}

/// Returns the workspace's name if it also serves as its host name. It does so if it is a DNS name other than the
/// relay's, and either `DROVER_WORKSPACE_HOSTNAMES` is on or `DROVER_TLS_CERT_DIR` has a certificate for it.
pub(crate) fn workspace_host<'a>(config: &Config, realm: &'a RealmId) -> Option<&'a str> {
    dns_name(config, realm).filter(|name| config.on(Key::WorkspaceHostnames) || is_in_folder(config, name))
}

/// The workspace's own host name, if it has one, followed by the port that `WEALD_RELAY_HOSTNAME` states.
pub(crate) fn workspace_hostname(config: &Config, realm: &RealmId) -> Option<String> {
    let host = workspace_host(config, realm)?;
    let (_, port_suffix) = split_port(config);
    Some(format!("{host}{port_suffix}"))
}

/// The host name in a workspace's invite links.
pub(crate) fn link_hostname(config: &Config, realm: &RealmId) -> String {
    workspace_hostname(config, realm).unwrap_or_else(|| config.hostname().to_owned())
}

/// A workspace that the operator expects to have a host name of its own, but whose name is no DNS name.
pub(crate) struct MissedHost {
    /// The form of the name with which the workspace would have its own host name, if there is such a form.
    pub(crate) dns_form: Option<String>,
}

impl MissedHost {
    /// `None` if the workspace's name is a DNS name or the relay's own, or if the settings would not give it a host name
    /// in any form.
    pub(crate) fn of(config: &Config, realm: &RealmId) -> Option<Self> {
        let name = workspace_name(&realm.0)?;
        let dns_form = dns_form(name);
        let is_relays = name == config.hostname() || dns_form == Some(own_host(config));
        if is_dns_name(name) || is_relays {
            return None;
        }

        let has_certificate = dns_form.as_ref().is_some_and(|form| is_in_folder(config, form));
        (config.on(Key::WorkspaceHostnames) || has_certificate).then_some(Self { dns_form })
    }

    /// Says why the workspace has no host name and how it gets one, with one sentence on each line.
    pub(crate) fn advice(&self) -> String {
        let why = "This workspace uses the relay's host name, because its own name is not a DNS name in lower-case ASCII \
            without a final dot.";
        match &self.dns_form {
            Some(form) => format!("{why}\nFor a host name of its own, delete it and create {form} instead."),
            None => why.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_engine::weald::workspace_id;

    fn config(settings: &[(&str, &str)]) -> Result<Config, String> {
        let environment = settings
            .iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        Config::without_file(&environment).map_err(|error| error.to_string())
    }

    #[test]
    fn a_name_that_misses_its_host_gets_its_dns_form() {
        let hostname = ("WEALD_RELAY_HOSTNAME", "relay.example:8443");
        let on = config(&[hostname, ("DROVER_WORKSPACE_HOSTNAMES", "on")]).unwrap();
        let off = config(&[hostname]).unwrap();
        for (name, expected) in [
            ("bücher.example", Some(Some("xn--bcher-kva.example"))),
            (
                "BU\u{308}CHER\u{3002}example",
                Some(Some("xn--bcher-kva.example")),
            ),
            ("Shop.Example", Some(Some("shop.example"))),
            ("shop.example.", Some(Some("shop.example"))),
            ("my_shop.example", Some(None)),
            ("10.0.0.1", Some(None)),
            ("acme/web", Some(None)),
            ("shop.example", None),
            ("Relay.Example", None),
            ("relay.example:8443", None),
        ] {
            let realm = workspace_id(name);
            let form = MissedHost::of(&on, &realm).map(|missed| missed.dns_form);
            assert_eq!(form.as_ref().map(Option::as_deref), expected, "{name}");
            assert!(MissedHost::of(&off, &realm).is_none(), "{name}");
        }
    }

    #[test]
    fn only_a_hostname_with_which_a_start_fails_is_refused() {
        let with = |hostname, tls| config(&[("WEALD_RELAY_HOSTNAME", hostname), ("WEALD_RELAY_TLS", tls)]);
        let error = with("Bücher.example:8443", "dev").err().unwrap();
        assert!(
            error.contains("WEALD_RELAY_HOSTNAME") && error.contains("xn--bcher-kva.example"),
            "{error}"
        );

        let long = "a".repeat(254);
        assert!(with(&long, "off").is_err());
        assert!(with("bücher.example", "off").is_ok() && with("Shop.Example.", "dev").is_ok());
    }

    #[test]
    fn paths_addresses_and_single_labels_are_no_dns_names() {
        for name in ["a.example", "xn--bcher-kva.example", "1.a-b.example"] {
            assert!(is_dns_name(name), "{name}");
        }
        let long = format!("{}.example", "a".repeat(64));
        let others = "localhost 10.0.0.1 A.example ../a.example a/b.example a..example a.example. -a.example a.example:1 *.example";
        for name in others.split(' ').chain([&*long, ""]) {
            assert!(!is_dns_name(name), "{name}");
        }
    }
}
