//! The relay as a process: started, killed, started again on the same folder.

use crate::environment::isolate;
use crate::http;
use crate::wait::{TIMEOUT, until};
use drover_client::internal::launch;
use drover_client::wire::id::{GroupId, PublicKey};
use drover_client::{
    Client, Endpoint, Founding, Identity, InviteLink, MemoryStore, RelayUrl, Tls, Workspace,
};
use rustix::process::{Pid, Signal, kill_process};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use tempfile::TempDir;

pub use launch::{Banner, Process};

/// The program under test: the one that `DROVER_TEST_PROGRAM` names, or else the one that was built with the tests.
pub fn program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let built = || build_folder().join("drover").display().to_string();
        std::env::var("DROVER_TEST_PROGRAM").unwrap_or_else(|_| built())
    });
    &PATH
}

/// The folder in which Cargo builds the programs. A test is in its subfolder `build/PACKAGE/HASH/out`.
pub(crate) fn build_folder() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    test.ancestors().nth(5).unwrap().to_owned()
}

/// The program of an example. `cargo test` builds the examples, unless it is asked for certain tests only. In that case
/// this builds the missing one.
pub fn example(name: &str) -> PathBuf {
    let folder = build_folder();
    let example = folder.join("examples").join(name);
    if !example.exists() {
        let mut build = cargo();
        build.args(["build", "--workspace", "--locked", "--example", name]);
        build.arg("--target-dir").arg(folder.parent().unwrap());
        if !folder.ends_with("debug") {
            build.arg("--profile").arg(folder.file_name().unwrap());
        }
        assert!(
            build.status().unwrap().success(),
            "cannot build the example {name}"
        );
    }
    example
}

/// A command that runs cargo in the repository.
pub fn cargo() -> Command {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    // Build scripts watch the variables that describe this test's package, and would run again.
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
        command.env_remove(name);
    }
    command
}

/// The script that controls the test database.
pub const CASSANDRA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../services/cassandra");

/// The database that relays run on in place of the embedded store. The chaos suite, about files and memory, never uses one.
pub fn test_database() -> Option<String> {
    static SKIPPED: std::sync::Once = std::sync::Once::new();
    let address = std::env::var("DROVER_TEST_CQL").ok();
    if address.is_none() {
        let note = b"skipped on a database: without DROVER_TEST_CQL, relays run on the embedded store\n";
        SKIPPED.call_once(|| drop(std::io::Write::write_all(&mut std::io::stderr(), note)));
    }
    let test = std::env::current_exe().unwrap();
    let suite = test.file_name()?.to_str()?.split('-').next()?;
    address.filter(|_| suite != "chaos")
}

pub struct Relay {
    /// The URL of its keyspace on the test database.
    pub database: Option<String>,
    pub data: TempDir,
    pub child: Process,
    listen: String,
    private: String,
    env: Vec<(String, String)>,
    said: Said,
    pub link: String,
    pub code: String,
}

/// The lines a process has printed so far.
type Said = Arc<Mutex<Vec<String>>>;

impl Relay {
    /// Starts a relay on a fresh folder with these further settings.
    pub fn start(env: &[(&str, &str)]) -> Self {
        let mut relay = Self::start_without_invite(env);
        assert!(relay.read_invite(), "the first start prints an invite");
        relay
    }

    /// Like `start`, but on the embedded store even if there is a [`test_database`].
    pub fn start_embedded(env: &[(&str, &str)]) -> Self {
        let mut relay = Self::start_on(None, env);
        assert!(relay.read_invite(), "the first start prints an invite");
        relay
    }

    /// Like `start`, for a relay that cannot create its first workspace yet.
    pub fn start_without_invite(env: &[(&str, &str)]) -> Self {
        let database =
            test_database().map(|address| format!("scylla://{address}/test_{:x}", fastrand::u64(..)));
        Self::start_on(database, env)
    }

    fn start_on(database: Option<String>, env: &[(&str, &str)]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let (listen, private) = (free_address(), free_address());
        let url = database.as_deref().map(|url| ("WEALD_RELAY_DATABASE_URL", url));
        let env: Vec<(String, String)> = url
            .iter()
            .chain(env)
            .map(|(k, v)| ((*k).into(), (*v).into()))
            .collect();
        let (child, said) = spawn_by(Command::new(program()), data.path(), &listen, &private, &env)
            .unwrap_or_else(|(code, said)| panic!("the relay ended before it listened, {code:?}: {said}"));
        Self {
            database,
            data,
            child,
            listen,
            private,
            env,
            said,
            link: String::new(),
            code: String::new(),
        }
    }

    /// Parses the invite from the output. Returns whether one was found.
    pub fn read_invite(&mut self) -> bool {
        let invite = banner(&self.said.lock().unwrap());
        let is_there = invite.is_some();
        if let Some(Banner { link, code }) = invite {
            (self.link, self.code) = (link, code);
        }
        is_there
    }

    pub fn url(&self) -> RelayUrl {
        let scheme = if self.env.iter().any(|(k, v)| k == "WEALD_RELAY_TLS" && v == "dev") {
            "wss"
        } else {
            "ws"
        };
        format!("{scheme}://{}", self.listen).parse().unwrap()
    }

    /// What the current process has printed so far.
    pub fn log(&self) -> String {
        self.said.lock().unwrap().join("\n")
    }

    /// Whether a line of this run's output contains `text`.
    pub fn has_said(&self, text: &str) -> bool {
        self.said.lock().unwrap().iter().any(|line| line.contains(text))
    }

    /// Where clients connect to.
    pub fn address(&self) -> String {
        self.listen.clone()
    }

    /// Changes a setting for the next start.
    pub fn set(&mut self, name: &str, value: &str) {
        self.env.retain(|(known, _)| known != name);
        self.env.push((name.into(), value.into()));
    }

    /// Its private listener.
    pub fn private_address(&self) -> String {
        self.private.clone()
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.child.end();
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGTERM, and waits for a clean exit.
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert!(self.child.wait().unwrap().success());
    }

    /// A new process on the same folder and ports.
    pub fn restart(&mut self) {
        self.try_restart()
            .unwrap_or_else(|(code, said)| panic!("the relay ended before it listened, {code:?}: {said}"));
    }

    /// Like `restart`, but returns the exit code and stderr if the process exits before it listens.
    pub fn try_restart(&mut self) -> Result<(), (Option<i32>, String)> {
        self.try_restart_by(Command::new(program()))
    }

    fn try_restart_by(&mut self, command: Command) -> Result<(), (Option<i32>, String)> {
        (self.child, self.said) =
            spawn_by(command, self.data.path(), &self.listen, &self.private, &self.env)?;
        Ok(())
    }

    /// SIGKILL, then a new process on the same folder and ports.
    pub fn kill_and_restart(&mut self) {
        self.kill();
        self.restart();
    }

    /// Sends SIGTERM, waits for the exit, and starts a new process.
    pub fn restart_cleanly(&mut self) {
        self.stop();
        self.restart();
    }

    /// Replaces `relay.toml`, sends SIGHUP, and waits until the settings are applied.
    pub fn reload(&self, settings: &str) {
        let reloads = || self.log().matches("SIGHUP: reloaded").count();
        let before = reloads();
        std::fs::write(self.data.path().join("relay.toml"), settings).unwrap();
        self.signal(Signal::HUP);
        until(|| reloads() > before);
    }

    /// Like `kill_and_restart`, but first runs the shell command `limits`, such as `ulimit -f 100`.
    pub fn kill_and_restart_in(&mut self, limits: &str) {
        self.kill();
        self.try_restart_by(shell(limits)).unwrap();
    }

    /// Sends SIGKILL, then expects the next start to fail. Returns its exit code and stderr.
    pub fn kill_and_fail_to_start(&mut self) -> (Option<i32>, String) {
        self.kill();
        self.try_restart().expect_err("it must not start")
    }

    /// Like `kill_and_fail_to_start`, but first runs the shell command `limits`.
    pub fn kill_and_fail_to_start_in(&mut self, limits: &str) -> (Option<i32>, String) {
        self.kill();
        self.try_restart_by(shell(limits)).expect_err("it must not start")
    }

    /// A line of /metrics, by its name and labels; 0 if it isn't there.
    pub fn metric(&self, name: &str) -> u64 {
        let page = self.private("/metrics");
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map_or(0, |value| value.trim().parse().unwrap())
    }

    /// Founds the first workspace and admits `members`.
    pub async fn found(&self, members: &[PublicKey]) -> (Workspace, Identity) {
        let banner = Banner {
            link: self.link.clone(),
            code: self.code.clone(),
        };
        self.found_with(&banner, members).await
    }

    pub async fn found_with(&self, banner: &Banner, members: &[PublicKey]) -> (Workspace, Identity) {
        let (founder, recovery) = (Identity::generate(), Identity::generate());
        let link: InviteLink = banner.link.parse().unwrap();
        let root = GroupId(Identity::generate().public().0);
        let founding =
            Founding::new(self.endpoint(), &link, &banner.code, root).members(members.iter().copied());
        (
            founding.found(&founder, &recovery.public()).await.unwrap(),
            founder,
        )
    }

    /// The relay's URL and, with TLS, the certificate to trust.
    pub fn endpoint(&self) -> Endpoint {
        let url = self.url();
        match std::fs::read(self.data.path().join("dev-cert.pem")) {
            Ok(pem) => Endpoint {
                url,
                tls: Some(Tls::ca_pem(&pem).unwrap()),
            },
            Err(_) => url.into(),
        }
    }

    pub fn client(&self, workspace: &Workspace, identity: &Identity) -> (Client, Arc<MemoryStore>) {
        let store = Arc::new(MemoryStore::new());
        let client = Client::builder(self.endpoint(), identity.clone())
            .groups([workspace.root()])
            .store(store.clone());
        (client.start().unwrap(), store)
    }

    /// Prepares another command of the program on this relay's folder.
    pub fn prepare(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(program());
        command.args(arguments);
        settings(
            &mut command,
            self.data.path(),
            &self.listen,
            &self.private,
            &self.env,
        );
        command
    }

    /// Runs a command on this relay's folder and returns its output.
    pub fn command(&self, arguments: &[&str]) -> String {
        let done = self.prepare(arguments).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap()
    }

    /// Fetches a path from the private listener.
    pub fn private(&self, path: &str) -> String {
        self.private_with("GET", path, "")
    }

    /// Like `private`, with this token.
    pub fn private_as(&self, token: &str, path: &str) -> String {
        self.private_with("GET", path, &http::bearer(token))
    }

    /// Sends a request without a body to the private listener.
    pub fn private_with(&self, method: &str, path: &str, header: &str) -> String {
        http::ask(&self.private, &format!("{method} {path}"), header, "")
            .unwrap()
            .text()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            print_end_of(&self.log());
        }
        if let Some(url) = &self.database {
            let _ = Command::new(CASSANDRA).args(["drop", url]).status();
        }
    }
}

/// Finds the invite link and code in the output of a first start.
pub fn banner(lines: &[String]) -> Option<Banner> {
    Banner::find(lines)
}

/// Shows the last lines of a log, for a test that has failed.
pub fn print_end_of(log: &str) {
    let lines = log.lines().skip(log.lines().count().saturating_sub(50));
    lines.for_each(|line| println!("{line:.500}"));
}

/// A loopback address that no other test gets meanwhile.
pub fn free_address() -> String {
    launch::free_address().unwrap()
}

pub fn settings(command: &mut Command, data: &Path, listen: &str, private: &str, env: &[(String, String)]) {
    launch::place(isolate(command), data, listen, private)
        .env("WEALD_RELAY_HOSTNAME", "relay.example")
        .envs(env.iter().map(|(k, v)| (k, v)))
        .current_dir(data);
}

/// A command that runs the shell command `limits` and then the program.
fn shell(limits: &str) -> Command {
    let mut command = Command::new("sh");
    let script = format!("{limits}; exec \"$0\" \"$@\"");
    command.args(["-c", &script, program()]);
    command
}

/// Starts the program, waits until it reports that it listens, and returns its output. If it exits instead, returns its
/// exit code and stderr.
fn spawn_by(
    mut command: Command,
    data: &Path,
    listen: &str,
    private: &str,
    env: &[(String, String)],
) -> Result<(Process, Said), (Option<i32>, String)> {
    settings(&mut command, data, listen, private, env);
    let mut child = Process::start(command.arg("serve").stderr(Stdio::piped())).unwrap();
    let mut stderr = child.stderr.take().unwrap();
    // Drain this pipe too, so that it never fills up.
    let errors = std::thread::spawn(move || {
        let mut said = String::new();
        let mut line = [0; 4096];
        while let Ok(read @ 1..) = stderr.read(&mut line) {
            let text = String::from_utf8_lossy(&line[..read]).into_owned();
            eprint!("{text}");
            said += &text;
        }
        said
    });
    let said = Said::default();
    let later = said.clone();
    let keep = move |line| later.lock().unwrap().push(line);
    // On a database, a start may create tables and wait for a lease.
    let Ok(mut first) = child.await_output(launch::is_listening, 5 * TIMEOUT, keep) else {
        let ended = until(|| child.try_wait().unwrap());
        return Err((ended.code(), errors.join().unwrap()));
    };
    first.pop();
    said.lock().unwrap().splice(..0, first);
    Ok((child, said))
}
