//! A relay process with TrueSeal on. Whenever one ends, its log and metrics are searched for the address, keys and
//! payloads of every device in the suite.

use crate::trueseal::device::{ACK, Device, PREFIX, SOURCE, Session, Socket, push};
use crate::trueseal::noise::{self, Key};
use base64::prelude::{BASE64_STANDARD, Engine};
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Relay, program};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;

pub(crate) use drover_test_support::wait::{TIMEOUT, until};

pub(crate) const SECRET: Key = [0x5a; 32];

/// The first eight characters of each spelling of each private value.
static PRIVATE: Mutex<BTreeSet<Vec<u8>>> = Mutex::new(BTreeSet::new());

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Values under eight bytes could appear by chance and are not searched for.
pub(crate) fn never_logged(value: &[u8]) {
    if let Some(head) = value.get(..8) {
        let spellings = [
            head.to_vec(),
            hex(head).into(),
            BASE64_STANDARD.encode(head).into(),
            format!("{head:?}").into(),
        ];
        PRIVATE
            .lock()
            .unwrap()
            .extend(spellings.map(|spelling| spelling[..8].to_vec()));
    }
}

/// The first private value in the text.
pub(crate) fn leak(text: &str) -> Option<String> {
    let private = PRIVATE.lock().unwrap();
    // Not in the middle of a digest or a number, where one would turn up by chance.
    let starts = text
        .as_bytes()
        .windows(9)
        .filter(|window| !window[0].is_ascii_hexdigit());
    let found = starts
        .map(|window| &window[1..])
        .find(|window| private.contains(*window));
    found.map(|window| String::from_utf8_lossy(window).into_owned())
}

/// Distinct payloads of at least this size.
pub(crate) fn numbered(count: usize, bytes: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("Sealed#:{number}{}", "x".repeat(bytes)))
        .collect()
}

/// The address of a listener, as the log gives it.
pub(crate) fn listener(log: &str, name: &str) -> SocketAddr {
    let (_, rest) = log.split_once(&format!("listen_{name}\":\"")).expect(log);
    rest.split('"').next().unwrap().parse().unwrap()
}

pub(crate) struct Fixture {
    pub(crate) process: Relay,
    pub(crate) key: Key,
    dev_mode: bool,
}

impl Fixture {
    /// Settings are `NAME=value` words without the `TRUESEAL_RELAY_` prefix.
    pub(crate) fn start(settings: &str) -> Self {
        let all = format!(
            "LISTEN_PUSH=127.0.0.1:0 LISTEN_RECEIVE=127.0.0.1:0 LISTEN_HEALTH=127.0.0.1:0 MIN_FREE_BYTES=0 KEYPAIR_HEX={} {settings}",
            hex(&SECRET)
        );
        let words: Vec<_> = all
            .split_whitespace()
            .map(|word| format!("TRUESEAL_RELAY_{word}"))
            .collect();
        let mut env = vec![
            ("TRUESEAL_RELAY_KEYPAIR_PATH", "key"),
            ("DROVER_SHARDS", "2"),
            ("WEALD_RELAY_LOG_LEVEL", "debug"),
        ];
        env.extend(words.iter().filter_map(|word| word.split_once('=')));
        Self {
            process: Relay::start(&env),
            key: noise::public(&SECRET),
            dev_mode: settings.contains("DEV="),
        }
    }

    /// For tests of the store's files, which need the embedded store even when the suite runs on a database.
    pub(crate) fn embedded(settings: &str) -> Self {
        let mut relay = Self::start(settings);
        if relay.process.database.is_some() {
            let url = format!("file://{}/store", relay.process.data.path().display());
            relay.process.set("WEALD_RELAY_DATABASE_URL", &url);
            relay.restart();
        }
        relay
    }

    /// The address of the `push`, `receive` or `health` listener.
    pub(crate) fn port(&self, name: &str) -> SocketAddr {
        listener(&self.process.log(), name)
    }

    pub(crate) fn connect(&self, name: &str) -> Socket {
        Socket::connect(self.port(name))
    }

    /// A receive session with a device, a push session without.
    pub(crate) fn session(&self, device: Option<Device>, prefix: &[u8]) -> Option<Session> {
        self.connect(device.map_or("push", |_| "receive"))
            .handshake(&self.key, device, prefix, prefix)
    }

    pub(crate) fn pusher(&self) -> Session {
        self.session(None, PREFIX).unwrap()
    }

    pub(crate) fn receiver(&self, device: Device) -> Session {
        self.session(Some(device), PREFIX).unwrap()
    }

    #[track_caller]
    pub(crate) fn store(&self, device: Device, payloads: &[impl AsRef<[u8]>]) {
        let mut session = self.pusher();
        for window in payloads.chunks(1000) {
            let pushes: Vec<_> = window.iter().map(|payload| push(device, payload)).collect();
            assert_eq!(session.pipeline(&pushes), vec![ACK; pushes.len()]);
        }
    }

    /// Everything in an inbox: what is delivered before a marker, which is then deleted.
    pub(crate) fn inbox(&self, device: Device) -> Vec<String> {
        let marker = format!("End@{}", fastrand::u32(..));
        self.store(device, &[&marker]);
        let (mut session, mut found) = (self.receiver(device), Vec::new());
        loop {
            let (id, envelope) = session.blob();
            if envelope == marker {
                session.ack(id);
                session.beat();
                return found;
            }
            found.push(envelope);
        }
    }

    /// SIGKILL, unless it has ended, then a new process on the same store.
    pub(crate) fn restart(&mut self) {
        self.audit();
        self.process.kill_and_restart();
    }

    /// SIGTERM; waits for a clean exit.
    pub(crate) fn stop(&mut self) {
        self.audit();
        self.process.stop();
        until(|| self.process.log().contains("stopped"));
    }

    fn audit(&mut self) {
        let is_running = self.process.child.try_wait().unwrap().is_none();
        let metrics = if is_running {
            self.process.private("/metrics")
        } else {
            String::new()
        };
        let log = self.process.log();
        assert!(
            ![&log, &metrics]
                .iter()
                .any(|text| text.contains(&SOURCE.to_string()))
        );
        assert_eq!(leak(&metrics), None);
        assert_eq!(leak(&log).filter(|_| !self.dev_mode), None, "{log}");
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.audit();
        }
    }
}

/// The exit code and all output of a command that is run in `folder`.
pub(crate) fn run(folder: &Path, words: &str, env: &[(&str, &str)]) -> (i32, String) {
    let done = isolated(program())
        .args(words.split(' '))
        .envs(env.iter().copied())
        .current_dir(folder)
        .output()
        .unwrap();
    (
        done.status.code().unwrap(),
        String::from_utf8([done.stdout, done.stderr].concat()).unwrap(),
    )
}
