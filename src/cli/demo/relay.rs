//! The demo's relay: a `drover serve` process in a temporary folder, without this machine's settings.

use anyhow::{Context, anyhow};
use drover_client::internal::launch::{self, Banner, Process, free_address};
use drover_client::wire::id::GroupId;
use drover_client::{Client, Endpoint, Identity, Tls, Transport};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;

/// What the demo's relay listens with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listeners {
    Plain,
    TlsAndQuic,
}

/// The running process. Dropping it kills it and removes its folder.
pub(super) struct Relay {
    command: Command,
    process: Process,
    pub(super) data: TempDir,
    pub(super) listen: String,
    pub(super) endpoint: Endpoint,
    /// The relay's certificate in DER; empty without QUIC.
    pub(super) certificate: Vec<u8>,
    /// The link of the first invite.
    pub(super) link: String,
    pub(super) code: String,
}

impl Relay {
    /// Starts a relay with these additional settings.
    pub(super) fn start(listeners: Listeners, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        let data = tempfile::tempdir()?;
        let listen = free_address()?;
        let mut command = Command::new(std::env::current_exe()?);
        // `place` sets the variables for the data folder and the two listeners. The demo never uses the second one.
        let observability_listen = "127.0.0.1:0";
        launch::place(command.env_clear(), data.path(), &listen, observability_listen)
            .arg("serve")
            .envs(settings.iter().copied())
            .current_dir(&data);
        let (scheme, certificate) = match listeners {
            Listeners::Plain => ("ws", None),
            Listeners::TlsAndQuic => ("quic", Some(enable_quic(&mut command, data.path())?)),
        };

        let endpoint = Endpoint {
            url: format!("{scheme}://{listen}").parse()?,
            tls: certificate
                .as_ref()
                .map(|own| Tls::ca_pem(own.pem().as_bytes()))
                .transpose()?,
        };

        let (process, printed) = serve(&mut command)?;
        let Banner { link, code } = Banner::find(&printed).context("the relay printed no invite link")?;
        Ok(Self {
            link,
            code,
            certificate: certificate.map_or_else(Vec::new, |own| own.der().to_vec()),
            command,
            process,
            data,
            listen,
            endpoint,
        })
    }

    /// A client that does not fall back to another transport.
    pub(super) fn client(&self, identity: &Identity, group: GroupId) -> anyhow::Result<Client> {
        let transport = if self.endpoint.url.is_quic() {
            Transport::Quic
        } else {
            Transport::WebSocket
        };
        Ok(Client::builder(self.endpoint.clone(), identity.clone())
            .groups([group])
            .transport(transport)
            .start()?)
    }

    pub(super) fn kill_and_restart(&mut self) -> anyhow::Result<()> {
        self.process.end();
        (self.process, _) = serve(&mut self.command)?;
        Ok(())
    }
}

/// Gives the relay a self-signed certificate and turns QUIC on. Browsers pin such a certificate only if it has a P-256
/// key and is valid for less than two weeks.
fn enable_quic(command: &mut Command, folder: &Path) -> anyhow::Result<rcgen::Certificate> {
    const DAY: Duration = Duration::from_secs(86_400);
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()?;
    let mut params = rcgen::CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned))?;
    params.not_before = now - DAY;
    params.not_after = now + 12 * DAY;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.self_signed(&key)?;

    for (setting, file, pem) in [
        ("DROVER_TLS_CERT_FILE", "cert.pem", certificate.pem()),
        ("DROVER_TLS_KEY_FILE", "key.pem", key.serialize_pem()),
    ] {
        std::fs::write(folder.join(file), pem)?;
        command.env(setting, folder.join(file));
    }
    command.envs([("WEALD_RELAY_TLS", "file"), ("DROVER_QUIC", "on")]);
    Ok(certificate)
}

/// Waits until the relay listens, and returns what it has printed.
fn serve(command: &mut Command) -> anyhow::Result<(Process, Vec<String>)> {
    let mut process = Process::start(command)?;
    let printed = process
        .await_output(launch::is_listening, Duration::MAX, drop)
        .map_err(|printed| anyhow!("the relay ended before it was listening: {}", printed.join(" / ")))?;
    Ok((process, printed))
}
