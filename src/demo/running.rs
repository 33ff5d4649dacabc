//! `drover demo --relay`: two devices on a relay that is already running (docs/quickstart.md).

use super::{Sealer, invite, publish};
use crate::output::Output;
use anyhow::Context;
use drover_client::wire::id::GroupId;
use drover_client::{Client, Cursor, Endpoint, Founding, Identity, RelayUrl, Tls, joining::pasted};
use std::io::Write;
use std::path::Path;

pub(super) async fn show(
    url: &RelayUrl,
    ca: Option<&Path>,
    log: &Path,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    let read = |path: &Path| std::fs::read(path).with_context(|| path.display().to_string());
    let tls = ca
        .map(read)
        .transpose()?
        .map(|pem| Tls::ca_pem(&pem))
        .transpose()?;
    let relay = Endpoint {
        url: url.clone(),
        tls,
    };
    let (link, code) = pasted::in_log(&read(log)?)
        .pop()
        .context("the log holds no invite; `drover workspace new NAME` prints one")?;
    let [laptop, phone, recovery, group] = [(); 4].map(|()| Identity::generate());
    let group = GroupId(group.public().0);

    drover_client::Dialer::new(relay.clone())
        .probe()
        .await
        .map_err(anyhow::Error::msg)?;
    let founding = Founding::new(relay.clone(), &link, &code, group);
    let founded = founding.found(&laptop, &recovery.public()).await;
    let mut workspace = founded.context("founding the workspace (an invite works only once)")?;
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
