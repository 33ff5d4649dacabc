//! `drover demo --relay`: two devices on a relay that is already running (docs/start/quickstart.md).
//!
//! It takes the last bootstrap invite from a log file and uses it up. One device founds the workspace, invites the other
//! and sends it an encrypted message. The workspace stays on the relay.

use super::{Sealer, invite, publish};
use crate::base::output::Output;
use crate::cli::invite_log;
use crate::failure::Failure;
use anyhow::{Context, anyhow};
use drover_client::wire::id::GroupId;
use drover_client::wire::weald::error::Code;
use drover_client::{Client, Cursor, Dialer, Endpoint, Founding, Identity, RelayUrl, Tls};
use drover_common::small_file;
use std::io::Write;
use std::path::Path;

pub(super) async fn show(
    url: &RelayUrl,
    ca: Option<&Path>,
    log: &Path,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    let read = |path: &Path| small_file::read(path).with_context(|| path.display().to_string());
    let tls = match ca {
        Some(path) => Some(Tls::ca_pem(&read(path)?)?),
        None => None,
    };
    let relay = Endpoint {
        url: url.clone(),
        tls,
    };
    let (link, code) = invite_log::read(log)
        .with_context(|| log.display().to_string())?
        .pop()
        .context("the log holds no invite; `drover workspace new NAME` prints one")?;
    let [laptop, phone, recovery, group] = [(); 4].map(|()| Identity::generate());
    // A group has no key pair. The identity serves only as a source of 32 random bytes.
    let group = GroupId(group.public().0);

    let dialer = Dialer::new(relay.clone());
    let founding = Founding::new(relay.clone(), &link, &code, group).dialer(dialer.clone());
    let founded = Dialer::retry(async || founding.found(&laptop, &recovery.public()).await).await;
    let mut workspace = founded.map_err(|error| match error.code() {
        // The relay answers every bad invite with this code, to hide the reason.
        Some(Code::SeatsExhausted) => anyhow!(Failure::usage(format!(
            "{error}: the invite is used, expired or from another relay; `drover workspace new NAME` prints a new one"
        ))),
        _ => anyhow!(dialer.explain(&error)),
    })?;
    writeln!(out, "The laptop founded the workspace.")?;

    let mut sender = Client::builder(relay.clone(), laptop.clone())
        .groups([group])
        .start()?;
    sender.online().await?;
    invite(&relay, &mut sender, &laptop, &phone, group).await?;
    publish(&mut workspace, &mut sender, &laptop, |set| {
        _ = set.add(&phone.public())
    })
    .await?;
    let version = workspace.head().version;
    writeln!(
        out,
        "The phone joined with an invite from the laptop and is in access set version {version}."
    )?;

    let sealer = Sealer::new()?;
    let receiver = Client::builder(relay, phone).groups([group]).start()?;
    let mut events = receiver.subscribe(group, Cursor::Stored).await?;
    sealer.send(&sender, group, "hello").await?;
    writeln!(
        out,
        "The phone received and decrypted {:?}.",
        sealer.receive(&mut events).await?
    )?;
    sender.close().await;
    receiver.close().await;
    Ok(())
}
