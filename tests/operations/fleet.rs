//! Operating many tenants: the sorted list, and the commands and the console through a proxy that has a login.

use crate::browser::Browser;
use crate::operator::{READ_TOKEN, TOKEN, TOKENS, ask, envelope, eventually, session};
use crate::{Process, assert_ends, output, require, until};
use drover_client::Connection;
use drover_client::wire::id::GroupId;
use drover_test_support::proxy;
use drover_test_support::relay::{Banner, Relay, free_address, program};
use serde_json::{Value, json};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use tempfile::TempDir;

fn create(relay: &Relay, name: &str, limits: Value) -> Value {
    let body = json!({ "name": name, "limits": limits }).to_string();
    let created = ask(relay, TOKEN, "POST /workspaces", &body);
    assert_eq!(created.status, 201, "{created:?}");
    created.json()
}

/// A founded workspace, with some connections of its founder.
struct Tenant(Vec<Connection>, GroupId);

impl Tenant {
    async fn new(relay: &Relay, name: &str, limits: Value, count: usize) -> Self {
        let invite = create(relay, name, limits);
        let [link, code] = ["link", "code"].map(|field| invite[field].as_str().unwrap().to_owned());
        let (workspace, device) = relay.found_with(&Banner { link, code }, &[]).await;
        let mut connections = Vec::new();
        for _ in 0..count {
            connections.push(session(relay, &device, workspace.root()).await);
        }
        Self(connections, workspace.root())
    }

    /// Sends on each connection, and returns how many were refused.
    async fn send(&mut self, bytes: usize) -> usize {
        let mut refused = 0;
        for connection in &mut self.0 {
            refused += usize::from(connection.send_envelope(&envelope(self.1, bytes)).await.is_err());
        }
        refused
    }
}

/// The names on all pages of one workspace each.
fn names(relay: &Relay, query: &str) -> String {
    let (mut names, mut after) = (Vec::new(), String::new());
    loop {
        let page = ask(
            relay,
            TOKEN,
            &format!("GET /workspaces?{query}&limit=1&after={after}"),
            "",
        )
        .json();
        names.extend(page["workspaces"][0]["name"].as_str().map(str::to_owned));
        let Some(next) = page["next"].as_str() else {
            assert_eq!(page["total"], names.len(), "{query}");
            return names.join(" ");
        };
        after = next.to_owned();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_is_sorted_and_filtered_also_after_a_restart() {
    let mut relay = Relay::start(&[&TOKENS[..], &[("DROVER_SHARDS", "2")]].concat());
    let mut large = Tenant::new(&relay, "x-large", Value::Null, 1).await;
    let mut full = Tenant::new(&relay, "x-refused", json!({ "log_bytes": "1kB" }), 8).await;
    create(&relay, "x-idle", Value::Null);
    assert_eq!(names(&relay, "search=x-&sort=size"), "x-idle x-large x-refused");
    assert_eq!((large.send(50_000).await, full.send(500).await), (0, 6));

    // Each connection of the flood sends less than its neighbour's only one.
    let (first, mut refused) = {
        let (mut refused, flooding) = (6, std::cell::Cell::new(true));
        let flood = async {
            while flooding.get() {
                large.send(2000).await;
                refused += full.send(1000).await;
                tokio::task::yield_now().await;
            }
        };
        let mut top = relay.prepare(&["top"]);
        let watch = async {
            let frame = tokio::task::spawn_blocking(move || output(&mut top))
                .await
                .unwrap();
            flooding.set(false);
            frame
        };
        let (frame, ()) = tokio::join!(watch, flood);
        (frame, refused)
    };
    let mut rows = first.lines().skip_while(|line| !line.ends_with("WORKSPACE"));
    assert!(
        first.contains("backlogs summed") && rows.nth(1).unwrap().ends_with("x-refused"),
        "{first}"
    );
    let busiest = eventually(async || {
        refused += full.send(10_000).await;
        let page = ask(&relay, TOKEN, "GET /workspaces?sort=rate&limit=1", "").json();
        Some(page["workspaces"][0].clone()).filter(|first| first["rate"]["bytes_in_per_second"] != 0)
    });
    assert_eq!(busiest.await["name"], "x-refused");

    ask(
        &relay,
        TOKEN,
        "PATCH /workspaces/x-large",
        r#"{"state":"read_only"}"#,
    );
    drop((large, full));
    for is_restarted in [false, true] {
        if is_restarted {
            relay.restart_cleanly();
        }
        for (query, expected) in [
            ("sort=size", "x-large x-refused x-idle"),
            ("sort=traffic", "x-refused x-large x-idle"),
            ("sort=refusals&state=active", "x-refused x-idle"),
            ("state=read_only", "x-large"),
            ("state=suspended", ""),
        ] {
            assert_eq!(names(&relay, &format!("search=x-&{query}")), expected);
        }
        let counts = ask(&relay, TOKEN, "GET /workspaces/x-refused", "").json()["refusals"].take();
        let all: u64 = counts
            .as_object()
            .unwrap()
            .values()
            .filter_map(Value::as_u64)
            .sum();
        assert!(
            all == refused as u64 && counts["log_bytes"].as_u64() > Some(6),
            "{counts}"
        );
    }
    let listed = relay.command(&["workspace", "list", "--sort", "refusals", "--limit", "1"]);
    assert!(
        listed.starts_with("REFUSALS") && listed.ends_with("x-refused\n"),
        "{listed}"
    );
    assert!(relay.command(&["workspace", "list"]).contains(" read_only\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_workspace_nearest_to_its_own_limit_or_the_relay_s_is_the_fullest() {
    let mut relay = Relay::start(&[&TOKENS[..], &[("WEALD_RELAY_MAX_LOG_GB", "1")]].concat());
    for (name, limits, bytes) in [
        ("x-small", json!({ "log_bytes": "1kB" }), 900),
        ("x-large", json!({ "log_bytes": "100kB" }), 50_000),
        ("x-default", Value::Null, 90_000),
        ("x-boundless", json!({ "log_bytes": "unlimited" }), 100_000),
    ] {
        assert_eq!(Tenant::new(&relay, name, limits, 1).await.send(bytes).await, 0);
    }

    for is_restarted in [false, true] {
        if is_restarted {
            relay.restart_cleanly();
        }
        assert_eq!(
            names(&relay, "search=x-&sort=fullness"),
            "x-small x-large x-default x-boundless"
        );
    }
    let listed = relay.command(&["workspace", "list", "--sort", "fullness", "--limit", "1"]);
    assert!(
        listed.starts_with("FULL%") && listed.ends_with("x-small\n"),
        "{listed}"
    );
    assert_eq!(
        listed.lines().nth(1).unwrap().split_whitespace().next(),
        Some("90")
    );
}

/// nginx before the private listener, below a prefix. It decodes and resolves paths, and wants the login `ann:secret`.
struct Proxy {
    _process: Process,
    folder: TempDir,
    address: String,
}

impl Proxy {
    fn start(relay: &Relay) -> Self {
        let (folder, address, private) = (
            tempfile::tempdir().unwrap(),
            free_address(),
            relay.private_address(),
        );
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"));
        let config = format!(
            "daemon off; master_process off; pid pid; error_log log; events {{}} http {{ access_log off; {} server {{ \
             listen {address}; location /drover/ {{ auth_basic staff; auth_basic_user_file users; \
             proxy_pass http://{private}/; }} }} }}",
            temporary.concat()
        );
        std::fs::write(folder.path().join("config"), config).unwrap();
        std::fs::write(folder.path().join("users"), "ann:{PLAIN}secret\n").unwrap();
        let mut nginx = Command::new("nginx");
        nginx.args(["-e", "log", "-c", "config", "-p"]).arg(folder.path());
        let _process = Process(nginx.spawn().unwrap());
        until(|| std::net::TcpStream::connect(&address).is_ok());
        Self {
            _process,
            folder,
            address,
        }
    }

    fn url(&self, login: &str) -> String {
        format!("http://{login}{}/drover/", self.address)
    }
}

/// A command that reaches the relay's private listener through `path`.
fn command_through(path: &proxy::Proxy, line: &str) -> Command {
    let mut command = Command::new(program());
    command.env_clear().envs(TOKENS).args(line.split(' '));
    command.args(["--url", &format!("http://{}", path.address)]);
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn top_keeps_its_connection_to_a_url_and_replaces_one_that_is_closed() {
    let relay = Relay::start(&TOKENS);
    let path = proxy::Proxy::start(relay.private_address());
    // The second request for the nodes is the last of the five, and `top` fails without its answer.
    let asked = AtomicUsize::new(0);
    path.filter_requests(move |piece| !piece.starts_with(b"GET /nodes") || asked.fetch_add(1, SeqCst) != 1);

    assert!(output(&mut command_through(&path, "top")).starts_with("relay.example: "));
    assert_eq!(path.connections(), 2);
}

#[test]
fn a_token_may_have_letters_outside_ascii_but_no_control_character() {
    const SETTING: &str = "WEALD_RELAY_OPERATOR_TOKEN";
    const PASSPHRASE: &str = "Kühlschrank-0123456789abcdef";
    let relay = Relay::start(&[(SETTING, PASSPHRASE)]);
    relay.command(&["status"]);

    let list = |login: &str, token: &str| {
        let url = format!("http://{login}{}", relay.private_address());
        let mut command = Command::new(program());
        command.env_clear().env(SETTING, token);
        command.args(["workspace", "list", "--url", &url]);
        command
    };
    // With a proxy's login, the token travels in another header.
    for login in ["", "ann:secret@"] {
        output(&mut list(login, PASSPHRASE));
        assert_ends(&mut list(login, "0123456789\u{1}abcdef"), 78, "control character");
    }
}

/// Some load balancers refuse a POST without a length.
#[tokio::test(flavor = "multi_thread")]
async fn a_post_to_a_url_states_its_length_even_without_a_body() {
    let relay = Relay::start(&TOKENS);
    create(&relay, "a", Value::Null);
    let path = proxy::Proxy::start(relay.private_address());
    path.filter_requests(|piece| {
        !piece.starts_with(b"POST ") || String::from_utf8_lossy(piece).contains("\r\ncontent-length: 0\r\n")
    });

    let printed = output(&mut command_through(&path, "workspace invite a --json"));
    assert!(printed.parse::<Value>().unwrap()["code"].is_string());
}

#[test]
#[ignore = "needs nginx"]
fn commands_work_with_only_a_url_and_a_token() {
    require(&["nginx"]);
    let relay = Relay::start(&TOKENS);
    let proxy = Proxy::start(&relay);
    let (url, direct) = (
        proxy.url("ann:secret@"),
        format!("http://{}", relay.private_address()),
    );
    let command = |url: &str, token: Option<(&str, &str)>, line: &str| {
        let mut command = Command::new(program());
        command.env_clear().envs(token).current_dir(&proxy.folder);
        command.args(line.split(' ')).args(["--url", url]);
        command
    };
    let [operator, reader] = TOKENS.map(Some);
    let run = |line: &str| -> Value {
        let printed = output(&mut command(&url, operator, &format!("workspace {line} --json")));
        printed.parse().unwrap()
    };
    for name in ["..", "a/../b"] {
        assert!(run(&format!("new {name}"))["code"].is_string());
        let changed = run(&format!(
            "set {name} --log-bytes 10GB --media-bytes 1.5GiB --calls unlimited"
        ));
        let limits = ["log_bytes", "media_bytes", "calls"].map(|limit| changed["limits"][limit].as_u64());
        assert_eq!(limits, [10_000_000_000, 3 << 29, (1 << 53) - 1].map(Some));
        assert_eq!(run(&format!("show {name}"))["name"], name);
        assert_eq!(run(&format!("log {name}"))["entries"], json!([]));
    }
    assert_eq!(run("list")[0]["state"], "active");
    assert_eq!(run("delete a/../b --yes")["name"], "a/../b");
    assert!(output(&mut command(&direct, reader, "top")).starts_with("relay.example: "));

    let wrong = Some(("WEALD_RELAY_OPERATOR_TOKEN", "wrong"));
    let elsewhere = format!("http://{}", proxy.address);
    for (url, token, line, code, mention) in [
        (&*url, None, "workspace list", 78, "needs a token"),
        (&url, wrong, "top", 78, "does not accept"),
        (&url, reader, "workspace new c", 78, "can only read"),
        (
            &proxy.url("ann:wrong@"),
            operator,
            "workspace list",
            78,
            "valid login",
        ),
        (&elsewhere, operator, "workspace show ..", 69, "404"),
        (&url, operator, "workspace show c", 64, "no workspace"),
        (&url, operator, "workspace remove .. --yes", 64, "use delete"),
        ("localhost:9090", operator, "top", 64, "--url must be"),
    ] {
        assert_ends(&mut command(url, token, line), code, mention);
    }
    assert!(!proxy.folder.path().join("drover-data").exists());
    assert_eq!(ask(&relay, READ_TOKEN, "GET /workspaces/c", "").status, 404);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nginx, chromium"]
async fn the_console_works_behind_a_login_and_keeps_the_focus() {
    require(&["nginx", "chromium"]);
    let relay = Relay::start(&[&TOKENS[..], &[("WEALD_RELAY_MAX_LOG_GB", "10GiB")]].concat());
    let proxy = Proxy::start(&relay);
    create(&relay, "..", Value::Null);
    let mut tenant = Tenant::new(&relay, "z/b", json!({ "log_bytes": 100 }), 1).await;
    assert_eq!(tenant.send(200).await, 1);
    let mut page = Browser::open(&(proxy.url("ann:secret@") + "console"))
        .await
        .unwrap();
    page.fill("#token", TOKEN).await;
    page.click("#sign-in button").await;
    page.sees("#count", "3").await;
    let choose =
        |id: &str, value: &str| format!("($('#{id}').value = '{value}', $('#{id}').onchange(), true)");
    let focus_is_on = |name: &str| format!("document.activeElement.value === '{name}'");

    page.until("($('#tenants [value=\"z/b\"]').focus(), true)").await;
    page.until(&choose("order", "refusals")).await;
    page.until("all('#tenants .name')[0] === 'z/b'").await;
    page.until(&focus_is_on("z/b")).await;

    page.click("#tenants .name").await;
    page.sees("#refusals dt", "log bytes").await;
    page.until("$('[name=log_bytes]').placeholder === 'default: 10 GiB'")
        .await;
    page.fill("[name=media_bytes]", "Unlimited").await;
    page.click("#limits button").await;
    page.until("$('[name=media_bytes]').value === 'unlimited'").await;
    page.click("#states [value=suspended]").await;
    page.click("#suspension [type=reset]").await;
    page.click("#states [value=suspended]").await;
    page.until("!$('#suspension').hidden").await;
    assert_eq!(names(&relay, "state=suspended"), "");
    page.click("#suspension .danger").await;
    page.sees("#state", "suspended").await;
    page.click("#tenant [method=dialog] button").await;
    page.until(&focus_is_on("z/b")).await;

    // Its row goes, and no other button takes over.
    page.until(&choose("filter", "active")).await;
    page.sees("#count", "2").await;
    page.until("document.activeElement === $('#tenants table')").await;
    page.click("#tenants [value='..']").await;
    page.sees("#state", "unclaimed").await;
    assert!(page.faults.is_empty(), "{:#?}", page.faults);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nginx, chromium"]
async fn the_console_is_found_with_a_slash_below_a_prefix() {
    require(&["nginx", "chromium"]);
    let relay = Relay::start(&TOKENS);
    let proxy = Proxy::start(&relay);
    let url = proxy.url("ann:secret@") + "console/";
    let mut page = Browser::open(&url).await.unwrap();

    page.until("location.pathname === '/drover/console' && $('#token').checkVisibility()")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nginx, chromium"]
async fn the_console_does_not_show_the_source_of_a_proxys_error_page() {
    require(&["nginx", "chromium"]);
    let mut relay = Relay::start(&TOKENS);
    let proxy = Proxy::start(&relay);
    let url = proxy.url("ann:secret@") + "console";
    let mut page = Browser::open(&url).await.unwrap();
    page.fill("#token", TOKEN).await;
    page.click("#sign-in button").await;
    page.sees("#count", "1").await;

    relay.kill();
    let text = page
        .until("$('#tenants').innerText.includes('502 Bad Gateway') && document.body.innerText")
        .await;
    assert!(!text.to_string().contains('<'), "{text}");
}
