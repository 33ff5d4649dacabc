//! What `deploy/release` builds: the archive, and the Debian package installed in a private root.

use crate::{ROOT, lacks, output, require};
use drover_test_support::http;
use drover_test_support::manual::{assert_links_resolve, follow_tutorial, tutorial_shell};
use drover_test_support::relay::{Relay, program};
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

fn dpkg(root: &Path) -> Command {
    let mut dpkg = Command::new("dpkg");
    dpkg.arg(format!("--root={}", root.display()))
        .arg(format!("--log={}/dpkg.log", root.display()))
        // The root has no other package, and so no shell: the scripts run outside it, and are told where it is.
        .arg("--force-depends,not-root,script-chrootless")
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    dpkg
}

/// Builds a package that has `/etc/drover.env` as a conffile, as those up to 0.3.0 do, and nothing else.
fn package_with_conffile(folder: &Path) -> PathBuf {
    let script = "umask 022; mkdir -p old/DEBIAN old/etc
        echo '# Settings' >old/etc/drover.env
        echo /etc/drover.env >old/DEBIAN/conffiles
        printf '%s\\n' 'Package: drover' 'Version: 0.3.0' 'Architecture: all' 'Maintainer: Drover' 'Description: relay' \
            >old/DEBIAN/control
        dpkg-deb --root-owner-group --build old";
    output(Command::new("sh").args(["-ec", script]).current_dir(folder));
    folder.join("old.deb")
}

/// Follows the package's quick start, with its program and its app.
fn quick_start(root: &Path) {
    let page = root.join("usr/share/doc/drover/docs/start/quickstart.md");
    let home = tempfile::tempdir().unwrap();
    symlink(root.join("usr/share/drover/app"), home.path().join("drover-app")).unwrap();

    let mut shell = tutorial_shell(&page, root.join("usr/bin/drover"), home.path());
    follow_tutorial(&page, &mut shell);
}

/// Expects the manual in `folder`, with no dead link, and with the pages that the help and the settings file name.
fn assert_has_manual(folder: &Path) {
    assert_links_resolve(folder);

    let help = output(Command::new(program()).arg("--help"));
    let settings = fs::read_to_string(format!("{ROOT}/deploy/relay.toml")).unwrap();
    for text in [help, settings] {
        let end = text.find(".md").unwrap() + ".md".len();
        let start = text[..end].rfind("docs/").unwrap();
        assert!(folder.join(&text[start..end]).exists(), "{text}");
    }

    // An example file is shipped and stays a link, while a source file is only named.
    let page = fs::read_to_string(folder.join("docs/operating/install.md")).unwrap();
    assert!(page.contains("](../../deploy/drover.service)"), "{page}");
    assert!(page.contains("`deploy/Containerfile` in the source"), "{page}");
}

/// Expects the manual, a man page for each command, and the notices of crates and of the C code that they bundle.
fn assert_documented(root: &Path) {
    let manual = root.join("usr/share/doc/drover");
    assert_has_manual(&manual);
    // Earlier packages had these paths.
    assert!(manual.join("public-server.md").exists() && manual.join("members.md").exists());

    let unpacked = |path: &str| output(Command::new("zcat").arg(root.join("usr/share").join(path)));
    let reference = fs::read_to_string(format!("{ROOT}/docs/reference/commands.md")).unwrap();
    let headings = reference.lines().filter(|line| line.starts_with("##"));
    for command in headings.chain(["drover-admin"]) {
        let name = command.trim_start_matches(['#', ' ']).replace(' ', "-");
        assert!(
            root.join(format!("usr/share/man/man1/{name}.1.gz")).exists(),
            "{name}"
        );
    }
    assert!(unpacked("man/man1/drover-workspace-delete.1.gz").contains(r"\-\-yes"));

    let notices = unpacked("doc/drover/THIRD-PARTY-NOTICES.gz");
    for text in [
        "\n== tokio-1",
        "Tokio Contributors",
        "Microsoft Corporation, Daan Leijen",
    ] {
        assert!(notices.contains(text), "{text}");
    }
    // Only the tests use this crate.
    assert!(!notices.contains("\nproptest-"));
}

/// Expects that a relay can serve each file of the package's app, and that the app has its libraries' licences.
fn assert_serves_app(root: &Path) {
    let app = root.join("usr/share/drover/app");
    let relay = Relay::start(&[("DROVER_APP", app.to_str().unwrap())]);
    for file in app.read_dir().unwrap().flatten() {
        let line = format!("GET /app/{}", file.file_name().display());
        let answer = http::ask(relay.address(), &line, "", "").unwrap();
        assert!(answer.bytes == fs::read(file.path()).unwrap(), "{line}");
    }
    assert!(
        fs::read_to_string(app.join("licenses.txt"))
            .unwrap()
            .contains("== ts-mls")
    );
}

#[test]
#[ignore = "needs dpkg, dpkg-deb, strip, objdump, npm"]
fn the_package_installs_serves_the_quick_start_and_leaves_the_data() {
    require(&["dpkg", "dpkg-deb", "strip", "objdump", "npm"]);
    let folder = tempfile::tempdir().unwrap();
    let (out, root) = (folder.path().join("out"), folder.path().join("root"));
    let mut release = Command::new(format!("{ROOT}/deploy/release"));
    let made = output(release.args(["--binary", program(), "--fast", "--out"]).arg(&out));
    let made = |suffix| made.lines().find(|path| path.ends_with(suffix)).unwrap();
    output(
        Command::new("sha256sum")
            .args(["--check", made(".sha256")])
            .current_dir(&out),
    );
    let listing = output(
        Command::new("tar")
            .args(["-xvzf", made(".tar.gz")])
            .current_dir(&out),
    );
    assert_has_manual(Path::new(made(".tar.gz").trim_end_matches(".tar.gz")));
    for name in [
        "drover",
        "drover-admin",
        "etc/relay.toml",
        "completions/drover.bash",
        "completions/_drover",
        "systemd/drover.socket",
        "systemd/drover-listen.service",
        "man/drover.1",
        "app/index.html",
        "THIRD-PARTY-NOTICES",
    ] {
        assert!(listing.contains(&format!("/{name}\n")), "{listing}");
    }

    for path in ["etc", "var/lib/dpkg", "var/lib/drover"] {
        fs::create_dir_all(root.join(path)).unwrap();
    }
    for path in [
        "etc/passwd",
        "etc/group",
        "var/lib/dpkg/status",
        "var/lib/drover/data",
    ] {
        fs::write(root.join(path), "").unwrap();
    }
    let read = |path| fs::read_to_string(root.join(path)).unwrap();
    output(dpkg(&root).args(["--install", made(".deb")]));
    assert!(read("etc/passwd").starts_with("drover:"));
    assert!(read("usr/lib/systemd/system/drover-backup.service").contains("ExecStart=/usr/bin/drover "));
    let settings = root.join("etc/drover.env");
    assert_eq!(settings.metadata().unwrap().permissions().mode() & 0o777, 0o640);
    let sections = output(Command::new("objdump").arg("-h").arg(root.join("usr/bin/drover")));
    let symbols = output(Command::new("objdump").arg("-t").arg(root.join("usr/bin/drover")));
    // `.debug_gdb_scripts` is loaded with the program, so stripping leaves it.
    assert!(!sections.contains(".debug_info") && !sections.contains(".debug_line"));
    assert!(symbols.lines().count() < 10);
    quick_start(&root);
    assert_documented(&root);
    assert_serves_app(&root);

    let complete = r#"source "$0"; COMP_WORDS=(drover works) COMP_CWORD=1; _drover drover works drover; echo "${COMPREPLY[@]}""#;
    let script = root.join("usr/share/bash-completion/completions/drover");
    assert_eq!(
        output(Command::new("bash").args(["-c", complete]).arg(script)),
        "workspace\n"
    );

    if !lacks(&["systemd-analyze"]) {
        let units = ["drover.service", "drover.socket", "drover-listen.service"].map(|name| {
            let unit = fs::read_to_string(root.join("usr/lib/systemd/system").join(name)).unwrap();
            // It checks that the programs exist. The package's dependency `procps` has `kill`.
            let unit = unit.replace("=/usr/bin/", &format!("={}/usr/bin/", root.display()));
            fs::write(out.join(name), unit.replace("=/bin/kill", "=/bin/sh")).unwrap();
            out.join(name)
        });
        let verified = Command::new("systemd-analyze")
            .arg("verify")
            .args(units)
            .output()
            .unwrap();
        // An unknown directive or value only causes a warning.
        let said = String::from_utf8_lossy(&verified.stderr);
        assert!(verified.status.success() && !said.contains("drover."), "{said}");
    }

    // An upgrade keeps the settings.
    fs::write(&settings, "WEALD_RELAY_HOSTNAME=kept.example\n").unwrap();
    output(dpkg(&root).args(["--install", made(".deb")]));
    assert!(read("etc/drover.env").contains("kept.example"));
    output(dpkg(&root).args(["--purge", "drover"]));
    assert!(!root.join("usr/bin/drover").exists() && !settings.exists());
    assert!(root.join("var/lib/drover/data").exists());

    // An upgrade from an earlier release keeps them too, and dpkg does not ask which version to keep.
    output(
        dpkg(&root)
            .arg("--install")
            .arg(package_with_conffile(folder.path())),
    );
    fs::write(&settings, "WEALD_RELAY_HOSTNAME=kept.example\n").unwrap();
    let said = output(dpkg(&root).args(["--install", made(".deb")]).env("LC_ALL", "C"));
    assert!(!said.contains("Configuration file"), "{said}");
    assert_eq!(read("etc/drover.env"), "WEALD_RELAY_HOSTNAME=kept.example\n");
}

#[test]
#[ignore = "lintian reads the whole program, which takes half a minute"]
fn lintian_finds_no_error() {
    require(&["lintian", "dpkg-deb", "strip", "objdump", "npm"]);
    let out = tempfile::tempdir().unwrap();
    let mut release = Command::new(format!("{ROOT}/deploy/release"));
    let made = output(
        release
            .args(["--binary", program(), "--fast", "--out"])
            .arg(out.path()),
    );
    let package = made.lines().find(|path| path.ends_with(".deb")).unwrap();
    println!(
        "{}",
        output(Command::new("lintian").args(["--fail-on", "error", package]))
    );
}
