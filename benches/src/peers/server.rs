//! Runs a server that the relay is compared with, such as Redis, NATS or coturn, on a free loopback port and in a
//! temporary directory.

use crate::error::{Doing, Error};
use crate::options::Options;
use crate::process::Process;
use crate::{children, cores, ports};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MS: u64 = 20;
/// The word in a server's arguments and files that [`Server::start`] replaces with its port.
pub(super) const PORT: &str = "{port}";

/// A new self-signed certificate for `localhost`. Its key is on P-256, like the relay's own, since the curve decides
/// what a handshake costs.
pub(crate) fn self_signed() -> Result<rcgen::CertifiedKey<rcgen::KeyPair>, rcgen::Error> {
    let signing_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let cert = rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&signing_key)?;
    Ok(rcgen::CertifiedKey { cert, signing_key })
}

/// Returns the files `cert.pem` and `key.pem` of a new self-signed certificate, for [`Server::start`].
pub(super) fn certificate_files() -> Result<Vec<(&'static str, String)>, Error> {
    let identity = self_signed()
        .map_err(|error| Error::Unexpected(format!("no certificate for the other server: {error}")))?;
    Ok(vec![
        ("cert.pem", identity.cert.pem()),
        ("key.pem", identity.signing_key.serialize_pem()),
    ])
}

/// A running server. Dropping it kills it.
pub(crate) struct Server {
    child: Child,
    pub(crate) address: SocketAddr,
    pub(crate) version: String,
    _dir: TempDir,
}

impl Server {
    /// Starts `program` with `arguments`, and waits until it accepts TCP connections on its [`PORT`]. Returns `None`
    /// if it is not installed, or exits instead. `files` are the names and contents of files that are first written to
    /// the program's working directory.
    pub(crate) fn start(
        args: &Options,
        program: &str,
        arguments: &[&str],
        files: &[(&str, String)],
    ) -> Result<Option<Self>, Error> {
        let Ok(output) = Command::new(program).arg("--version").output() else {
            return Ok(None);
        };
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text
            .split([' ', '=', '\n'])
            .map(|word| word.trim_start_matches('v'))
            .find(|word| word.contains('.') && word.starts_with(char::is_numeric));

        let address: SocketAddr = ports::free_address()?.parse().expect("a socket address");
        let with_port = |text: &str| text.replace(PORT, &address.port().to_string());
        let dir = tempfile::tempdir_in(args.dir.clone().unwrap_or_else(std::env::temp_dir))
            .doing("make a temporary directory")?;
        for (name, content) in files {
            std::fs::write(dir.path().join(name), with_port(content))
                .doing("write the other server's files")?;
        }

        let mut command = Command::new(program);
        command
            .args(arguments.iter().map(|argument| with_port(argument)))
            .current_dir(&dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = cores::start_server(args, || command.spawn().doing("start the other server"))?;
        children::remember(child.id(), Some(dir.path()));
        let mut server = Self {
            child,
            address,
            version: version.unwrap_or("(unknown version)").to_owned(),
            _dir: dir,
        };

        let has_exited = |server: &mut Self| !matches!(server.child.try_wait(), Ok(None));
        let listens_or_has_exited = || TcpStream::connect(address).is_ok() || has_exited(&mut server);
        if !crate::wait::until(START_TIMEOUT, POLL_INTERVAL_MS, listens_or_has_exited) {
            return Err(Error::Unexpected(format!("{program} does not listen")));
        }
        if has_exited(&mut server) {
            tell!("{program} exited at its start");
            return Ok(None);
        }
        Ok(Some(server))
    }

    /// The process whose CPU time is measured.
    pub(crate) fn process(&self) -> Result<Process, Error> {
        Process::new(self.child.id())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        children::forget(self.child.id());
    }
}
