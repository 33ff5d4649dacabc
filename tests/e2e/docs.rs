//! The manual agrees with the repository and with the program.

use drover_test_support::manual::{
    assert_links_resolve, between, files, follow_tutorial, path_with, tutorial_shell,
};
use drover_test_support::relay::{Process, Relay, example, program};
use drover_test_support::wait::until;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

#[test]
fn links_and_paths_in_pages_resolve() {
    assert_links_resolve(root());

    let mut broken = Vec::new();
    for page in files(root(), &["md"]) {
        let (text, folder) = (read(&page), page.parent().unwrap());
        let is_source =
            |word: &&str| word.ends_with(".rs") && word.contains('/') && !word.contains([' ', '*']);
        for path in text.split('`').filter(is_source) {
            if !root().join(path).exists() && !folder.join(path).exists() {
                broken.push(format!("{}: {path}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn sources_cite_only_pages_of_this_repository_and_rfcs() {
    let mut broken = Vec::new();
    for file in files(root(), &["rs", "json", "toml", "md"]) {
        // The descriptions of settings link from the page that is made of them.
        let exists = |page: &str| {
            [root(), &root().join("docs/reference"), file.parent().unwrap()]
                .iter()
                .any(|base| base.join(page).exists())
        };
        let text = read(&file);
        if !text.contains(".md") && !text.contains('\u{a7}') {
            continue;
        }
        for line in text.lines() {
            let words = line.split(|c: char| !c.is_alphanumeric() && !"/.-_".contains(c));
            let mut pages = words
                .map(|word| word.trim_end_matches('.'))
                .filter(|word| word.len() > 3 && word.ends_with(".md"));
            let cites_section = line.contains('\u{a7}') && !line.contains("RFC");
            let is_prose = line.contains("//") || line.contains("\"spec\"");
            if cites_section || (is_prose && line.contains(".md") && !pages.all(exists)) {
                broken.push(format!("{}: {line}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// The index has only a few reading paths, so the contents are the one way to many pages.
#[test]
fn the_contents_list_every_page() {
    let manual = root().join("docs");
    let contents = manual.join("SUMMARY.md");
    let text = read(&contents);
    let listed: BTreeSet<_> = between(&text, "](", ")").map(|link| manual.join(link)).collect();

    let mut missing = files(&manual, &["md"]);
    missing.retain(|page| *page != contents && !listed.contains(page));
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:#?}");
    assert!(read(manual.join("README.md")).contains("](SUMMARY.md)"));
}

#[test]
fn the_page_of_routes_lists_exactly_the_private_ones() {
    let mut sources = files(&root().join("src/server"), &["rs"]);
    sources.extend(files(&root().join("src/protocols/weald/blob"), &["rs"]));
    sources.push("src/protocols/federation/hub.rs".into());
    let code = String::from_iter(sources.iter().map(read));
    let code: String = code.split_whitespace().collect();
    let routes: BTreeSet<_> = between(&code, ".route(\"/", "\"")
        .chain(between(&code, "PATH:&str=\"/", "\""))
        .filter(|route| !route.starts_with("peer/"))
        .collect();
    assert_eq!(
        routes,
        between(&read("docs/reference/monitoring.md"), "\n| `/", "`").collect()
    );
    let description: serde_json::Value = read("src/server/private/openapi.json").parse().unwrap();
    let described = description["paths"].as_object().unwrap().keys();
    assert_eq!(routes, described.map(|path| &path[1..]).collect(), "openapi.json");
}

#[test]
fn the_page_of_metrics_is_what_a_relay_serves() {
    const HEAD: &str = "| Metric | Type | Meaning |\n| --- | --- | --- |\n";
    let relay = Relay::start_embedded(&[("WEALD_RELAY_TLS", "dev"), ("DROVER_QUIC_LISTEN", "127.0.0.1:0")]);
    let metrics = relay.private("/metrics");
    let families = between(&metrics, "# HELP ", "\n").zip(between(&metrics, "# TYPE ", "\n"));
    let rows: BTreeSet<String> = families
        .map(|(help, kind)| {
            let (name, help) = help.split_once(' ').unwrap();
            format!("| `{name}` |{} | {help} |\n", kind.strip_prefix(name).unwrap())
        })
        .collect();
    let page = read("docs/reference/monitoring.md");
    let expected = [page.split_once(HEAD).unwrap().0, HEAD, &String::from_iter(rows)].concat();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(root().join("docs/reference/monitoring.md"), expected).unwrap();
    }
    assert_eq!(page, expected, "UPDATE_DOCS=1 rewrites the page");
}

#[test]
fn the_quick_start_works_twice_in_one_folder() {
    let page = root().join("docs/start/quickstart.md");
    let home = tempfile::tempdir().unwrap();
    // Building the app needs Node, and the commands only need its folder. The package's test has the real app.
    let app = home.path().join("drover-app");
    std::fs::create_dir(&app).unwrap();
    std::fs::write(app.join("index.html"), "").unwrap();

    let mut shell = tutorial_shell(&page, program(), home.path());
    follow_tutorial(&page, &mut shell);
    follow_tutorial(&page, &mut shell);
}

#[test]
fn the_quick_start_ends_with_the_reason_if_the_relay_cannot_start() {
    let page = root().join("docs/start/quickstart.md");
    let home_without_app = tempfile::tempdir().unwrap();

    let output = tutorial_shell(&page, program(), home_without_app.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("DROVER_APP"),
        "{output:?}"
    );
}

#[test]
fn the_check_of_a_proxy_works() {
    let relay = Relay::start(&[]);
    let page = read("docs/operating/certificates.md");
    let check = between(&page, "```sh\n", "```").find(|block| block.contains("wss://"));
    let check = check
        .unwrap()
        .replace("wss://relay.example", &relay.url().to_string());

    let drover = relay.prepare(&[]);
    let output = Command::new("sh")
        .args(["-ec", &check])
        .current_dir(relay.data.path())
        .env_clear()
        .envs(drover.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .env("PATH", path_with(program()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_first_benchmark_works() {
    let page = root().join("docs/start/first-benchmark.md");
    let home = tempfile::tempdir().unwrap();
    follow_tutorial(&page, &mut tutorial_shell(&page, program(), home.path()));
}

/// Connects the tutorial's three machines, of which the shell's own network namespace is the server. `on MACHINE SCRIPT`
/// runs a script on one of them, and `leave MACHINE SCRIPT WORDS` leaves it running once it has printed these words.
const THREE_MACHINES: &str = r#"
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add lan up type bridge
ip address add 10.0.0.1/24 dev lan
for machine in 2 3; do
  ip netns add $machine
  ip link add to$machine up master lan type veth peer name eth0 netns $machine
  nsenter --net=/run/netns/$machine sh -ec "ip address add 10.0.0.$machine/24 dev eth0; ip link set eth0 up"
done
ln -s /proc/$$/ns/net /run/netns/1

on() { nsenter --net=/run/netns/$1 sh -ec "sudo() { \"\$@\"; }; . ./$2"; }
leave() {
  on $1 $2 >$2.log 2>&1 &
  until grep -qs "$3" $2.log; do kill -0 $! || { cat $2.log; exit 1; }; sleep 0.1; done
}
"#;

/// The blocks run as written, except that the search is short and light: the relay's limit on calls ends it.
#[test]
#[ignore = "needs the emulated link, unshare, nsenter, sysctl"]
fn the_benchmark_of_a_server_works_in_three_network_namespaces() {
    const LIGHT: &str =
        "--calls 4 --participants 2 --frames 10 --seconds 0.3 --runs 1 --until-p99 60000 --json a.json";
    let page = read("docs/start/benchmark-server.md");
    let folder = tempfile::tempdir().unwrap();

    let mut script = THREE_MACHINES.to_owned();
    for (number, block) in between(&page, "```sh\n", "```").enumerate() {
        let light = block
            .replace("CALLS=1000000", "CALLS=7")
            .replace("bench capacity", &format!("bench capacity {LIGHT}"));
        std::fs::write(folder.path().join(number.to_string()), light).unwrap();

        let machines: &[u8] = match block.lines().next().unwrap() {
            "# On the server" => &[1],
            "# On the first generator" => &[2],
            "# On the second generator" => &[3],
            "# On both generators" => &[2, 3],
            other => panic!("{other:?} names no machine"),
        };
        for machine in machines {
            script += &if block.contains("drover serve") {
                format!("leave {machine} {number} 'invite code'\n")
            } else if block.contains("bench generator") {
                format!("leave {machine} {number} 'waiting for'\n")
            } else {
                format!("on {machine} {number}\n")
            };
        }
    }

    // The namespace of process ids ends the relay and the generator together with the shell.
    let mut shell = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        shell.arg("--map-root-user");
    }
    let output = shell
        .args([
            "--net",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "sh",
            "-ec",
            &script,
        ])
        .current_dir(folder.path())
        .env_clear()
        .env("PATH", path_with(program()))
        .env("DROVER_SHARDS", "4")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let expected = between(&page, "```text\n", "\n```").next().unwrap();
    assert!(
        output.status.success() && printed.contains(expected),
        "{output:?}"
    );
    for line in [
        "\nRelay: ",
        "\nShards of media-saturated: ",
        "\nWarning: ",
        "\n6 voice calls",
    ] {
        assert!(printed.contains(line), "{line}: {printed}");
    }

    let report: serde_json::Value = read(folder.path().join("a.json")).parse().unwrap();
    for shard in 0..4 {
        let cores = &report["rows"][0]["median"][format!("shard_{shard}_cores")];
        assert!(cores.as_f64().unwrap() > 0.0, "{printed}");
    }
}

#[test]
fn the_rust_tutorial_shows_the_example() {
    let example = read("examples/first_client.rs");
    let (_comment, code) = example.split_once("\n\n").unwrap();

    let page = read("docs/clients/rust.md");
    assert_eq!(between(&page, "```rust\n", "```").next(), Some(code));
}

#[test]
fn the_rust_tutorial_works() {
    let example = example("first_client");
    let relay = Relay::start(&[]);
    let url = format!("ws://{}", relay.address());
    let mut client = Process::start(Command::new(example).args([&url, &relay.link, &relay.code])).unwrap();
    let status = until(|| client.try_wait().unwrap());
    assert!(status.success(), "{status}");

    let page = read("docs/clients/rust.md");
    let printed = std::io::read_to_string(client.stdout.take().unwrap()).unwrap();
    assert_eq!(between(&page, "```text\n", "```").next(), Some(printed.as_str()));
}
