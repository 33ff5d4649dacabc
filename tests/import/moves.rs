//! Starts and commands after the operator has changed how the relay is started, or has moved it to another store.

use drover_client::internal::launch::{self, Process};
use drover_test_support::relay::{free_address, program};
use drover_test_support::wait::{TIMEOUT, until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

const STORE: &str = "WEALD_RELAY_DATABASE_URL";
const OBJECTS: &str = "WEALD_RELAY_STORAGE_URL";
const HOSTNAME: (&str, &str) = ("WEALD_RELAY_HOSTNAME", "relay.example");
const WITH_HOSTNAME: &str = "[relay]\nhostname = 'relay.example'\n";

/// A machine whose relay keeps its data in the folder `data`.
struct Machine {
    top: TempDir,
    listen: String,
    private: String,
}

impl Machine {
    fn new() -> Self {
        Self {
            top: tempfile::tempdir().unwrap(),
            listen: free_address(),
            private: free_address(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.path().join(name)
    }

    fn url(&self, name: &str) -> String {
        format!("file://{}", self.path(name).display())
    }

    /// Makes a working directory, with these settings in its `relay.toml`.
    fn folder(&self, name: &str, settings: Option<&str>) -> PathBuf {
        let folder = self.path(name);
        fs::create_dir_all(&folder).unwrap();
        if let Some(settings) = settings {
            fs::write(folder.join("relay.toml"), settings).unwrap();
        }
        folder
    }

    fn command(&self, folder: &Path, arguments: &str, variables: &[(&str, &str)]) -> Command {
        let mut command = Command::new(program());
        command
            .args(arguments.split(' '))
            .current_dir(folder)
            .env_clear()
            .env("DROVER_DATA_DIR", self.path("data"))
            .env("DROVER_SHARDS", "1")
            .env("WEALD_RELAY_LISTEN", &self.listen)
            .env("WEALD_RELAY_OBSERVABILITY_LISTEN", &self.private)
            .env("WEALD_RELAY_IMAGE_DIGEST", "sha256:00")
            .env("WEALD_RELAY_RELEASE_CHECK", "off")
            .envs(variables.iter().copied());
        command
    }

    /// Starts the relay, stops it once it listens, and returns its log.
    #[track_caller]
    fn serve(&self, folder: &Path, arguments: &str, variables: &[(&str, &str)]) -> String {
        let errors = self.path("errors");
        let mut command = self.command(folder, arguments, variables);
        command.stderr(Stdio::from(fs::File::create(&errors).unwrap()));
        let mut relay = Process::start(&mut command).unwrap();
        let lines = relay.await_output(launch::is_listening, TIMEOUT, drop);
        let lines = lines.unwrap_or_else(|_| panic!("{}", fs::read_to_string(&errors).unwrap()));

        kill_process(Pid::from_child(&relay), Signal::TERM).unwrap();
        assert!(until(|| relay.try_wait().unwrap()).success());
        lines.join("\n") + &fs::read_to_string(errors).unwrap()
    }

    /// Runs a command in a folder without settings, checks its exit code, and returns all that it has printed.
    #[track_caller]
    fn run(&self, arguments: &str, variables: &[(&str, &str)], code: i32) -> String {
        let done = self
            .command(self.top.path(), arguments, variables)
            .output()
            .unwrap();
        let said = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
        assert_eq!(done.status.code(), Some(code), "{arguments}: {said}");
        said
    }

    /// Starts the relay in a folder without settings, checks that it ends with 78 and has not listened, and returns why.
    #[track_caller]
    fn fail_to_serve(&self, variables: &[(&str, &str)]) -> String {
        let errors = self.path("errors");
        let mut command = self.command(self.top.path(), "serve", variables);
        command.stderr(Stdio::from(fs::File::create(&errors).unwrap()));
        let mut relay = Process::start(&mut command).unwrap();
        let listening = relay.await_output(launch::is_listening, TIMEOUT, drop);
        assert!(listening.is_err(), "the relay serves");

        assert_eq!(until(|| relay.try_wait().unwrap()).code(), Some(78));
        fs::read_to_string(errors).unwrap()
    }

    /// A stopped relay that last served the snapshot `moved`. Only that store has the workspace `later`.
    fn moved_to_a_snapshot() -> Self {
        let machine = Self::new();
        machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
        machine.run("export old.tar", &[], 0);
        machine.run("snapshot moved", &[], 0);

        let moved = [HOSTNAME, (STORE, &machine.url("moved"))];
        machine.serve(machine.top.path(), "serve", &moved);
        machine.run("workspace new later", &moved, 0);
        machine
    }
}

/// A stopped relay that last served `mount/store`, of which `old.tar` is a backup. The disk has since been unmounted,
/// which is to say that the folder was renamed to `disk`. Returns the relay's URL too.
fn with_unmounted_store() -> (Machine, String) {
    let machine = Machine::new();
    let url = machine.url("mount/store");
    let named = [HOSTNAME, (STORE, &url)];
    machine.serve(machine.top.path(), "serve", &named);
    machine.run("workspace new kept", &named, 0);
    machine.run("export old.tar", &named, 0);

    fs::rename(machine.path("mount"), machine.path("disk")).unwrap();
    machine.folder("mount", None);
    (machine, url)
}

#[test]
fn nothing_but_an_import_creates_a_store_in_the_place_of_a_missing_one() {
    let (machine, url) = with_unmounted_store();
    let named = [HOSTNAME, (STORE, &url)];
    let commands = [
        "migrate",
        "workspace new other",
        "workspace list",
        "workspace remove kept --yes",
        "snapshot copy",
        "export new.tar",
        "blob orphans",
        "federation log",
        "import --add --check old.tar",
    ];

    // The store's own folder may be the mount point, and is then empty.
    for empty in ["mount", "mount/store"] {
        let empty = machine.folder(empty, None);
        let mut refusals = Vec::from_iter(commands.map(|command| machine.run(command, &named, 78)));
        refusals.push(machine.fail_to_serve(&named));
        refusals.push(machine.fail_to_serve(&[HOSTNAME, (STORE, &format!("{url}/"))]));
        refusals.push(machine.run("--check-config", &named, 0));
        for said in refusals {
            assert!(said.contains("last served is missing"), "{said}");
        }

        machine.run("verify", &named, 78);
        machine.run("repair rescued", &named, 78);
        assert_eq!(fs::read_dir(empty).unwrap().count(), 0);
    }

    machine.run("import old.tar", &named, 0);
    machine.serve(machine.top.path(), "serve", &named);
    assert!(machine.run("workspace list", &named, 0).contains("kept"));
}

#[test]
fn a_missing_store_refuses_no_start_at_another_place() {
    for (place, has_data) in [("disk/store", true), ("new", false)] {
        let (machine, _) = with_unmounted_store();
        let named = [HOSTNAME, (STORE, &machine.url(place))];
        machine.serve(machine.top.path(), "serve", &named);
        assert_eq!(
            machine.run("workspace list", &named, 0).contains("kept"),
            has_data
        );
    }
}

#[test]
fn the_refusal_of_a_missing_store_says_how_to_begin_anew() {
    let machine = Machine::new();
    let variables = [HOSTNAME, ("DROVER_DATA_DIR", "Bob's data")];
    machine.serve(machine.top.path(), "serve", &variables);
    fs::remove_dir_all(machine.path("Bob's data/store")).unwrap();

    let said = machine.fail_to_serve(&variables);
    let (_, advice) = said.trim_end().rsplit_once("run: ").unwrap();
    assert!(
        Command::new("sh")
            .args(["-c", advice])
            .status()
            .unwrap()
            .success()
    );
    let log = machine.serve(machine.top.path(), "serve", &variables);
    assert!(log.contains("no store found"), "{log}");
}

#[test]
fn a_missing_folder_of_objects_refuses_no_start() {
    let machine = Machine::new();
    machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
    fs::remove_dir_all(machine.path("data/blobs")).unwrap();
    machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
}

#[test]
fn a_command_that_needs_a_store_creates_none_in_an_empty_folder() {
    let machine = Machine::new();
    let other = [("DROVER_DATA_DIR", "other")];
    machine.run("workspace new team", &other, 0);
    machine.run("export old.tar", &other, 0);

    let empty = machine.folder("data/store", None);
    for command in [
        "workspace list",
        "workspace show team",
        "workspace log team",
        "workspace remove team --yes",
        "snapshot copy",
        "federation log",
        "import --add --check old.tar",
    ] {
        let said = machine.run(command, &[], 78);
        assert!(said.contains("there is no store yet"), "{command}: {said}");
        assert_eq!(fs::read_dir(&empty).unwrap().count(), 0, "{command}");
    }
    assert!(
        machine
            .run("import --add old.tar", &[], 0)
            .contains("no store found")
    );
}

#[test]
fn a_start_with_settings_of_its_own_serves_and_names_what_it_has_dropped() {
    let machine = Machine::new();
    let old = machine.folder("old", Some(&format!("{WITH_HOSTNAME}tls = 'dev'")));
    let release = machine.folder("release", Some(WITH_HOSTNAME));
    let empty = machine.folder("empty", None);

    for (folder, arguments, variables) in [
        (&release, "serve", &[][..]),
        (&empty, "serve", &[HOSTNAME]),
        (&empty, "serve --config ../release/relay.toml", &[]),
    ] {
        machine.serve(&old, "serve", &[]);
        assert!(machine.run("serve", &[], 78).contains("WEALD_RELAY_TLS"));

        fs::remove_file(machine.path("data/dev-cert.pem")).unwrap();
        let log = machine.serve(folder, arguments, variables);
        assert!(log.contains("without WEALD_RELAY_TLS"), "{log}");
        assert!(!machine.path("data/dev-cert.pem").exists(), "TLS is off");
    }
    let log = machine.serve(&release, "serve", &[]);
    assert!(
        !log.contains("without WEALD_RELAY_TLS"),
        "the warning is given once: {log}"
    );
}

#[test]
fn a_start_returns_to_the_default_store_only_if_that_is_named_once() {
    let machine = Machine::moved_to_a_snapshot();
    for _ in 0..2 {
        let said = machine.fail_to_serve(&[HOSTNAME]);
        for mention in [STORE, &machine.url("moved"), &machine.url("data/store")] {
            assert!(said.contains(mention), "{said}");
        }
    }
    // The service may have the variable that this check lacks.
    let said = machine.run("--check-config", &[HOSTNAME], 0);
    assert!(said.contains("last served"), "{said}");
    assert!(said.contains("drover serve would exit with 78"), "{said}");

    let named = [HOSTNAME, (STORE, &machine.url("data/store"))];
    let said = machine.run("--check-config", &named, 0);
    assert!(!said.contains("would exit"), "{said}");
    machine.serve(machine.top.path(), "serve", &named);
    let log = machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
    assert!(!log.contains(STORE), "{log}");
    assert!(!machine.run("workspace list", &[], 0).contains("later"));
}

#[test]
fn a_start_creates_no_default_store_while_the_last_one_exists() {
    let machine = Machine::moved_to_a_snapshot();
    fs::remove_dir_all(machine.path("data/store")).unwrap();
    machine.fail_to_serve(&[HOSTNAME]);
    assert!(!machine.path("data/store").exists());
}

#[test]
fn a_start_after_a_trial_beside_the_relay_is_warned() {
    let machine = Machine::new();
    machine.run("migrate", &[], 0);
    machine.run("snapshot trial", &[], 0);
    let mut real = Process::start(&mut machine.command(machine.top.path(), "serve", &[HOSTNAME])).unwrap();
    assert!(real.await_output(launch::is_listening, TIMEOUT, drop).is_ok());
    let trial = [
        HOSTNAME,
        (STORE, &machine.url("trial")),
        ("WEALD_RELAY_LISTEN", &free_address()),
        ("WEALD_RELAY_OBSERVABILITY_LISTEN", &free_address()),
    ];
    machine.serve(machine.top.path(), "serve", &trial);
    drop(real);

    for is_warned in [true, false] {
        let log = machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
        assert_eq!(log.contains("a second relay"), is_warned, "{log}");
    }
}

#[test]
fn a_copy_of_the_data_folder_starts_beside_a_relay_that_names_the_default_store_by_another_path() {
    let machine = Machine::new();
    machine.run("migrate", &[], 0);
    std::os::unix::fs::symlink("data/store", machine.path("link")).unwrap();
    let linked = [HOSTNAME, (STORE, &machine.url("link"))];
    machine.serve(machine.top.path(), "serve", &linked);
    let mut copy = Command::new("cp");
    copy.args(["-a", "data", "copy"]).current_dir(machine.top.path());
    assert!(copy.status().unwrap().success());

    let mut real = Process::start(&mut machine.command(machine.top.path(), "serve", &linked)).unwrap();
    assert!(real.await_output(launch::is_listening, TIMEOUT, drop).is_ok());
    let trial = [
        HOSTNAME,
        ("DROVER_DATA_DIR", "copy"),
        ("WEALD_RELAY_LISTEN", &free_address()),
        ("WEALD_RELAY_OBSERVABILITY_LISTEN", &free_address()),
    ];
    machine.serve(machine.top.path(), "serve", &trial);
}

#[test]
fn a_start_returns_to_the_default_store_with_a_warning_if_the_last_one_is_gone() {
    let machine = Machine::moved_to_a_snapshot();
    fs::remove_dir_all(machine.path("moved")).unwrap();
    let log = machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
    assert!(log.contains(&format!("last ran with {STORE}, which")), "{log}");
    let stores = [machine.path("moved"), machine.path("data/store")];
    for store in stores.map(|folder| format!("the store in {}, ", folder.display())) {
        assert!(log.contains(&store), "{log}");
    }
    assert!(!machine.run("workspace list", &[], 0).contains("later"));
}

#[test]
fn an_export_warns_if_its_settings_name_a_former_store() {
    let machine = Machine::moved_to_a_snapshot();
    let export =
        |file: &str, store: &str| machine.run(&format!("export {file}"), &[(STORE, &machine.url(store))], 0);
    assert!(export("former.tar", "data/store").contains("names another store"));
    assert!(!export("present.tar", "moved").contains("names another store"));
}

#[test]
fn an_export_that_names_no_store_takes_the_one_that_the_relay_last_served() {
    let machine = Machine::moved_to_a_snapshot();
    assert!(machine.run("export new.tar", &[], 0).contains("last served"));
    let restored = [("DROVER_DATA_DIR", "restored")];
    machine.run("import new.tar", &restored, 0);
    assert!(machine.run("workspace list", &restored, 0).contains("later"));

    fs::rename(machine.path("moved"), machine.path("unmounted")).unwrap();
    assert!(machine.run("export none.tar", &[], 78).contains("finds no store"));
    assert!(!machine.path("none.tar").exists());
}

#[test]
fn other_commands_open_the_former_store_only_if_it_is_named() {
    let machine = Machine::moved_to_a_snapshot();
    let commands = [
        "verify",
        "migrate",
        "snapshot copy",
        "repair rescued",
        "blob orphans --delete",
        "workspace list",
        "workspace new other",
        "workspace remove relay.example --yes",
        "federation log",
        "import --add old.tar",
        "import --replace old.tar",
    ];
    for command in commands {
        let said = machine.run(command, &[], 78);
        assert!(said.contains(&machine.url("moved")), "{command}: {said}");
    }

    machine.run("import --check old.tar", &[], 0);
    machine.run("verify", &[(STORE, &machine.url("data/store"))], 0);
}

#[test]
fn the_served_store_is_no_former_one_after_a_move_to_the_default_place() {
    let machine = Machine::moved_to_a_snapshot();
    for (from, to) in [
        ("data/store", "aside"),
        ("moved", "data/store"),
        ("aside", "moved"),
    ] {
        fs::rename(machine.path(from), machine.path(to)).unwrap();
    }
    for command in ["verify", "migrate", "export new.tar"] {
        machine.run(command, &[], 0);
    }
    assert!(machine.run("workspace list", &[], 0).contains("later"));
    machine.serve(machine.top.path(), "serve", &[HOSTNAME]);

    let restored = [("DROVER_DATA_DIR", "restored")];
    machine.run("import new.tar", &restored, 0);
    assert!(machine.run("workspace list", &restored, 0).contains("later"));
}

#[test]
fn a_command_does_not_act_on_another_relay_of_the_same_data_folder() {
    let machine = Machine::moved_to_a_snapshot();
    let start = |variables: &[(&str, &str)]| {
        let mut command = machine.command(machine.top.path(), "serve", variables);
        let mut relay = Process::start(command.envs([HOSTNAME])).unwrap();
        assert!(relay.await_output(launch::is_listening, TIMEOUT, drop).is_ok());
        relay
    };
    let real_store = (STORE, &*machine.url("data/store"));
    let trial_store = (STORE, &*machine.url("moved"));
    let trial_listener = ("WEALD_RELAY_OBSERVABILITY_LISTEN", &*free_address());
    let real = start(&[real_store]);
    let _trial = start(&[
        trial_store,
        trial_listener,
        ("WEALD_RELAY_LISTEN", &free_address()),
    ]);

    // The restart leaves a record in which the trial is not the latest start.
    drop(real);
    let _real = start(&[real_store]);

    for mixed_up in [&[trial_store][..], &[real_store, trial_listener]] {
        machine.run("export wrong.tar", mixed_up, 69);
        machine.run("import --replace-workspace relay.example old.tar", mixed_up, 69);
    }
    machine.run("export real.tar", &[], 0);
    machine.run("export trial.tar", &[trial_store, trial_listener], 0);
}

#[test]
fn a_link_to_the_default_store_is_no_other_store() {
    let machine = Machine::new();
    machine.run("migrate", &[], 0);
    std::os::unix::fs::symlink("data/store", machine.path("link")).unwrap();
    machine.serve(machine.top.path(), "serve", &[(STORE, &machine.url("link"))]);
    machine.run("verify", &[], 0);
}

#[test]
fn a_command_does_not_use_the_former_object_store_by_default() {
    let machine = Machine::new();
    machine.serve(machine.top.path(), "serve", &[HOSTNAME]);
    machine.folder("objects", None);
    let moved = [HOSTNAME, (OBJECTS, &machine.url("objects"))];
    machine.serve(machine.top.path(), "serve", &moved);

    for command in ["blob orphans", "workspace remove relay.example --yes"] {
        assert!(machine.run(command, &[], 78).contains(&machine.url("objects")));
        machine.run(command, &moved, 0);
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn an_export_follows_the_relay_to_a_database_if_a_file_has_its_address() {
    let database = std::env::var("DROVER_TEST_CQL").unwrap();
    let url = format!("scylla://{database}/test_{:x}", fastrand::u64(..));
    let machine = Machine::new();
    machine.serve(machine.top.path(), "serve", &[HOSTNAME]);

    machine.serve(machine.top.path(), "serve", &[HOSTNAME, (STORE, &url)]);
    assert!(machine.run("export new.tar", &[], 78).contains("keyspace test_"));
    assert!(machine.fail_to_serve(&[HOSTNAME]).contains("keyspace test_"));

    let home = machine.folder("home", Some(&format!("{WITH_HOSTNAME}database_url = '{url}'")));
    machine.serve(&home, "serve", &[]);
    assert!(
        machine
            .run("export new.tar", &[], 0)
            .contains("exporting keyspace test_")
    );

    let _ = Command::new(drover_test_support::relay::CASSANDRA)
        .args(["drop", &url])
        .status();
}
