//! `drover put` and `drover get`: the client library's transfers on the command line.
//!
//! A *device file* holds the relay's URL, the device's secret key and one group. With `--invite` it is created if
//! missing, and a workspace is founded with that bootstrap invite. `put` uploads the file as it is, without encrypting
//! it, and then adds its hash to the group's manifest, so that the relay keeps it. If the manifest is full or another
//! device controls it, `put` only warns. `get` downloads by hash and verifies the content.

use crate::base::output::Output;
use crate::cli::progress::Progress;
use crate::failure::Failure;
use crate::os::runtime::runtime;
use crate::protocols::weald::workspace::hex;
use drover_client::blob::Transfer;
use drover_client::{
    Client, Connection, Dialer, Endpoint, Error, Founding, Hello, Identity, InviteLink, RelayUrl, Tls,
    retention,
};
use drover_common::small_file;
use drover_wire::id::{GroupId, Hash, Signature};
use drover_wire::text_file;
use drover_wire::weald::access::LIST_MAX;
use drover_wire::weald::error::Code;
use drover_wire::weald::retention::{Control, Manifest};
use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The epoch of the group's retention records. It never advances, because the key that signs them is never replaced.
const RETENTION_EPOCH: u64 = 0;

/// Options that select the device and the relay.
#[derive(Debug, clap::Args)]
pub(crate) struct DeviceArgs {
    /// The file with the relay's URL, the device's key and the group
    #[arg(long, value_name = "FILE", default_value = "drover-device.json")]
    device: PathBuf,
    /// Found a workspace with this bootstrap invite, and create the device file
    #[arg(long, num_args = 1..=2, value_names = ["LINK", "CODE"], requires = "url")]
    invite: Vec<String>,
    /// The invite's code, if it does not follow the link
    #[arg(long, requires = "invite")]
    code: Option<String>,
    /// The relay, such as wss://relay.example; overrides the device file
    #[arg(long)]
    url: Option<RelayUrl>,
    /// Trust this certificate authority or self-signed certificate
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct DeviceFile {
    url: String,
    seed: String,
    group: String,
    /// A digest of the invite that this file was created for.
    invite: Option<String>,
    ca: Option<PathBuf>,
}

struct Device {
    endpoint: Endpoint,
    identity: Identity,
    group: GroupId,
}

/// Parses 64 hex digits.
pub(super) fn parse_hash(text: &str) -> Result<Hash, &'static str> {
    blake3::Hash::from_hex(text.trim())
        .map(|hash| Hash(hash.into()))
        .map_err(|_| "64 hex digits are expected")
}

fn read_ca(path: &Path) -> Result<Tls, Failure> {
    Tls::ca_pem(&small_file::read(path).map_err(|error| unusable(path, error))?)
        .map_err(|error| unusable(path, error))
}

impl DeviceArgs {
    fn invite_digest(&self) -> Option<String> {
        let link: InviteLink = self.invite.first()?.parse().ok()?;
        Some(hex(&Hash::of(&[link.token.as_ref()]).0))
    }

    fn load(&self, tls: Option<Tls>) -> anyhow::Result<Device> {
        let file: DeviceFile = serde_json::from_str(&text_file::decode(&small_file::read(&self.device)?))?;
        anyhow::ensure!(
            self.invite_digest()
                .is_none_or(|given| file.invite == Some(given)),
            "it belongs to another invite: name a new file with --device"
        );
        let tls = match (tls, &file.ca) {
            (None, Some(path)) => Some(read_ca(path)?),
            (tls, _) => tls,
        };
        let bytes = |text| parse_hash(text).map(|hash| hash.0).map_err(anyhow::Error::msg);
        Ok(Device {
            endpoint: Endpoint {
                url: self.url.clone().map_or_else(|| file.url.parse(), Ok)?,
                tls,
            },
            identity: Identity::from_seed(&bytes(&file.seed)?),
            group: GroupId(bytes(&file.group)?),
        })
    }

    fn create(&self, url: &RelayUrl) -> io::Result<()> {
        let random = || hex(&Identity::generate().seed());
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&self.device)?;
        serde_json::to_writer_pretty(
            &file,
            &DeviceFile {
                url: url.to_string(),
                seed: random(),
                group: random(),
                invite: self.invite_digest(),
                ca: self.ca.as_ref().map(std::path::absolute).transpose()?,
            },
        )?;
        file.sync_all()
    }

    /// Loads the device file and logs in. With `--invite` and `--url`, a missing device file is created first.
    async fn connect(&self, progress_label: &'static str) -> Result<(Device, Client, Transfer), Failure> {
        // The code may be the second value of `--invite` or the value of `--code`. Both forms yield `[link, code]`.
        let invite = [&self.invite[..], self.code.as_slice()].concat();
        if !matches!(invite.len(), 0 | 2) {
            return Err(Failure::usage(
                "an invite needs one link and one code: --invite LINK --code CODE",
            ));
        }
        let tls = self.ca.as_deref().map(read_ca).transpose()?;

        // The new device's key is saved before the invite is redeemed, because an invite works only once.
        let is_new = !self.invite.is_empty() && !self.device.exists();
        if is_new && let Some(url) = &self.url {
            self.create(url).map_err(|error| unusable(&self.device, error))?;
        }
        let hint = |error| {
            unusable(
                &self.device,
                format!("{error}; --url URL --invite LINK CODE creates a device file"),
            )
        };
        let device = self.load(tls).map_err(hint)?;

        let dialer = Dialer::new(device.endpoint.clone());
        let client = device.connect(&dialer, &invite).await.map_err(|error| {
            // The relay answers every bad invite with `SeatsExhausted`, to hide the reason. `Invalid` means that the
            // client library has rejected the arguments.
            let is_refused = error.code() == Some(Code::SeatsExhausted) || matches!(error, Error::Invalid(_));
            // If the invite was refused or no connection was made, no relay knows the new key, so its device file is
            // removed again.
            if is_new && (is_refused || dialer.transport().is_none()) {
                _ = fs::remove_file(&self.device);
            }
            match error {
                Error::Unavailable { .. } | Error::Closed { .. } => {
                    Failure::unavailable(dialer.explain(&error))
                }
                error => failure(error),
            }
        })?;

        let bar = Progress::new(progress_label);
        let transfer = Transfer::new(device.group)
            .tls(device.endpoint.tls.clone())
            .on_progress(move |done, total| bar.show(done, Some(total)));
        Ok((device, client, transfer))
    }
}

impl Device {
    /// Starts a client. If `invite` holds a link and a code, it first founds the workspace with them.
    async fn connect(&self, dialer: &Dialer, invite: &[String]) -> Result<Client, Error> {
        let mut refused = None;
        if let [link, code] = invite {
            let founding =
                Founding::new(self.endpoint.clone(), &link.parse()?, code, self.group).dialer(dialer.clone());
            // Founding requires a recovery key. Its secret half is not kept, so this workspace cannot be recovered.
            let recovery = Identity::generate().public();
            match Dialer::retry(async || founding.found(&self.identity, &recovery).await).await {
                // An earlier run of the same command may have used the invite, so the login below is still tried.
                Err(error) if error.code() == Some(Code::SeatsExhausted) => refused = Some(error),
                // The invite could still be reserved, but the workspace already has an access set, so only the login
                // remains.
                Err(Error::SetConflict { .. }) => {}
                other => drop(other?),
            }
        }

        // Try a single `Connection` before the `Client` is started. It reports errors on which a `Client` would keep
        // retrying.
        let first = Dialer::retry(async || {
            let mut first = Connection::open_with(dialer).await?;
            first
                .authenticate(&self.identity, &Hello::groups([self.group]))
                .await?;
            // A newly founded group still needs the record that lets this device sign its manifests. Repeating the
            // record is harmless.
            if !invite.is_empty() {
                retention::publish_control(&mut first, &self.control()).await?;
            }
            Ok(first)
        });
        // If the login is refused too, this device never redeemed the invite, and the invite's refusal is the cause.
        let first = first.await.map_err(|error| match refused {
            Some(refused_invite) if error.refusal().is_some() => refused_invite,
            _ => error,
        })?;
        first.close().await;

        Client::builder(self.endpoint.clone(), self.identity.clone())
            .groups([self.group])
            .start()
    }

    fn key(&self) -> SigningKey {
        SigningKey::from_bytes(&self.identity.seed())
    }

    /// Builds a signed retention control record. It names this device's key as the key that signs the group's
    /// manifests. A manifest is a list of the objects that the relay must keep.
    fn control(&self) -> Control {
        let verifier = self.identity.public();
        Control {
            group: self.group,
            epoch: RETENTION_EPOCH,
            verifier,
            prev: None,
            sig: Signature([0; 64]),
        }
        .signed(&self.key())
    }

    /// Adds `hash` to the group's manifest, the signed list of objects that the relay must keep. Returns `false` if the
    /// list is full, or if this device's key is not the one that may sign it.
    async fn claim(&self, client: &mut Client, hash: Hash) -> Result<bool, Error> {
        let mut refused = None;
        loop {
            let mut position = retention::position(client, self.group).await?;
            // An earlier upload may have listed the hash already, and it is to be listed only once.
            position.blobs.retain(|named| *named != hash);
            position.blobs.push(hash);
            // The group's retention control record names the key that may sign. `connect` publishes this device's.
            if position.control_digest != Some(self.control().digest()) || position.blobs.len() > LIST_MAX {
                return Ok(false);
            }

            let sequence = position.next_sequence;
            let prev = position.prev_manifest.map(|digest| digest.0.to_vec());
            let manifest = Manifest {
                group: self.group,
                epoch: RETENTION_EPOCH,
                sequence,
                prev,
                blobs: position.blobs,
                sig: Signature([0; 64]),
            };
            match retention::publish_manifest(client, &manifest.signed(&self.key())).await {
                // The relay answers `MalformedHeader` if a manifest does not follow the group's latest one. Another
                // upload may just have published one, so try again, unless the same sequence number was refused before.
                Err(error) if error.code() == Some(Code::MalformedHeader) && refused != Some(sequence) => {
                    refused = Some(sequence);
                }
                published => return published.map(|()| true),
            }
        }
    }
}

pub(super) fn put(args: &DeviceArgs, file: &Path, out: &mut Output<'_>) -> Result<(), Failure> {
    let meta = fs::metadata(file).map_err(|error| unusable(file, error))?;
    if !meta.is_file() || !(1..=drover_engine::weald::blob::OBJECT_BYTES_MAX).contains(&meta.len()) {
        return Err(unusable(file, "an object is a file of 1 byte to 2 GiB"));
    }
    runtime()?.block_on(async {
        let (device, mut client, transfer) = args.connect("uploading").await?;
        let hash = transfer.upload(&mut client, file).await.map_err(|error| explained(&transfer, error))?;
        drop(transfer);

        let claimed = Dialer::retry(async || device.claim(&mut client, hash).await).await;
        if !claimed.map_err(failure)? {
            crate::base::logging::complain("this device cannot add to the group's manifest; the object expires unless a manifest names it");
        }
        client.close().await;
        let _ = out.print(&format!("{}\n", hex(&hash.0)));
        Ok(())
    })
}

pub(super) fn get(
    args: &DeviceArgs,
    hash: Hash,
    file: Option<PathBuf>,
    out: &mut Output<'_>,
) -> Result<(), Failure> {
    let file = file.unwrap_or_else(|| hex(&hash.0).into());
    // The download goes into a hidden file that replaces `file` once verified, which a pipe or a device does not allow.
    if file == Path::new("-") || fs::metadata(&file).is_ok_and(|meta| !meta.is_file()) {
        return Err(unusable(&file, "not a regular file"));
    }
    let bytes = runtime()?.block_on(async {
        let (_, mut client, transfer) = args.connect("downloading").await?;
        let downloaded = transfer.download(&mut client, hash, &file).await;
        client.close().await;
        downloaded.map_err(|error| match error {
            // `writing` adds advice if the file system is read-only.
            Error::File(cause) => Failure::output(format!("{}: {cause}", file.display())).writing(&cause),
            error => explained(&transfer, error),
        })
    })?;
    // `Failure::found` is exit code 1: the command ran and found a problem.
    let bytes = bytes.ok_or_else(|| {
        Failure::found(
            "the group has no such object; check the hash, and use the device file of its workspace",
        )
    })?;
    let _ = out.print(&format!("wrote {} ({bytes} bytes)\n", file.display()));
    Ok(())
}

fn unusable(path: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::usage(format!("{}: {why}", path.display()))
}

fn explained(transfer: &Transfer, error: Error) -> Failure {
    match (&error, transfer.server_text()) {
        (Error::Http(_) | Error::Protocol(_), Some(text)) => Failure::unavailable(error.explain(Some(text))),
        _ => failure(error),
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Invalid(_) => Failure::usage(error.to_string()),
        Error::File(_) => Failure::output(error.to_string()),
        Error::Refused(refusal) if refusal.code == Code::SeatsExhausted => Failure::usage(format!(
            "refused: {refusal}: the code is wrong, or the invite is used, expired or from another relay, or the workspace has no place for another device"
        )),
        _ => Failure::unavailable(error.to_string()),
    }
}
