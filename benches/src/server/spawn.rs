//! A relay process on a temporary directory, with its rate limits lifted.

use crate::base::children;
use crate::base::error::{Doing, Error};
use crate::base::keys::{hex, random};
use crate::base::options::network::{REPEATS, quic_settings};
use crate::base::options::{Options, TOKEN_FILE, Transport};
use crate::base::wait;
use crate::link;
use crate::server::cores;
use crate::server::operator::Operator;
use crate::server::operator::driver::{self, Driver};
use crate::server::ports::{free_address, public_address};
use drover_client::internal::launch::{self, Banner, Process};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long a relay may take to print its invite and to listen.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a relay may take to stop, or to become ready on a database, where it may create tables or wait for a lease.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How many of the last bytes of a relay's log are shown if it fails to start.
const LOG_TAIL_BYTES: usize = 2000;

/// The setting that selects the relay's I/O driver.
pub(crate) const DRIVER: &str = "DROVER_IO";

/// The setting that lifts the caps on calls.
const LAB: &str = "DROVER_LAB";

/// The setting for the age at which QUIC declares a packet lost.
const TIME_THRESHOLD: &str = "DROVER_QUIC_TIME_THRESHOLD";
/// RFC 9002's value of [`TIME_THRESHOLD`]. With it, a lost piece of a picture is sent again sooner than by a relay's
/// default, and so less often causes a freeze. It would slow down other traffic on a path that reorders packets.
const TIME_THRESHOLD_FOR_VIDEO: &str = "1125";

/// The settings that lift a spawned relay's limits on rates, backlog, connections and calls, so that they do not
/// restrict a measurement.
pub(crate) const SETTINGS: [(&str, &str); 7] = [
    ("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "1000000000"),
    ("WEALD_RELAY_SEND_BYTES_PER_MINUTE", "1000000000000"),
    ("WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE", "0"),
    ("WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE", "0"),
    ("WEALD_RELAY_GROUP_BACKLOG_BYTES", "0"),
    ("WEALD_RELAY_MAX_CONNECTIONS", "unlimited"),
    ("WEALD_RELAY_MAX_CONCURRENT_CALLS", "100000"),
];

/// A running relay; dropping it kills it and removes its data.
pub(crate) struct Relay {
    child: Process,
    /// The relay's program, with the environment it was started in.
    command: Command,
    dir: TempDir,
    /// `HOST:PORT` of the public listener.
    pub(crate) address: String,
    /// The address of the private listener.
    pub(crate) private: String,
    /// The operator token for the private listener.
    token: String,
    /// The URL of the public listener.
    pub(crate) url: String,
    /// The bootstrap invite, as the relay printed it.
    pub(crate) invite: String,
    /// The invite's code.
    pub(crate) code: String,
}

impl Relay {
    /// Starts a relay with `args.env`, and with a self-signed certificate if the transport needs TLS.
    pub(crate) fn start(args: &Options) -> Result<Self, Error> {
        let mut relay = Self::spawn(args, None)?;
        let deadline = Instant::now() + START_TIMEOUT;
        let printed = relay
            .child
            .await_output(|lines| Banner::find(lines).is_some(), START_TIMEOUT, drop);
        let Some(Banner { link, code }) = printed.ok().and_then(|lines| Banner::find(&lines)) else {
            return Err(relay.failure("no invite link and code on its standard output"));
        };
        relay.invite = link;
        relay.code = code;

        wait_for_listener(&relay.address, deadline).map_err(|what| relay.failure(what))?;
        driver::note(args, &relay.operator());
        note_quic_profiles(args, &relay.private, Some(&relay.token));
        Ok(relay)
    }

    /// Starts a relay and waits until it is ready. This is for the nodes of a cluster, of which only one prints an invite.
    pub(crate) fn start_without_invite(args: &Options) -> Result<Self, Error> {
        Self::spawn(args, None)?.into_ready(args)
    }

    /// Imports a file into a new store, starts a relay on that store, and waits until it is ready.
    pub(crate) fn start_from(args: &Options, file: &Path) -> Result<Self, Error> {
        let relay = Self::spawn(args, Some(file))?.into_ready(args)?;
        note_quic_profiles(args, &relay.private, Some(&relay.token));
        Ok(relay)
    }

    fn into_ready(mut self, args: &Options) -> Result<Self, Error> {
        // The condition holds at once, so this call does not wait. It is made only so that the relay's standard output
        // is read and discarded from now on.
        let _ = self.child.await_output(|_| true, Duration::ZERO, drop);
        self.await_ready()?;
        driver::note(args, &self.operator());
        Ok(self)
    }

    fn await_ready(&mut self) -> Result<(), Error> {
        let ready = wait::poll(READY_TIMEOUT, 20, || {
            match self.child.try_wait().doing("wait for the relay")? {
                Some(status) => Err(self.failure(&format!("it ended with {status}"))),
                None => Ok(private_page(&self.private, "/readyz", None).map(drop)),
            }
        });
        ready?.ok_or_else(|| self.failure("it is not ready"))
    }

    fn failure(&self, what: &str) -> Error {
        Error::Spawn(format!("{what}\n{}", log_tail(&self.dir.path().join("stderr"))))
    }

    fn spawn(args: &Options, imported: Option<&Path>) -> Result<Self, Error> {
        let tls = args.transport() != Transport::Ws;
        let program = match &args.spawn_command {
            Some(program) => program.clone(),
            None => std::env::current_exe().doing("find this program")?,
        };
        let dir = temporary_folder(args)?;
        let log = File::create(dir.path().join("stderr")).doing("make the relay's log")?;
        let address = public_address()?;
        let private = free_address()?;
        let token = hex(&random::<16>());

        let mut command = Command::new(program);
        launch::place(&mut command, &dir.path().join("data"), &address, &private)
            .arg("serve")
            .envs(SETTINGS)
            .env("WEALD_RELAY_OPERATOR_TOKEN", &token)
            // The bench may have the token of another relay, and a relay refuses a value beside a file.
            .env_remove(TOKEN_FILE)
            .env("WEALD_RELAY_TLS", if tls { "dev" } else { "off" })
            .stderr(log);
        // `LAB` lifts the caps on calls, but earlier releases and the hosted profile refuse it.
        if takes_setting(command.get_program(), &args.env, LAB, "on") {
            command.env(LAB, "on");
            tune_for_video(args, &mut command);
        }
        // Release 0.13.0 repeats video unasked, which would spoil a comparison with it.
        let leaves_repeats_off = args.sends_video() && !quic_settings(args).contains_key(REPEATS);
        if leaves_repeats_off && takes_setting(command.get_program(), &args.env, REPEATS, "off") {
            command.env(REPEATS, "off");
        }
        for pair in &args.env {
            let (name, value) = pair
                .split_once('=')
                .ok_or_else(|| Error::Usage(format!("--env {pair}: NAME=VALUE expected")))?;
            // The placeholder `{name}` in a value becomes a random name, which gives each relay a database keyspace of
            // its own.
            command.env(
                name,
                value.replace("{name}", &format!("bench_{:x}", u64::from_le_bytes(random()))),
            );
        }

        if let Some(file) = imported {
            import(&command, file, dir.path())?;
        }
        let start = || Process::start(&mut command).doing("spawn the relay");
        let child = cores::start_server(args, || link::at_relay(start))?;
        children::remember(child.id(), Some(dir.path()));
        Ok(Self {
            child,
            command,
            private,
            token,
            url: format!("{}://{address}/relay", if tls { "wss" } else { "ws" }),
            invite: String::new(),
            code: String::new(),
            dir,
            address,
        })
    }

    /// Creates another workspace and returns the link and code of its invite.
    pub(crate) fn mint(&self, name: &str) -> Result<(String, String), Error> {
        let minted = link::at_relay(|| {
            self.command(&["workspace", "new", name])
                .output()
                .doing("create a workspace")
        })?;
        let said = String::from_utf8_lossy(&minted.stdout);
        Banner::find(&Vec::from_iter(said.lines()))
            .map(|banner| (banner.link, banner.code))
            .ok_or_else(|| Error::Spawn(String::from_utf8_lossy(&minted.stderr).into_owned()))
    }

    /// As [`Self::mint`], but by `POST /workspaces` on the relay's private listener, which saves starting a process.
    pub(crate) fn mint_by_request(&self, name: &str) -> Result<(String, String), Error> {
        let body = serde_json::json!({ "name": name }).to_string();
        let page = private_request(
            "POST",
            &self.private,
            "/workspaces",
            Some(&self.token),
            &body,
            READY_TIMEOUT,
        );
        let minted: serde_json::Value = page.and_then(|page| page.parse().ok()).unwrap_or_default();
        let field = |name: &str| minted[name].as_str().map(str::to_owned);
        let invite = field("link").zip(field("code"));
        invite.ok_or_else(|| Error::Unexpected("POST /workspaces returned no invite".into()))
    }

    /// The relay's program with its environment and these arguments.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        with_arguments(&self.command, arguments)
    }

    /// Kills the relay and starts it again on the same data and addresses.
    pub(crate) fn restart(&mut self) -> Result<(), Error> {
        self.child.end();
        self.start_again()
    }

    /// As [`Self::restart`], but with SIGTERM, and waits until it is ready.
    pub(crate) fn restart_gracefully(&mut self) -> Result<(), Error> {
        let signalled = kill_process(Pid::from_child(&self.child), Signal::TERM);
        signalled.map_err(std::io::Error::from).doing("stop the relay")?;
        let status = wait::poll(READY_TIMEOUT, 10, || self.child.try_wait()).doing("wait for the relay")?;
        let status = status.ok_or_else(|| Error::Unexpected("the relay does not stop".into()))?;
        if !status.success() {
            return Err(Error::Unexpected(format!(
                "after SIGTERM, the relay ended with {status}"
            )));
        }

        self.start_again()?;
        self.await_ready()
    }

    /// Replaces the process, which has exited.
    fn start_again(&mut self) -> Result<(), Error> {
        children::forget(self.child.id());
        // The kernel tears down an io_uring only after its process has exited, and the old listener stays open until
        // then. So wait until the address refuses connections.
        wait::until(START_TIMEOUT, 1, || TcpStream::connect(&self.address).is_err());

        let log = File::create(self.dir.path().join("stderr")).doing("make the relay's log")?;
        let mut command = self.command(&["serve"]);
        command.stdout(Stdio::null()).stderr(log);
        self.child = link::at_relay(|| command.spawn().map(Process).doing("spawn the relay"))?;
        children::remember(self.child.id(), Some(self.dir.path()));
        wait_for_listener(&self.address, Instant::now() + START_TIMEOUT).map_err(|what| self.failure(what))
    }

    /// The segment files of the relay's log.
    pub(crate) fn segments(&self) -> Result<BTreeSet<PathBuf>, Error> {
        let folder = self.dir.path().join("data/store/log");
        let entries = fs::read_dir(folder).doing("list the relay's segments")?;
        let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
        Ok(paths
            .filter(|path| path.extension().is_some_and(|e| e == "seg"))
            .collect())
    }

    /// The relay's data directory.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Has the relay run one pass of its garbage collector, and returns the summary that it answers with.
    pub(crate) fn sweep(&self) -> Option<String> {
        private_request(
            "POST",
            &self.private,
            "/gc/sweep",
            Some(&self.token),
            "",
            Duration::from_secs(600),
        )
    }

    /// Sends a request with the operator token to the relay's private listener. Returns the body of the answer, or
    /// `None` if the request failed.
    pub(crate) fn request(&self, method: &str, path: &str, body: &str) -> Option<String> {
        private_request(
            method,
            &self.private,
            path,
            Some(&self.token),
            body,
            READY_TIMEOUT,
        )
    }

    /// The relay's process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The relay's I/O driver, if it reports one.
    pub(crate) fn driver(&self) -> Option<String> {
        Some(Driver::read(&self.operator())?.name)
    }

    fn operator(&self) -> Operator {
        Operator::new(&self.private, Some(&self.token))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // A relay finishes its qlog traces only when it stops in an orderly way. So a relay that writes traces gets
        // SIGTERM, and time to exit, before it is killed.
        let is_traced = self
            .command
            .get_envs()
            .any(|(name, _)| name == crate::base::options::network::QLOG_DIR);
        let is_running = |child: &mut Process| matches!(child.try_wait(), Ok(None));
        if is_traced && is_running(&mut self.child) {
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
            wait::until(START_TIMEOUT, 10, || !is_running(&mut self.child));
        }
        self.child.end();
        children::forget(self.child.id());
    }
}

/// A new folder under `--dir`, which is removed when it is dropped.
pub(crate) fn temporary_folder(args: &Options) -> Result<TempDir, Error> {
    match &args.dir {
        Some(parent) => tempfile::tempdir_in(parent),
        None => tempfile::tempdir(),
    }
    .doing("make a temporary directory")
}

/// A command with the program and environment of `serve`, and with `arguments` in place of its arguments.
fn with_arguments(serve: &Command, arguments: &[&str]) -> Command {
    let mut command = Command::new(serve.get_program());
    let environment = serve.get_envs().filter_map(|(name, value)| Some((name, value?)));
    command
        .args(arguments)
        .envs(environment)
        .env_remove(TOKEN_FILE)
        .stdin(Stdio::null());
    command
}

/// Runs `drover import` on `file`, into the store that the command `serve` will open. `folder` is the relay's temporary
/// folder, which is removed if the bench is interrupted meanwhile.
fn import(serve: &Command, file: &Path, folder: &Path) -> Result<(), Error> {
    let mut command = with_arguments(serve, &["import"]);
    command.arg(file).stdout(Stdio::null()).stderr(Stdio::piped());
    let child = command.spawn().doing("start the import")?;
    let pid = child.id();

    children::remember(pid, Some(folder));
    let ended = child.wait_with_output();
    children::forget(pid);

    let ended = ended.doing("wait for the import")?;
    if !ended.status.success() {
        return Err(Error::Spawn(String::from_utf8_lossy(&ended.stderr).into_owned()));
    }
    Ok(())
}

/// Gives a relay that will carry video over QUIC the time threshold for video, unless the user has chosen one, and says
/// so in the report.
fn tune_for_video(args: &Options, serve: &mut Command) {
    let has_video_over_quic = args.sends_video() && args.transport().quic().is_some();
    if !has_video_over_quic || quic_settings(args).contains_key(TIME_THRESHOLD) {
        return;
    }

    serve.env(TIME_THRESHOLD, TIME_THRESHOLD_FOR_VIDEO);
    args.shared.conditions().insert(
        "Set for video".into(),
        format!("{TIME_THRESHOLD}={TIME_THRESHOLD_FOR_VIDEO} on the relay, as RFC 9002 recommends"),
    );
}

/// Whether a relay's executable accepts the setting `name` with this value, together with `settings`. A release refuses
/// the settings of later ones, and a relay with the hosted profile refuses [`LAB`].
fn takes_setting(program: &std::ffi::OsStr, settings: &[String], name: &str, value: &str) -> bool {
    let checked = Command::new(program)
        .arg("--check-config")
        .envs(settings.iter().filter_map(|pair| pair.split_once('=')))
        .env(name, value)
        .output();
    checked.is_ok_and(|done| done.status.success() || !String::from_utf8_lossy(&done.stderr).contains(name))
}

/// If the transport is QUIC, adds the relay's QUIC settings to the report. It also tells the emulated link, if there is
/// one, how to fetch the congestion state of the relay's connections.
///
/// `private` is the address of the relay's private listener. Without a usable answer, the report lacks the settings.
pub(crate) fn note_quic_profiles(args: &Options, private: &str, bearer: Option<&str>) {
    if args.transport().quic().is_none() {
        return;
    }

    let address = private.to_owned();
    let token = bearer.map(str::to_owned);
    link::watch_quic_relay(move || private_page(&address, "/quic/connections", token.as_deref()));

    let page = private_page(private, "/readyz", bearer);
    let ready: serde_json::Value = page
        .and_then(|page| serde_json::from_str(&page).ok())
        .unwrap_or_default();
    let varied = crate::base::options::env::varied_settings(args).join(" ");
    let mut variant = if varied.is_empty() {
        String::new()
    } else {
        format!(" with {varied}")
    };
    if let Some(peer) = args.scenario.beside {
        variant += &format!(" beside {peer}");
    }

    for profile in ready["quic_profiles"].as_array().into_iter().flatten() {
        let knobs = profile
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| *name != "name");
        let knobs: Vec<String> = knobs
            .map(|(name, value)| format!("{name} {value}").replace('"', ""))
            .collect();
        args.shared.conditions().insert(
            format!("QUIC profile {}{variant}", profile["name"]),
            knobs.join(", "),
        );
    }
}

/// Fetches a page of a relay's private listener. `None` if the request fails.
pub(crate) fn private_page(address: &str, path: &str, bearer: Option<&str>) -> Option<String> {
    private_request("GET", address, path, bearer, "", START_TIMEOUT)
}

/// Sends one HTTP request to a relay's private listener. Returns the body of the answer if its status is 2xx.
fn private_request(
    method: &str,
    address: &str,
    path: &str,
    bearer: Option<&str>,
    body: &str,
    timeout: Duration,
) -> Option<String> {
    let operator = Operator::new(address, bearer).waiting(timeout);
    operator.page(method, path, body).ok()
}

pub(crate) fn wait_for_listener(address: &str, deadline: Instant) -> Result<(), &'static str> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let listens = wait::until(timeout, 10, || TcpStream::connect(address).is_ok());
    listens.then_some(()).ok_or("it does not listen")
}

fn log_tail(path: &Path) -> String {
    let log = fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_TAIL_BYTES)..]).into_owned()
}
