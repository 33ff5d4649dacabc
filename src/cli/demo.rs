//! `drover demo`: a relay in a temporary folder, and a small team of devices that talk through it. Each step prints what
//! happened; the last one prints what the relay could see. The relay runs as a separate `drover serve` process, so that
//! the demo can kill it.
//!
//! The devices create a workspace, send a message, remove a device, reconnect after the relay is killed, invite a device
//! and replace a lost one. Arguments select other demos instead, each in a submodule: Skald, TrueSeal, federation, a call
//! in the browser, or a relay that is already running.

mod browser;
mod federation;
mod relay;
mod running;
mod skald;
mod trueseal;

use crate::base::output::Output;
use crate::failure::Failure;
use anyhow::{Context, bail};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use drover_client::wire::error::Code;
use drover_client::wire::id::GroupId;
use drover_client::{
    Client, Connection, Cursor, Dialer, Endpoint, Event, Founding, Hello, Identity, InviteLink, RelayUrl,
    Reservation, SealedEnvelope, Subscription, Workspace, invites, joining,
};
use relay::{Listeners, Relay};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout of a whole demo, long enough for a slow machine. The browser demo has none.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The first message's plaintext. The demo searches the relay's files for it.
const SENTINEL: &str = "the launch code is swordfish";

/// Options of `drover demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Show another protocol instead of Weald
    #[arg(value_enum, conflicts_with_all = ["quic", "browser"])]
    protocol: Option<Protocol>,

    /// Connect the devices over QUIC
    #[arg(long)]
    quic: bool,

    /// Serve a page that joins a call over WebTransport and WebSocket and plots the jitter of both
    #[arg(long, conflicts_with = "quic")]
    browser: bool,

    /// Use this running relay: found a workspace there, invite a second device and send it a message
    #[arg(long, value_name = "URL", requires = "bootstrap_from_log", conflicts_with_all = ["protocol", "quic", "browser"])]
    relay: Option<RelayUrl>,

    /// Take the invite from what that relay or `drover workspace new` printed; the demo uses it up
    #[arg(long, value_name = "FILE", requires = "relay")]
    bootstrap_from_log: Option<PathBuf>,

    /// Trust this certificate authority, or this self-signed certificate
    #[arg(long, value_name = "FILE", requires = "relay")]
    ca: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Protocol {
    Skald,
    Trueseal,
    Federation,
}

/// Runs the demo and prints its steps to `out`.
///
/// # Errors
/// Exit code 64 if the relay given with `--relay` refuses the invite as used, expired or unknown; 69 if a step fails or
/// the demo times out. A failure after `out` was closed is ignored.
pub(crate) fn demo(args: &DemoArgs, out: &mut Output<'_>) -> Result<(), Failure> {
    // The worker thread keeps the clients' tasks running while the demo blocks, as it does to restart the relay.
    let runtime = crate::os::runtime::runtime()?;
    let shown = runtime.block_on(async {
        if let Some((url, log)) = args.relay.as_ref().zip(args.bootstrap_from_log.as_ref()) {
            return tokio::time::timeout(TIMEOUT, running::show(url, args.ca.as_deref(), log, out)).await;
        }
        match args.protocol {
            Some(Protocol::Skald) => tokio::time::timeout(TIMEOUT, skald::show(out)).await,
            Some(Protocol::Trueseal) => tokio::time::timeout(TIMEOUT, trueseal::show(out)).await,
            Some(Protocol::Federation) => tokio::time::timeout(TIMEOUT, federation::show(out)).await,
            None if args.browser => Ok(browser::show(out).await),
            None => tokio::time::timeout(TIMEOUT, show(args.quic, out)).await,
        }
    });
    // The demo is over or has timed out, so nothing that is still running is worth waiting for.
    runtime.shutdown_background();

    match shown {
        Ok(Ok(())) => Ok(()),
        // Only `running::show` returns a `Failure`, for a refused invite.
        Ok(Err(error)) if error.is::<Failure>() => Err(Failure::usage(error.to_string())),
        Ok(Err(_)) if out.is_closed() => Ok(()),
        // `writing` adds advice if the cause is a read-only file system.
        Ok(Err(error)) => Err(Failure::unavailable(format!("demo: {error:#}")).writing(&*error)),
        Err(_) => Err(Failure::unavailable("demo: it took longer than a minute")),
    }
}

async fn show(quic: bool, out: &mut Output<'_>) -> anyhow::Result<()> {
    let listeners = if quic {
        Listeners::TlsAndQuic
    } else {
        Listeners::Plain
    };
    let mut relay = Relay::start(listeners, &[])?;
    writeln!(
        out,
        "1. A relay serves on {}. Its first start printed an invite, the code only this once:\n",
        relay.endpoint.url
    )?;
    writeln!(out, "     {}\n     {}\n", relay.link, relay.code)?;

    let [laptop, phone, tablet, recovery] = std::array::from_fn(|_| Identity::generate());
    // A group id is any 32 bytes. The identity serves only as a source of random ones.
    let team = GroupId(Identity::generate().public().0);
    let link: InviteLink = relay.link.parse()?;
    let founding = Founding::new(relay.endpoint.clone(), &link, &relay.code, team);
    let mut workspace = founding
        .found(&laptop, &recovery.public())
        .await
        .context("founding")?;
    let mut laptop_client = relay.client(&laptop, team)?;
    publish(&mut workspace, &mut laptop_client, &laptop, |set| {
        set.add(&phone.public()).add(&tablet.public());
    })
    .await?;
    writeln!(
        out,
        "2. The laptop founded a workspace with it and admitted phone and tablet: access set version 1.\n"
    )?;

    // A real team agrees on this key with MLS; here the devices simply share one.
    let sealer = Sealer::new()?;
    let phone_client = relay.client(&phone, team)?;
    let mut on_phone = phone_client.subscribe(team, Cursor::Stored).await?;
    let tablet_client = relay.client(&tablet, team)?;
    let mut on_tablet = tablet_client.subscribe(team, Cursor::Stored).await?;
    let stored = sealer.send(&laptop_client, team, SENTINEL).await?;
    writeln!(
        out,
        "3. The laptop sent a sealed message; the relay stored it durably as number {stored}."
    )?;
    writeln!(
        out,
        "     phone opened:  {:?}",
        sealer.receive(&mut on_phone).await?
    )?;
    writeln!(
        out,
        "     tablet opened: {:?}\n",
        sealer.receive(&mut on_tablet).await?
    )?;

    publish(&mut workspace, &mut laptop_client, &laptop, |set| {
        set.remove(&tablet.public());
    })
    .await?;
    refused(&relay, &tablet, team).await?;
    writeln!(
        out,
        "4. The laptop published a set without the tablet: its socket was closed at once, and it is refused"
    )?;
    writeln!(out, "   when it comes back.\n")?;
    drop((tablet_client, on_tablet));

    sealer
        .send(&laptop_client, team, "sent just before the power went")
        .await?;
    relay.kill_and_restart()?;
    let stored = sealer
        .send(&laptop_client, team, "and after it came back")
        .await?;
    // Make the phone send something. Over QUIC an idle client would notice the restart only at its next keep-alive.
    phone_client.reconcile(team).await?;
    writeln!(
        out,
        "5. The relay was killed (SIGKILL) and started again. The devices came back by themselves; the next"
    )?;
    writeln!(
        out,
        "   message is number {stored}, and nothing that was acknowledged is missing:"
    )?;
    writeln!(
        out,
        "     phone opened:  {:?}",
        sealer.receive(&mut on_phone).await?
    )?;
    writeln!(
        out,
        "     phone opened:  {:?}\n",
        sealer.receive(&mut on_phone).await?
    )?;

    let guest = Identity::generate();
    let seen = invite(&relay.endpoint, &mut laptop_client, &laptop, &guest, team).await?;
    writeln!(
        out,
        "6. The laptop issued an invite; a new device redeemed link and code, got the sealed bundle of the"
    )?;
    writeln!(
        out,
        "   group ({seen} bytes) and committed its scope. It is admitted until its entry is in the set.\n"
    )?;

    // A recovery key works once, so the rotation names the next one. The replacement is on probation: it may add
    // members, but remove only the entries that are listed here.
    let replacement = Identity::generate();
    let next_recovery = Identity::generate();
    let removable_entries = [];
    let set = workspace.recovery_rotation(
        &recovery,
        &replacement.public(),
        &next_recovery.public(),
        removable_entries,
    )?;
    let mut recovery_connection =
        Connection::connect(&relay.endpoint, &recovery, &Hello::groups([team])).await?;
    workspace
        .publish(&mut recovery_connection, set)
        .await
        .context("recovery")?;
    let replacement_client = relay.client(&replacement, team)?;
    let mut on_replacement = replacement_client.subscribe(team, Cursor::Stored).await?;
    let first = sealer.receive(&mut on_replacement).await?;
    writeln!(
        out,
        "7. The laptop was lost. The recovery phrase's key brought in a replacement, once, additively and on"
    )?;
    writeln!(out, "   probation. The replacement reads the whole history:")?;
    writeln!(out, "     replacement opened: {first:?}\n")?;

    let Findings { files, bytes, hits } = search(relay.data.path(), SENTINEL.as_bytes())?;
    writeln!(
        out,
        "8. What the relay could see: one group as 32 opaque bytes, the sizes and times of its envelopes, five"
    )?;
    writeln!(
        out,
        "   devices' public keys, two recovery keys, one invite's token. What it could not: a search of its"
    )?;
    writeln!(
        out,
        "   whole store ({files} files, {bytes} bytes) for the text of message 1 finds it {hits} times."
    )?;
    anyhow::ensure!(hits == 0, "the store holds plaintext");
    for client in [laptop_client, phone_client, replacement_client] {
        client.close().await;
    }
    Ok(())
}

/// Publishes the next access set with these changes.
async fn publish(
    workspace: &mut Workspace,
    client: &mut Client,
    signer: &Identity,
    change: impl FnOnce(&mut drover_client::SetDraft),
) -> anyhow::Result<()> {
    let mut draft = workspace.draft();
    change(&mut draft);
    let set = draft.sign(signer)?;
    Dialer::retry(async || workspace.publish(client, set.clone()).await)
        .await
        .context("publishing an access set")?;
    Ok(())
}

/// Checks that the relay refuses a revoked device.
async fn refused(relay: &Relay, device: &Identity, group: GroupId) -> anyhow::Result<()> {
    match Connection::connect(&relay.endpoint, device, &Hello::groups([group])).await {
        Err(error) if error.code() == Some(Code::WriterNotInAccessSet) => Ok(()),
        Err(error) => Err(error).context("another refusal than expected"),
        Ok(_) => bail!("a revoked device got in"),
    }
}

/// Issues an invite and redeems it as another device. Returns the size of the bundle that the device received.
async fn invite(
    relay: &Endpoint,
    issuer_client: &mut Client,
    issuer: &Identity,
    guest: &Identity,
    group: GroupId,
) -> anyhow::Result<usize> {
    // The demo runs no MLS, so `epoch`, `ct` and `update_pub` are arbitrary placeholders.
    let bundle = joining::SealedBundle {
        group,
        epoch: 1,
        ct: vec![7; 96].into(),
    };
    let draft = invites::InviteDraft {
        // An invite names its workspace by the root group, which is the demo's only group.
        root: group,
        seats: 1,
        life_ms: 3_600_000,
        capabilities: vec!["chat.read".into(), "chat.write".into()],
        update_pub: [7; 32],
        bundles: vec![bundle],
    };
    let issued = Dialer::retry(async || invites::create_invite(issuer_client, issuer, &draft).await)
        .await
        .context("creating an invite")?;

    let mut nonce = drover_wire::id::Nonce(Default::default());
    getrandom::fill(&mut nonce.0)?;
    let bundles = Dialer::retry(async || {
        let mut anonymous = Connection::open(relay).await?;
        let seat = Reservation::reserve_as(&mut anonymous, issued.token, &issued.code, guest, nonce).await?;
        Ok((seat.bundles(&mut anonymous, group).await?, seat, anonymous))
    });
    let (bundles, seat, anonymous) = bundles.await.context("reserving")?;
    anonymous.close().await;

    let committed = Dialer::retry(async || {
        seat.commit(&mut Connection::open(relay).await?, group).await?;
        // The login only proves that the guest is now admitted.
        Connection::connect(relay, guest, &Hello::groups([group])).await
    });
    committed.await.context("committing")?.close().await;
    Ok(bundles.first().map_or(0, |b| b.ct.len()))
}

/// Encrypts and decrypts messages with one shared key.
struct Sealer(LessSafeKey);

impl Sealer {
    fn new() -> anyhow::Result<Self> {
        let mut key = [0; 32];
        getrandom::fill(&mut key)?;
        let key = UnboundKey::new(&AES_256_GCM, &key).map_err(|_| anyhow::anyhow!("no such key"))?;
        Ok(Self(LessSafeKey::new(key)))
    }

    fn seal(&self, text: &str) -> anyhow::Result<Vec<u8>> {
        let mut nonce = [0; 12];
        getrandom::fill(&mut nonce)?;
        let mut sealed = text.as_bytes().to_vec();
        self.0
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
            .map_err(|_| anyhow::anyhow!("sealing failed"))?;
        Ok([nonce.as_slice(), &sealed].concat())
    }

    fn open(&self, ct: &[u8]) -> anyhow::Result<String> {
        let (nonce, sealed) = ct.split_at_checked(12).context("a short ciphertext")?;
        let mut sealed = sealed.to_vec();
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| anyhow::anyhow!("no nonce"))?;
        let text = self.0.open_in_place(nonce, Aad::empty(), &mut sealed);
        let text = text.map_err(|_| anyhow::anyhow!("a message that does not open"))?;
        Ok(String::from_utf8_lossy(text).into_owned())
    }

    async fn send(&self, client: &Client, group: GroupId, text: &str) -> anyhow::Result<u64> {
        let ct = self.seal(text)?;
        Ok(client.send(SealedEnvelope::new(group, 1, ct)?).await?.seq)
    }

    /// Receives and decrypts the next envelope.
    async fn receive(&self, events: &mut Subscription) -> anyhow::Result<String> {
        loop {
            if let Event::Envelope(envelope) = events.next().await? {
                return self.open(envelope.ct());
            }
        }
    }
}

/// What a [`search`] has read, and how often it has found its text.
#[derive(Default)]
struct Findings {
    files: usize,
    bytes: usize,
    hits: usize,
}

/// Searches every file below `folder` for `needle`.
fn search(folder: &Path, needle: &[u8]) -> anyhow::Result<Findings> {
    let mut found = Findings::default();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            let below = search(&path, needle)?;
            found.files += below.files;
            found.bytes += below.bytes;
            found.hits += below.hits;
        } else {
            let content = std::fs::read(&path)?;
            found.files += 1;
            found.bytes += content.len();
            found.hits += content
                .windows(needle.len())
                .filter(|window| *window == needle)
                .count();
        }
    }
    Ok(found)
}
