//! The first workspace, which is named after the hostname. The start that creates it prints its invite's link and code.
//! While the invite is unused, later starts print the link without the code, or a notice once it has expired. If the
//! operator has configured a public key to which invites are sealed (the *handoff key*), link and code are never
//! printed. In a cluster only the workspace's owner does any of this.

use crate::base::logging::{self, Safe};
use crate::config::sections::tls::link_hostname;
use crate::protocols::weald::gap;
use crate::protocols::weald::workspace::{self, Banner, Shown};
use crate::server::running::{Mint, Running};
use drover_engine::weald::inspect::invite_has_expired;
use drover_media::time::WallTime;
use drover_storage::RealmId;
use std::io::Write;
use std::time::Duration;

/// The interval between attempts to create the first workspace.
const MINT_AGAIN: Duration = Duration::from_secs(1);

/// Retries until the first workspace exists, and prints its invite if this relay created it. The attempt at startup can
/// fail, as on a full disk. In a cluster only the owner of the workspace's slot may create it, and that owner may
/// change. Never returns.
pub(super) async fn invite_once_possible(running: &Running, out: &mut dyn Write) -> ! {
    while running.first().is_none() {
        tokio::time::sleep(MINT_AGAIN).await;
        if is_ours(running) && running.database().await.is_ok() && first_workspace(running, out).await {
            break;
        }
    }
    std::future::pending().await
}

fn first_realm(running: &Running) -> Result<RealmId, &'static str> {
    running
        .first()
        .map_or_else(|| workspace::realm(running.config.hostname()), Ok)
}

/// Whether this relay serves the first workspace, and so is the one node that may create it and print its invite.
fn is_ours(running: &Running) -> bool {
    match (&running.member, first_realm(running)) {
        (Some(member), Ok(realm)) => member.owns(&realm),
        _ => true,
    }
}

/// Creates the first workspace if there is none, and prints its invite unless that has been redeemed. Returns whether the
/// workspace is known to exist. A failure is only logged, and the relay keeps serving.
pub(super) async fn first_workspace(running: &Running, out: &mut dyn Write) -> bool {
    if !is_ours(running) {
        return false;
    }
    let banner = first_banner(running).await;
    match &banner {
        Err(error) => tracing::warn!(%error, "the genesis key could not be minted"),
        Ok(Some(banner)) if let Err(error) = write!(out, "{banner}").and_then(|()| out.flush()) => {
            // Writing to stdout has failed, and the log goes there too, so report this on stderr. The relay keeps
            // serving, because traffic must not depend on stdout.
            logging::complain(format_args!(
                "the invite could not be printed ({error}); drover workspace invite makes another"
            ));
        }
        Ok(_) => {}
    }
    banner.is_ok()
}

/// Creates the first workspace if there is none, and returns the text to print about it.
async fn first_banner(running: &Running) -> anyhow::Result<Option<String>> {
    let realm = first_realm(running).map_err(anyhow::Error::msg)?;
    if running.first().is_none() {
        match running.mint(&realm, true, &[]).await? {
            Mint::Minted(banner) => {
                let realm = Safe(&*realm.0);
                let fingerprint = Safe(&banner.fingerprint);
                tracing::info!(workspace = %realm, %fingerprint, redeemed = false, "minted the genesis key");
                return Ok(Some(banner.to_string()));
            }
            // Another node has created the workspace, and so has printed its invite.
            Mint::Existed if running.link().is_some() => return Ok(None),
            Mint::Existed => {}
        }
    }
    Ok(remind(running, &realm).await)
}

/// The link and fingerprint of a workspace whose invite is unredeemed, or a notice that the invite has expired.
/// The fingerprint is that of the *genesis key*, which is generated with the workspace and its first invite.
async fn remind(running: &Running, realm: &RealmId) -> Option<String> {
    let report = match running.report(realm).await {
        Ok(report) => report,
        Err(error) => {
            tracing::warn!(%error, "the first workspace could not be read");
            return None;
        }
    };
    let config = &running.config;
    let banner = report.unredeemed.map(|(token, fingerprint)| Banner {
        invite: Shown::Open {
            link: workspace::link(&link_hostname(config, realm), &token.0),
            code: None,
        },
        fingerprint: workspace::hex(&fingerprint.0),
        advice: gap::link_advice(config),
        suggested_name: None,
        opens_app: config.app().is_some(),
    });

    let fingerprint = banner
        .as_ref()
        .map(|banner| tracing::field::display(Safe(&banner.fingerprint)));
    let redeemed = banner.is_none();
    tracing::info!(workspace = %Safe(&*realm.0), fingerprint, redeemed, "genesis key already exists");

    let (token, _) = report.unredeemed?;
    let store = running.store.clone();
    let realm = realm.clone();
    let expired = tokio::task::spawn_blocking(move || {
        invite_has_expired(&*store, &realm, &token, WallTime::from_ms(workspace::now_ms()))
    });
    // If the store cannot be read, the invite is assumed to be still valid.
    if matches!(expired.await, Ok(Ok(true))) {
        return Some(
            "weald:   the first invite has expired; for a new one, run: drover workspace invite NAME\n"
                .to_owned(),
        );
    }

    // If invites are sealed to the operator's public key (the handoff key), they must not appear in the output.
    let banner = banner?;
    if config.handoff_key().is_some() {
        return None;
    }
    tracing::info!(
        "the invite's code was printed only once; if it is lost, run: drover workspace invite NAME"
    );
    Some(banner.to_string())
}
