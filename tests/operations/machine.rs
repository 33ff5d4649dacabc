//! The package and the archive under a running systemd, in a container.
//!
//! These commands make its root, and run these tests together with those of the chart:
//!
//! ```sh
//! # As root, on Debian.
//! apt install mmdebstrap systemd-container lintian etcd-server jq pebble chromium libnss3-tools
//! (cd client/web && npm ci)
//! mmdebstrap --variant=apt --include=systemd-sysv,dbus,sudo,procps,curl bookworm /var/tmp/debian
//! micromamba create -p /var/tmp/kube -c conda-forge 'kubernetes-helm<4' kubernetes-server kubernetes-client
//! export PATH=/var/tmp/kube/bin:$PATH DROVER_TEST_SYSTEMD_ROOT=/var/tmp/debian
//! export DROVER_TEST_RELEASED_PROGRAM=$(tests/services/last-release)   # for the tests of upgrades
//! export DROVER_TEST_OLD_CLUSTER_PROGRAM=/path/to/drover               # built from 588bd21a
//! cargo test --test operations -- --include-ignored machine:: first_server:: kubernetes:: lintian
//! ```

use crate::{FIRST_PACKAGED_RELEASE, LAST_RELEASE, ROOT, block, output, released, require, until};
use drover_test_support::relay::program;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

const FIRST_START: &str = "echo WEALD_RELAY_HOSTNAME=relay.example >>/etc/drover.env
    systemctl daemon-reload; systemctl enable --now drover drover-backup.timer";
const UNITS: &str = "drover.service drover.socket drover-backup.timer";
const IPV4: &str = "curl -s http://127.0.0.1:8443/healthz";
const IPV6: &str = "curl -s http://[::1]:8443/healthz";

pub(crate) struct Machine {
    script: Child,
    systemd: String,
    /// The machine's `/dist`.
    pub(crate) dist: TempDir,
}

impl Machine {
    /// Boots a machine that has this checkout's release in `/dist/new`.
    pub(crate) fn boot() -> Self {
        let root = std::env::var_os("DROVER_TEST_SYSTEMD_ROOT").expect("DROVER_TEST_SYSTEMD_ROOT is set");
        require(&["systemd-nspawn", "nsenter", "pgrep", "dpkg-deb", "npm"]);
        let dist = tempfile::tempdir().unwrap();
        let mut script = Command::new(format!("{ROOT}/tests/services/machine"));
        script.arg(root).arg(dist.path());
        let mut script = script
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let systemd = BufReader::new(script.stdout.take().unwrap()).lines().next();
        let systemd = systemd.expect("it does not boot").unwrap();
        let machine = Self {
            script,
            systemd,
            dist,
        };
        machine.release(ROOT.as_ref(), program(), "new");
        until(|| machine.succeeds("systemctl is-system-running | grep -Ex 'running|degraded'"));
        machine
    }

    fn release(&self, source: &Path, program: &str, name: &str) {
        let mut release = Command::new(source.join("deploy/release"));
        release.args(["--binary", program, "--fast", "--out"]);
        output(release.arg(self.dist.path().join(name)));
    }

    pub(crate) fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &self.systemd,
            "-m",
            "-u",
            "-i",
            "-n",
            "-p",
            "-r",
            "-w",
        ]);
        // Only the container has this folder.
        command.args(["sh", "-ec", &format!("test -d /dist/new\n{script}")]);
        command
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    /// A program of the host that has the machine's network in place of the host's.
    pub(crate) fn on_its_network(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.systemd, "--net", program]);
        command
    }

    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        output(&mut self.command(script)).trim().to_owned()
    }

    pub(crate) fn succeeds(&self, script: &str) -> bool {
        self.command(script).output().unwrap().status.success()
    }

    fn relay(&self) -> String {
        self.sh("systemctl show --value -p MainPID drover")
    }

    /// `question` is `is-enabled` or `is-active`.
    #[track_caller]
    fn assert_units(&self, question: &str, state: &str) {
        let states = self.sh(&format!("systemctl {question} {UNITS} || :"));
        assert_eq!(states, [state; 3].join("\n"));
    }

    pub(crate) fn has_logged(&self, priority: &str, pattern: &str) -> bool {
        self.succeeds(&format!(
            "journalctl -u drover -o cat -p {priority}..{priority} | grep '{pattern}'"
        ))
    }

    /// Appends a limit to the file, and expects a reload to apply it.
    fn assert_reloads(&self, file: &str) {
        let relay = self.relay();
        self.sh(&format!(
            "echo 'max_log_gb = 7' >>{file}; systemctl reload drover"
        ));
        until(|| self.has_logged("info", r#"^{.*"setting":"WEALD_RELAY_MAX_LOG_GB","limit":7"#));
        assert_eq!(self.relay(), relay);
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // This closes its input.
        let _ = self.script.wait();
    }
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm"]
fn the_package_follows_the_policy_and_reloads() {
    let machine = Machine::boot();
    const INSTALL: &str = "dpkg -i /dist/new/*.deb";
    machine.sh(&format!("rm -f /usr/sbin/policy-rc.d; {INSTALL}"));
    machine.assert_units("is-enabled", "disabled");
    machine.sh(FIRST_START);
    assert_eq!(machine.sh(&format!("{IPV4}; {IPV6}")), "ok\nok");
    until(|| machine.has_logged("warning", "^{.*no store found"));
    machine.assert_reloads("/etc/drover/relay.toml");
    assert!(!machine.succeeds("echo 'max_log = 1' >>/etc/drover/relay.toml; systemctl reload drover"));
    until(|| machine.has_logged("err", "^drover: relay.toml names max_log"));
    machine.sh("sed -i '$d' /etc/drover/relay.toml");

    let first = machine.relay();
    machine.sh(INSTALL);
    let second = machine.relay();
    assert!(second != first && second != "0");
    machine.sh("printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d");
    machine.sh(&format!(
        "{INSTALL}; dpkg -r drover; {INSTALL}; rm /usr/sbin/policy-rc.d"
    ));
    assert_eq!(machine.relay(), second);

    // An upgrade does not start a relay that was stopped, as for a restore.
    machine.sh(&format!("systemctl stop drover.socket drover; {INSTALL}"));
    assert_eq!(machine.relay(), "0");

    machine.sh(&format!("systemctl start {UNITS}; dpkg -r drover"));
    machine.assert_units("is-active", "inactive");
    machine.sh(INSTALL);
    machine.assert_units("is-enabled", "enabled");
    machine.assert_units("is-active", "active");

    machine.sh("dpkg --purge drover; test -d /var/lib/drover/store");
    assert_eq!(machine.sh("find /etc -name 'drover*'"), "");
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm"]
fn after_an_install_from_the_archive_the_manual_s_commands_restore_the_service() {
    let machine = Machine::boot();
    let install = block("operating/install.md", "/usr/local/bin");
    machine.sh(&format!(
        "cd /root; tar xf /dist/new/*.tar.gz; cd drover-*\n{install}\n{FIRST_START}"
    ));
    machine.assert_reloads("/etc/drover/relay.toml");
    let (list, restore) = (
        block("operating/install.md", "workspace list"),
        block("operating/install.md", "import --replace"),
    );
    machine.sh("drover-admin workspace new team.example; systemctl start drover-backup");
    machine.sh("drover-admin workspace delete team.example --yes; systemctl stop drover.socket drover");

    // Without the service's settings, the import refuses.
    let plain = "cd /root; drover import --replace --chain /var/lib/drover-backups 2>&1 || echo $?";
    assert!(machine.sh(plain).ends_with("drover-admin\n78"));
    machine.sh(&restore);
    assert!(machine.sh(&list).contains("team.example"));

    // The data folder is lost. The new one is named in a drop-in, and a shell would misread the token.
    machine.sh(
        "systemctl stop drover.socket drover; rm -r /var/lib/drover; mkdir /etc/systemd/system/drover.service.d
        printf '[Service]\\nEnvironment=\"WEALD_RELAY_DATABASE_URL=file:///var/lib/drover/my store\"\\n' \
            >/etc/systemd/system/drover.service.d/store.conf
        echo 'WEALD_RELAY_OPERATOR_TOKEN=a$b;c' >>/etc/drover.env; systemctl daemon-reload",
    );
    machine.sh(&restore);
    assert!(machine.sh(&list).contains("team.example"));
    assert!(machine.sh("drover-admin status").contains("write_mode"));
    assert_eq!(
        machine.sh("find /var/lib /root -name FORMAT -printf '%u %h\\n'"),
        "drover /var/lib/drover/my store"
    );
}

/// An earlier release, whose package is upgraded.
struct OldPackage {
    commit: &'static str,
    /// The variable that names a build of it.
    program_variable: &'static str,
    /// Where its relay reads `relay.toml`.
    settings_file: &'static str,
    listens_on_ipv6: bool,
}

/// Installs the old package, upgrades it and goes back. Its data, settings and address must stay throughout.
fn upgrade_and_go_back(old: &OldPackage) -> Machine {
    let program = std::env::var(old.program_variable).expect(old.program_variable);
    let machine = Machine::boot();
    machine.release(released(old.commit).path(), &program, "old");
    let as_before = |words: &str| {
        machine.sh(&format!(
            "sudo -u drover sh -c 'set -a; . /etc/drover.env; cd /var/lib/drover; drover {words}'"
        ))
    };
    machine.sh(&format!(
        "rm -f /usr/sbin/policy-rc.d; dpkg -i /dist/old/*.deb; {FIRST_START}"
    ));
    machine.sh(&format!("echo '[relay]' >{}", old.settings_file));
    as_before("workspace new team.example");

    // Then back again.
    for release in ["new", "old"] {
        let relay = machine.relay();
        machine.sh(&format!("dpkg -i /dist/{release}/*.deb"));
        assert_ne!(machine.relay(), relay);
        machine.assert_units("is-enabled", "enabled");
        machine.assert_units("is-active", "active");
        assert!(as_before("workspace list").contains("team.example"));
        assert!(machine.succeeds(IPV4));
        assert_eq!(machine.succeeds(IPV6), old.listens_on_ipv6);
        machine.sh("systemctl start drover-backup");
        if release == "new" {
            machine.assert_reloads(old.settings_file);
        }
    }
    machine
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm, the git history, DROVER_TEST_RELEASED_PROGRAM"]
fn an_upgrade_of_the_released_package_keeps_its_data_settings_and_address() {
    upgrade_and_go_back(&OldPackage {
        commit: LAST_RELEASE,
        program_variable: "DROVER_TEST_RELEASED_PROGRAM",
        settings_file: "/etc/drover/relay.toml",
        listens_on_ipv6: true,
    });
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm, the git history, DROVER_TEST_OLD_CLUSTER_PROGRAM"]
fn an_upgrade_of_the_first_package_opens_ipv6_only_on_request() {
    let machine = upgrade_and_go_back(&OldPackage {
        commit: FIRST_PACKAGED_RELEASE,
        program_variable: "DROVER_TEST_OLD_CLUSTER_PROGRAM",
        settings_file: "/var/lib/drover/relay.toml",
        listens_on_ipv6: false,
    });
    machine.sh("dpkg -i /dist/new/*.deb");
    machine.sh(&block("reference/old-upgrades.md", "00-ipv4-only.conf"));
    assert!(machine.succeeds(IPV4) && machine.succeeds(IPV6));
}
