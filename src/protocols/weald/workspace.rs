//! Creating ("minting") workspaces: the first one at the first start, further ones for `drover workspace new`. An
//! existing workspace is never created again, and no invite code is shown twice.
//!
//! The result is a [`Banner`] with the link and the code of the workspace's first (bootstrap) invite. If the operator
//! has configured a public key for it (the handoff key), both are instead encrypted to that key and stored, and the
//! banner shows neither. This file also has the rules for workspace names; a workspace's id is `ws:` followed by its
//! name.

use crate::config::Config;
use crate::config::handoff_key::{HandoffKey, SealError};
use crate::config::sections::tls::MissedHost;
use drover_engine::weald::bootstrap::{self, Handoff, Minted};
use drover_engine::weald::workspace_id;
use drover_media::time::WallTime;
use drover_storage::control::Outcome;
use drover_storage::{Generation, Partition, RealmId, Store};
use serde_json::{Value, json};
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

/// The longest workspace name, equal to the longest host name.
const NAME_BYTES_MAX: usize = 253;

/// The text that is printed for a workspace whose first invite has not been redeemed. Scripts find a line by its label,
/// such as `invite link`, and take its last word, so that format must be kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Banner {
    pub(crate) invite: Shown,
    /// The fingerprint, in hex, of the workspace's genesis key, which is generated when the workspace is created.
    pub(crate) fingerprint: String,
    /// Advice on the proxy or port forwarding that is needed, if the invite link does not lead straight to the relay,
    /// and on a name that cannot serve as the workspace's host name.
    pub(crate) advice: Option<String>,
    /// The form of the workspace's name with which it would have a host name of its own, if the advice gives one.
    pub(crate) suggested_name: Option<String>,
    /// Whether the link opens a web app, because `DROVER_APP` names one.
    pub(crate) opens_app: bool,
}

/// What is shown of the invite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Shown {
    /// The invite in the clear.
    Open {
        /// The invite link.
        link: String,
        /// The one-time code. Known only when the workspace has just been created.
        code: Option<String>,
    },
    /// The invite was encrypted to the operator's public key, so only the hostname is shown.
    Sealed {
        /// The relay's public name.
        hostname: String,
    },
}

impl fmt::Display for Banner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.invite {
            Shown::Open { link, code } => {
                writeln!(f, "weald:   invite link  {link}")?;
                if let Some(code) = code {
                    writeln!(f, "weald:   invite code  {code}")?;
                    // Without a web app, the join page handles only links with a secret after a `#`. This link has
                    // none, and is redeemed with the code instead.
                    let note = if self.opens_app {
                        "open the link in a browser, and enter the code there"
                    } else {
                        "both go into the app; opening the link in a browser is not enough"
                    };
                    writeln!(f, "weald:   ({note})")?;
                }
            }
            Shown::Sealed { hostname } => writeln!(f, "weald:   hostname     {hostname}")?,
        }

        writeln!(f, "weald:   genesis key  {}", self.fingerprint)?;
        for line in self.advice.iter().flat_map(|advice| advice.lines()) {
            writeln!(f, "weald:   note: {line}")?;
        }
        Ok(())
    }
}

impl Banner {
    /// The banner of a workspace that was just created. `sealed` says that its invite was encrypted to the operator's
    /// public key, in which case the link and the code are left out.
    pub(crate) fn fresh(hostname: &str, minted: &bootstrap::Banner, sealed: bool) -> Self {
        let invite = if sealed {
            Shown::Sealed {
                hostname: hostname.to_owned(),
            }
        } else {
            Shown::Open {
                link: link(hostname, &minted.token.0),
                code: Some(minted.code.clone()),
            }
        };
        Self {
            invite,
            fingerprint: hex(&minted.fingerprint.0),
            advice: None,
            suggested_name: None,
            opens_app: false,
        }
    }

    /// Adds advice if, with these settings, the invite link does not lead straight to the relay, and notes whether it opens
    /// a web app. The banner of an encrypted invite shows no link, and so gets neither. Any banner gets advice if the
    /// workspace's name keeps it from having a host name of its own.
    pub(crate) fn with_advice(mut self, config: &Config, realm: &RealmId) -> Self {
        if matches!(self.invite, Shown::Open { .. }) {
            self.advice = super::gap::link_advice(config);
            self.opens_app = config.app().is_some();
        }

        if let Some(missed) = MissedHost::of(config, realm) {
            self.advice = Some(match self.advice {
                Some(on_link) => format!("{}\n{on_link}", missed.advice()),
                None => missed.advice(),
            });
            self.suggested_name = missed.dns_form;
        }
        self
    }

    /// The banner as the private listener returns it.
    pub(crate) fn to_json(&self) -> Value {
        let mut document = match &self.invite {
            Shown::Open { link, code } => json!({ "link": link, "code": code, "genesis": self.fingerprint }),
            Shown::Sealed { hostname } => json!({ "hostname": hostname, "genesis": self.fingerprint }),
        };
        if let Some(advice) = &self.advice {
            document["advice"] = advice.as_str().into();
        }
        if let Some(name) = &self.suggested_name {
            document["suggested_name"] = name.as_str().into();
        }
        if self.opens_app {
            document["opens_app"] = true.into();
        }
        document
    }

    /// The inverse of [`Self::to_json`].
    pub(crate) fn from_json(document: &Value) -> Option<Self> {
        let text = |field: &str| Some(document.get(field)?.as_str()?.to_owned());
        let invite = match text("hostname") {
            Some(hostname) => Shown::Sealed { hostname },
            None => Shown::Open {
                link: text("link")?,
                code: text("code"),
            },
        };
        Some(Self {
            invite,
            fingerprint: text("genesis")?,
            advice: text("advice"),
            suggested_name: text("suggested_name"),
            opens_app: document["opens_app"] == true,
        })
    }
}

/// The link of an invite.
pub(crate) fn link(hostname: &str, token: &[u8; 16]) -> String {
    format!("https://{hostname}/join/{}", hex(token))
}

/// Lower-case hex.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The internal id of the workspace with this name.
///
/// # Errors
/// What is wrong with the name.
pub(crate) fn realm(name: &str) -> Result<RealmId, &'static str> {
    let name = name.trim();
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return Err("a workspace's name has 1 to 253 bytes and no control characters");
    }
    Ok(workspace_id(name))
}

/// As [`realm`], with the further restrictions on the name of a new workspace.
///
/// # Errors
/// What is wrong with the name.
pub(crate) fn new_realm(name: &str) -> Result<RealmId, &'static str> {
    let realm = realm(name)?;

    // The store keeps some partitions of a workspace `NAME` under keys such as `NAME/invites`. A workspace with such a
    // name would share records with the workspace `NAME`, so these endings are refused.
    let parts: Vec<_> = realm.0.split('/').skip(1).collect();
    match parts[..] {
        [.., "invites" | "packages" | "retention" | "wraps"] => {
            Err("a workspace's name cannot end in /invites, /packages, /retention or /wraps")
        }
        [.., "anchors", group] if group.len() == 64 => {
            Err("a workspace's name cannot end in /anchors/ and a group id")
        }
        _ => Ok(realm),
    }
}

/// Wall clock, Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Builds the records of a new workspace. If `handoff`, the operator's public key, is given, they include the first
/// invite encrypted to that key. This is slow, because it hashes the invite's code.
///
/// # Errors
/// If the system's random number generator fails.
pub(crate) fn mint(
    realm: &RealmId,
    now_ms: u64,
    first: bool,
    hostname: &str,
    handoff: Option<&HandoffKey>,
) -> anyhow::Result<Minted> {
    let minted = bootstrap::mint(realm, WallTime::from_ms(now_ms), first)?;
    Ok(match handoff {
        Some(key) => with_sealed_invite(key, minted, hostname)?,
        None => minted,
    })
}

/// Creates a workspace in a store that no relay has open. `None` if it already exists.
///
/// # Errors
/// When the store or the system's randomness fails.
pub(crate) fn mint_stopped(
    store: &dyn Store,
    realm: &RealmId,
    hostname: &str,
    handoff: Option<&HandoffKey>,
) -> anyhow::Result<Option<Banner>> {
    let minted = mint(realm, now_ms(), false, hostname, handoff)?;
    let banner = Banner::fresh(hostname, &minted.banner, handoff.is_some());

    let minted = drover_storage::wait(|done| {
        store.commit(
            Partition::main(realm.clone()),
            Generation::FIRST,
            minted.into_batch(),
            done,
        )
    })?;
    Ok(match minted {
        Outcome::Applied => Some(banner),
        Outcome::Refused => None,
    })
}

/// Encrypts the invite's link and code to the operator's `key`, and adds them to the records that create the workspace.
///
/// # Errors
/// If the system's random number generator fails.
fn with_sealed_invite(key: &HandoffKey, minted: Minted, hostname: &str) -> Result<Minted, SealError> {
    let banner = &minted.banner;
    let handoff = Handoff {
        blob: key.seal(link(hostname, &banner.token.0).as_bytes())?,
        sealed_code: key.seal(banner.code.as_bytes())?,
        fingerprint: hex(&banner.fingerprint.0),
        expires_ms: minted.expires_ms,
        recipient: key.id(),
    };
    Ok(minted.with_handoff(handoff))
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_engine::Directory;
    use drover_storage::embedded::Embedded;

    #[test]
    fn the_banner_keeps_its_labels_and_last_words() {
        let banner = |invite| Banner {
            invite,
            fingerprint: "ff".into(),
            advice: None,
            suggested_name: None,
            opens_app: false,
        };
        let open = |code: Option<&str>| {
            banner(Shown::Open {
                link: link("relay.example", &[0xab; 16]),
                code: code.map(str::to_owned),
            })
        };
        let sealed = banner(Shown::Sealed {
            hostname: "relay.example".into(),
        });
        let link = "weald:   invite link  https://relay.example/join/abababababababababababababababab\n";
        let code = "weald:   invite code  AAAA-BBBB-CCCC\n\
                    weald:   (both go into the app; opening the link in a browser is not enough)\n";
        let key = "weald:   genesis key  ff\n";
        let hostname = "weald:   hostname     relay.example\n";
        for (banner, lines) in [
            (open(Some("AAAA-BBBB-CCCC")), format!("{link}{code}{key}")),
            (open(None), format!("{link}{key}")),
            (sealed, format!("{hostname}{key}")),
        ] {
            assert_eq!(banner.to_string(), lines);
            assert_eq!(Banner::from_json(&banner.to_json()), Some(banner));
        }
    }

    #[test]
    fn a_name_is_short_text() {
        assert_eq!(
            realm(" team.example ").unwrap(),
            RealmId("ws:team.example".into())
        );
        for wrong in ["", "  ", "a\nb", &"x".repeat(254)] {
            assert!(realm(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_new_name_is_not_that_of_another_workspaces_partition() {
        for wrong in [
            "a/wraps",
            "a/b/retention ",
            &format!("a/anchors/{}", "0".repeat(64)),
        ] {
            assert!(new_realm(wrong).is_err() && realm(wrong).is_ok(), "{wrong:?}");
        }
        for right in ["wraps", "acme/web", "a/wraps/b", "a/anchors"] {
            assert_eq!(new_realm(right), realm(right));
        }
    }

    #[test]
    fn a_stopped_store_mints_a_workspace_once() {
        let folder = tempfile::tempdir().unwrap();
        let store = Embedded::open(folder.path()).unwrap();
        let realm = realm("second.example").unwrap();
        let mint = || mint_stopped(&store, &realm, "relay.example", None).unwrap();
        let Some(Banner {
            invite: Shown::Open { link, code: Some(_) },
            ..
        }) = mint()
        else {
            panic!("no invite")
        };
        assert!(link.starts_with("https://relay.example/join/"));
        assert_eq!(mint(), None);
        assert_eq!(
            Directory::load(&store).unwrap().first(),
            None,
            "it is not the relay's own first one"
        );
    }
}
