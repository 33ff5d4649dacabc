//! `drover demo trueseal`: a push to an absent device, a crash, and the delivery.

use super::{Findings, Listeners, Relay, SENTINEL, Sealer, search};
use crate::base::output::Output;
use anyhow::{Context as _, ensure};
use drover_client::internal::launch::free_address;
use drover_client::trueseal::{Keypair, PushSession, ReceiveSession, RelayAddress, envelope};
use std::io::Write;

pub(super) async fn show(out: &mut Output<'_>) -> anyhow::Result<()> {
    let receive = free_address()?;
    let push = free_address()?;
    let settings = [
        ("TRUESEAL_RELAY_KEYPAIR_PATH", "trueseal.key"),
        ("TRUESEAL_RELAY_LISTEN_RECEIVE", &receive),
        ("TRUESEAL_RELAY_LISTEN_PUSH", &push),
        ("TRUESEAL_RELAY_LISTEN_HEALTH", "127.0.0.1:0"),
        ("TRUESEAL_RELAY_MIN_FREE_BYTES", "0"),
    ];
    let mut relay = Relay::start(Listeners::Plain, &settings)?;
    let key: Keypair = std::fs::read_to_string(relay.data.path().join("trueseal.key"))?.parse()?;
    let push_port = push.parse::<std::net::SocketAddr>()?.port();
    let address: RelayAddress = format!("trueseal://{}@{receive}?push={push_port}", key.public()).parse()?;
    writeln!(
        out,
        "1. A relay created its key. Devices need only its address:\n     {address}\n"
    )?;

    // Real devices seal to the recipient's public key; here they share a symmetric key.
    let sealer = Sealer::new()?;
    let phone = Keypair::generate();
    let sealed = sealer.seal(SENTINEL)?;
    let mut laptop = PushSession::connect(&address).await?;
    ensure!(
        laptop
            .push(phone.public(), &envelope::encode(phone.public(), &sealed))
            .await?
            .is_ok(),
        "the push was refused"
    );
    writeln!(
        out,
        "2. The phone is offline. The laptop pushed a sealed message to it, anonymously, and got an Ack.\n"
    )?;

    relay.kill_and_restart()?;
    let Findings { files, hits, .. } = search(relay.data.path(), SENTINEL.as_bytes())?;
    writeln!(
        out,
        "3. The relay was killed (SIGKILL) and restarted. Its {files} files contain the text {hits} times.\n"
    )?;

    let mut session = ReceiveSession::connect(&address, &phone).await?;
    let blob = session.next().await?;
    writeln!(
        out,
        "4. The phone connected, proved its key and received blob {}.",
        blob.id.0
    )?;
    let payload = envelope::payload(&blob.envelope).context("the envelope has no payload")?;
    writeln!(out, "     phone opened: {:?}\n", sealer.open(payload)?)?;

    session.ack(blob.id).await?;
    Ok(writeln!(
        out,
        "5. The phone acknowledged the blob, which deletes it from its inbox."
    )?)
}
