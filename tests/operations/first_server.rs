//! A newcomer's first server, under a running systemd: the recipe as it is written, up to two people who talk in their
//! browsers, the port, and files that the service cannot see. The machine has no network, and its ACME authority is Pebble.
#![cfg(feature = "acme")]

use crate::machine::Machine;
use crate::{ROOT, assert_ends, block, certificate, output, require, until};
use drover_test_support::relay::{Banner, banner};
use std::fs;
use std::process::Command;

const RECIPE: &str = "start/public-server.md";
const PEBBLE: [&str; 2] = ["pebble", "pebble-challtestsrv"];
const CHECK: &str = "drover-admin --check-config";
const FIRST_START: &str = "dpkg -i /dist/new/*.deb; echo WEALD_RELAY_HOSTNAME=relay.example >>/etc/drover.env
    systemctl enable --now drover";

fn page(name: &str) -> String {
    fs::read_to_string(format!("{ROOT}/docs/{name}")).unwrap()
}

/// The commands of each numbered step of the recipe.
fn steps() -> Vec<String> {
    let page = page(RECIPE);
    let sections = page.split("\n## ");
    let numbered = sections.filter(|section| section.starts_with(|first: char| first.is_ascii_digit()));
    let commands = |step: &str| {
        step.split("```")
            .filter_map(|block| block.strip_prefix("sh\n"))
            .collect()
    };
    numbered.map(commands).collect()
}

/// Gives the machine what the internet would: a name that leads to it, and an authority that the relay and curl trust.
fn start_authority(machine: &Machine) {
    let dist = machine.dist.path();
    let copy = r#"for program; do cp "$(command -v "$program")" .; done"#;
    output(
        Command::new("sh")
            .args(["-ec", copy, "sh"])
            .args(PEBBLE)
            .current_dir(dist),
    );
    certificate(dist);
    let config = serde_json::json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "/dist/cert.pem", "privateKey": "/dist/key.pem", "httpPort": 80, "tlsPort": 443,
        "profiles": { "default": { "description": "", "validityPeriod": 90 * 86_400 } },
    }});
    fs::write(dist.join("pebble.json"), config.to_string()).unwrap();

    machine.sh(
        "printf '127.0.0.1 %s\\n' localhost relay.example \"$(uname -n)\" >>/etc/hosts
        systemd-run /dist/pebble-challtestsrv -dns01=127.0.0.1:8053 -management=127.0.0.1:8055 \
            -http01= -https01= -tlsalpn01= -defaultIPv6=
        systemd-run -E PEBBLE_VA_NOSLEEP=1 /dist/pebble -config=/dist/pebble.json -dnsserver=127.0.0.1:8053
        install -m 0644 /dist/cert.pem /etc/pebble.pem
        mkdir /etc/systemd/system/drover.service.d
        printf '[Service]\\nEnvironment=SSL_CERT_FILE=/etc/pebble.pem DROVER_ACME_DIRECTORY_URL=https://localhost:14000/dir\\n' \
            >/etc/systemd/system/drover.service.d/pebble.conf",
    );
    until(|| {
        machine.succeeds(
            "curl -f --cacert /etc/pebble.pem https://localhost:15000/roots/0 >/etc/pebble-root.pem",
        )
    });
}

#[test]
fn the_recipe_has_at_most_five_steps_and_a_dozen_settings_with_their_defaults() {
    assert!((1..=5).contains(&steps().len()));

    let (recipe, reference) = (page(RECIPE), page("reference/configuration.md"));
    let rows = Vec::from_iter(recipe.lines().filter(|line| line.starts_with("| `")));
    assert_eq!(rows.len(), 12);
    for row in rows {
        let cells = Vec::from_iter(row.split(" | "));
        let described = reference
            .lines()
            .find(|line| line.starts_with(cells[0]))
            .expect(row);
        assert_eq!(described.split(" | ").nth(2), Some(cells[1]), "{row}");
    }
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm, pebble, pebble-challtestsrv, chromium, certutil"]
fn the_recipe_gives_a_public_server() {
    require(&PEBBLE);
    let machine = Machine::boot();
    start_authority(&machine);
    machine.sh("cp /dist/new/*.deb /root");
    let run = |commands: &str| {
        machine.sh(&format!(
            "cd /root; export CURL_CA_BUNDLE=/etc/pebble-root.pem\n{commands}"
        ))
    };

    let printed = Vec::from_iter(steps().iter().map(|step| run(step)));
    let invite = printed.last().unwrap();
    assert!(!invite.contains("note:"), "{invite}");
    let Banner { link, code } = banner(&Vec::from_iter(invite.lines().map(String::from))).unwrap();
    let authority = machine.dist.path().join("authority.pem");
    fs::write(&authority, run("cat /etc/pebble-root.pem")).unwrap();
    let mut browsers = machine.on_its_network("npx");
    browsers
        .args(["--no", "tsx", "test/recipe.ts", &link, &code])
        .arg(authority);
    output(browsers.current_dir(format!("{ROOT}/client/web")));

    // A client that asks for a page which does not exist gives the troubleshooting commands something to show.
    run("curl https://relay.example/nothing");
    let commands = block(RECIPE, "/failures");
    let expected = ["unknown_page", "relay.example"];
    assert_eq!(commands.lines().count(), expected.len());
    for (command, mention) in commands.lines().zip(expected) {
        let said = run(command);
        assert!(said.contains(mention), "{command}: {said}");
    }

    // The first port is closed, and the check finds no fault with one below 1024.
    assert_eq!(sockets(&machine), "[::]:443");
    assert_eq!(run(&format!("{CHECK} 2>&1 >/dev/null")), "");

    run("systemctl is-enabled drover drover-backup.timer; systemctl is-active drover-backup.timer");
    run("drover-admin import --check --chain /var/lib/drover-backups");
    assert!(run("tar -tf relay-keys.tar").contains("acme/privkey.pem"));
    assert_eq!(
        run(&block(RECIPE, "certificate renew")),
        "relay.example has a new certificate"
    );
}

/// The addresses that `drover.socket` holds.
fn sockets(machine: &Machine) -> String {
    let listed =
        machine.sh("systemctl is-active -q drover.socket; systemctl show --value -p Listen drover.socket");
    listed.replace(" (Stream)", "").replace('\n', " ")
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm"]
fn the_port_is_changed_in_one_place() {
    let machine = Machine::boot();
    machine.sh(FIRST_START);
    let serves = |address: &str| machine.succeeds(&format!("curl -fm 30 http://{address}/healthz"));
    let set = |address: &str| {
        machine.sh(&format!(
            "printf '[relay]\\nlisten = \"{address}\"\\n' >/etc/drover/relay.toml"
        ))
    };
    // systemd allows five starts within ten seconds.
    let restart = || machine.sh("systemctl reset-failed; systemctl restart drover");
    let stop = "systemctl stop drover.socket drover";

    // In the settings. The second address overlaps the socket's, so the relay could not bind it by itself.
    for address in ["127.0.0.1:444", "127.0.0.1:8443"] {
        set(address);
        assert_ends(
            &mut machine.command(CHECK),
            0,
            "systemctl restart drover moves it",
        );
        restart();
        assert_eq!(sockets(&machine), address);
        assert!(serves(address));
        assert_eq!(machine.sh(&format!("{CHECK} 2>&1 >/dev/null")), "");
    }

    // In the socket, which also holds another protocol's port.
    machine.sh(&format!(
        "{stop}; printf '[relay]\\n' >/etc/drover/relay.toml; echo DROVER_PLAIN_LISTEN=127.0.0.1:81 >>/etc/drover.env
        printf '[Socket]\\nListenStream=\\nListenStream=127.0.0.1:81\\nListenStream=445\\n' \
            >/etc/systemd/system/drover.socket.d/override.conf; systemctl daemon-reload"
    ));
    restart();
    assert_eq!(sockets(&machine), "127.0.0.1:81 [::]:445");
    assert!(serves("127.0.0.1:445") && serves("[::1]:445"));

    // If both name an address, the settings count.
    machine.sh(&block("operating/install.md", "WEALD_RELAY_LISTEN"));
    assert_eq!(sockets(&machine), "[::]:443 127.0.0.1:81");
    assert!(serves("127.0.0.1:443") && !serves("127.0.0.1:445"));

    machine.sh("dpkg --purge drover");
    assert_eq!(
        machine.sh("ls /etc/systemd/system/drover.socket.d"),
        "override.conf"
    );
}

#[test]
#[ignore = "needs DROVER_TEST_SYSTEMD_ROOT, systemd-nspawn, nsenter, pgrep, dpkg-deb, npm"]
fn the_check_and_the_service_name_the_directive_that_hides_a_file() {
    let machine = Machine::boot();
    certificate(machine.dist.path());
    machine.sh(FIRST_START);
    machine.sh(
        "for folder in /home/ann /tmp/tls /etc/drover/tls; do install -D -m 0644 -t $folder /dist/*.pem; done
        ln -s /home/ann /etc/drover/linked; printf '[relay]\\ntls = \"dev\"\\n' >/etc/drover/relay.toml",
    );
    let files = |folder: &str| {
        format!(
            "WEALD_RELAY_TLS=file DROVER_TLS_CERT_FILE={folder}/cert.pem DROVER_TLS_KEY_FILE={folder}/key.pem"
        )
    };

    machine.sh(&format!("{} {CHECK}", files("/etc/drover/tls")));
    for (settings, directive) in [
        (files("/home/ann"), "ProtectHome"),
        (files("/etc/drover/linked"), "ProtectHome"),
        (files("/tmp/tls"), "PrivateTmp"),
        ("DROVER_TLS_CERT_DIR=/home/ann".to_owned(), "ProtectHome"),
        ("DROVER_READ_TOKEN_FILE=/home/ann/token".to_owned(), "ProtectHome"),
    ] {
        assert_ends(
            &mut machine.command(&format!("{settings} {CHECK}")),
            78,
            directive,
        );
    }

    machine.sh(&format!(
        "printf '%s\\n' {} >>/etc/drover.env",
        files("/home/ann")
    ));
    assert!(!machine.succeeds("systemctl restart drover"));
    until(|| machine.has_logged("err", "ProtectHome in the systemd unit hides /home"));

    // The check follows the unit's drop-ins.
    machine.sh(
        "mkdir /etc/systemd/system/drover.service.d
        printf '[Service]\\nProtectHome=read-only\\n' >/etc/systemd/system/drover.service.d/home.conf; systemctl daemon-reload",
    );
    machine.sh(&format!("{CHECK}; systemctl restart drover"));
}
