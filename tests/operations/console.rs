//! A tenant's life on a running relay: in the console, with the commands, and by the manual's `curl` lines.

mod changes;
mod identity;
mod lists;
mod names;
mod outages;
mod steps;

use crate::browser::Browser;
use crate::operator::{ask, session};
use crate::{assert_ends, until};
use drover_client::wire::id::{CallId, GroupId};
use drover_client::{Call, Connection, Hello, SealedEnvelope, call};
use drover_test_support::environment::isolated;
use drover_test_support::relay::{Banner, Relay, program};
use drover_test_support::wait::soon;
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

const TOKEN: &str = "the-operator-token-of-this-test-0123456789";
const READ_TOKEN: &str = "the-read-only-token-of-this-test-0123456789";
/// Markup, with what is special in a URL and in a spreadsheet.
const MARKUP: &str = r#"=<img src=x onerror="document.body.remove()"><b>a/b?c&d#%20+'</b>"#;

fn start() -> Relay {
    Relay::start(&[
        ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
        ("DROVER_READ_TOKEN", READ_TOKEN),
        ("DROVER_SHARDS", "2"),
    ])
}

/// The JSON of `drover workspace`.
fn workspace(relay: &Relay, arguments: &[&str]) -> Value {
    let printed = relay.command(&[&["workspace"], arguments, &["--json"]].concat());
    printed.parse().unwrap()
}

/// The founder of a workspace, on one connection that is never reopened.
struct Founder {
    connection: Connection,
    root: GroupId,
}

impl Founder {
    async fn new(relay: &Relay, link: &Value, code: &Value) -> Self {
        let [link, code] = [link, code].map(|text| text.as_str().unwrap().to_owned());
        let (workspace, identity) = relay.found_with(&Banner { link, code }, &[]).await;
        let root = workspace.root();
        let connection = Connection::connect(&relay.endpoint(), &identity, &Hello::groups([root])).await;
        Self {
            connection: connection.unwrap(),
            root,
        }
    }

    async fn send(&mut self) {
        let envelope = SealedEnvelope::new(self.root, 1, fastrand::u128(..).to_be_bytes().to_vec());
        self.connection.send_envelope(&envelope.unwrap()).await.unwrap();
    }

    async fn await_close(&mut self) {
        soon(async { while self.connection.recv().await.is_ok() {} }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_tenant_named_in_markup_is_managed_in_the_console() {
    let relay = start();
    let mut page = Browser::open(&format!("http://{}/console", relay.private_address()))
        .await
        .expect("chromium is installed");
    let shown = || workspace(&relay, &["show", MARKUP]);
    sign_in(&mut page, "wrong").await;
    page.sees("#sign-in .error", "The relay does not accept that token.")
        .await;
    sign_in(&mut page, TOKEN).await;
    page.sees("#health", "live").await;

    page.click("#new").await;
    page.fill("#new-name", MARKUP).await;
    page.click("#create button").await;
    let invite = page.until("$('#invite dd') && all('#invite dd')").await;
    page.click("#creation [method=dialog] button").await;
    let mut founder = Founder::new(&relay, &invite[0], &invite[1]).await;
    founder.send().await;

    // Rates need two samples, and the commit must fall between two.
    page.until("all('#plots b')[0] === '1' && all('#plots b')[6].endsWith('%')")
        .await;
    founder.send().await;
    page.until("[1, 5].every(plot => /^peak [0-9.]*[1-9]/.test(all('#plots .axis :last-child')[plot]))")
        .await;

    page.sees("#connections .name", MARKUP).await;
    page.click("#connections .name").await;
    page.sees("#name", MARKUP).await;
    page.until("all('#usage dd')[5] === '2'").await;
    page.fill("[name=log_bytes]", "much").await;
    page.click("#limits button").await;
    page.sees("#tenant .error", "Log: \"much\" is not a size such as 500 MiB.")
        .await;
    page.fill("[name=log_bytes]", "1.5 Gi").await;
    page.fill("[name=calls]", "3").await;
    page.fill("[name=devices]", "5").await;
    page.click("#limits button").await;
    page.sees("#saved", "Saved").await;
    let limits = shown()["limits"].take();
    assert!(
        limits["log_bytes"] == 3 << 29 && limits["calls"] == 3 && limits["media_bytes"].is_null(),
        "{limits}"
    );
    assert_eq!(limits["devices"], 5);
    page.until("$('[name=log_bytes]').value === '1536 MiB'").await;
    page.fill("[name=calls]", "").await;
    page.click("#limits button").await;
    page.sees("#saved", "Saved").await;
    assert!(shown()["limits"]["calls"].is_null());

    page.click("#tenant .close").await;
    founder.await_close().await;
    for (state, badge) in [("read_only", "read-only"), ("suspended", "suspended")] {
        page.click(&format!("#states [value={state}]")).await;
        if state == "suspended" {
            page.click("#suspension .danger").await;
        }
        page.sees("#state", badge).await;
        assert_eq!(shown()["state"], state);
    }
    page.until("!$('body > :not(header) img, #name b, td b')").await;
    page.click("#tenant [method=dialog] button").await;

    let bill = export_usage(&mut page).await;
    let start = format!("\"'{}\",suspended,", MARKUP.replace('"', "\"\""));
    let row = bill
        .lines()
        .find_map(|line| line.strip_prefix(&start))
        .expect(&bill);
    assert_eq!(row.split(',').nth(5), Some("2"), "{bill}");

    // With the relay's own workspace, these fill a page and leave two for the next.
    for number in 10..22 {
        workspace(&relay, &["new", &format!("team-{number}")]);
    }
    page.sees("#tenants .name", "team-19").await;
    page.click("#next").await;
    page.until("all('#tenants .name').join() === 'team-20,team-21' && $('#next').disabled")
        .await;
    page.fill("#search", "c&d#%20+").await;
    page.until(&format!("all('#tenants .name').join() === {}", json!(MARKUP)))
        .await;

    page.click("#sign-out").await;
    sign_in(&mut page, READ_TOKEN).await;
    page.click("#tenants .name").await;
    page.sees("#state", "suspended").await;
    page.until("!$('#view-only').hidden && !$('[data-changes]:enabled')")
        .await;
    page.click("#tenant [method=dialog] button").await;
    page.click("#sign-out").await;
    sign_in(&mut page, TOKEN).await;

    page.click("#tenants .name").await;
    page.click("#delete button").await;
    page.until("$('#tenant .error').textContent.startsWith('Nothing was deleted')")
        .await;
    page.fill("#confirmation", MARKUP).await;
    page.click("#delete button").await;
    page.until("$('#state').textContent === 'deleted' && all('#usage dd')[5] === '2'")
        .await;
    assert_ends(
        &mut relay.prepare(&["workspace", "show", MARKUP]),
        64,
        "no workspace",
    );

    drop(relay);
    page.sees("#health", "no answer; retrying").await;
    assert!(page.faults.is_empty(), "{:#?}", page.faults);
}

async fn sign_in(page: &mut Browser, token: &str) {
    page.fill("#token", token).await;
    page.click("#sign-in button").await;
}

/// Presses "Export usage", and returns the text of the downloaded file, which it then deletes.
async fn export_usage(page: &mut Browser) -> String {
    page.click("#export").await;
    let download = || {
        let files = page.downloads().read_dir().ok()?.flatten();
        let mut paths = files.map(|entry| entry.path());
        let path = paths.find(|path| path.extension().is_some_and(|end| end == "csv"))?;
        let text = std::fs::read_to_string(&path).ok()?;
        (!text.is_empty()).then_some((path, text))
    };
    until(|| download().is_some());

    let (path, text) = download().unwrap();
    std::fs::remove_file(path).unwrap();
    text
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn exported_usage_has_a_byte_order_mark_only_if_a_name_is_not_ascii() {
    let relay = start();
    let mut page = open_console(&relay).await;
    page.sees("#health", "live").await;
    let plain = export_usage(&mut page).await;
    assert!(plain.starts_with("name,state,"), "{plain:?}");

    workspace(&relay, &["new", "bäckerei-müller"]);
    let marked = export_usage(&mut page).await;
    assert!(marked.starts_with("\u{feff}name,state,"), "{marked:?}");
    assert!(marked.contains("\r\n\"bäckerei-müller\","), "{marked:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_search_ignores_case_and_accents() {
    let relay = start();
    let undecomposed = ["Łódź", "Tromsø", "Đà Nẵng", "Ærø"];
    let names = ["Café Müller", "Große Straße", "İstanbul", "Αθήνα", "Rene\u{301}e"];
    for name in names.into_iter().chain(undecomposed) {
        workspace(&relay, &["new", name]);
    }
    let mut page = open_console(&relay).await;

    for (search, name) in [
        ("müller", "Café Müller"),
        ("STRASSE", "Große Straße"),
        ("CAFÉ", "Café Müller"),
        ("istanbul", "İstanbul"),
        ("ΑΘΗΝΑ", "Αθήνα"),
        ("cafe\u{301} muller", "Café Müller"),
        ("renée", "Rene\u{301}e"),
        ("lodz", "Łódź"),
        ("tromso", "Tromsø"),
        ("da nang", "Đà Nẵng"),
        ("aero", "Ærø"),
        ("łódź", "Łódź"),
    ] {
        page.fill("#search", search).await;
        page.until(&format!("all('#tenants .name').join() === '{name}'"))
            .await;
    }
}

#[test]
fn the_search_keeps_the_marks_that_are_no_accents() {
    let relay = start();
    let names = [
        "バス",
        "パス",
        "ハス",
        "กุ้ง",
        "กง",
        "कर्म",
        "करम",
        "한",
        "하",
        "שָׁלוֹם",
    ];
    for name in names {
        workspace(&relay, &["new", name]);
    }

    // The points of Hebrew are optional, as accents are.
    let others = [("ハ\u{3099}ス", "バス"), ("שלום", "שָׁלוֹם")];
    for (search, name) in names.map(|name| (name, name)).into_iter().chain(others) {
        let encoded: Vec<_> = search.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let request = format!("GET /workspaces?search={}", encoded.concat());
        let found = ask(&relay, TOKEN, &request, "").json();
        assert_eq!(found["total"], 1, "{search}");
        assert_eq!(found["workspaces"][0]["name"], name);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_token_in_curly_quotes_is_refused_as_a_token() {
    let relay = start();
    let url = format!("http://{}/console", relay.private_address());
    let mut page = Browser::open(&url).await.expect("chromium is installed");

    sign_in(&mut page, &format!("“{TOKEN}”")).await;
    let error = page.until("$('#sign-in .error').textContent").await;
    assert_eq!(
        error,
        "The relay does not accept that token. Try it without the quotation marks."
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_replaced_token_signs_out_with_the_reason() {
    const NEW_TOKEN: &str = "the-token-that-replaces-the-first-0123456789";
    let mut relay = start();
    let mut page = open_console(&relay).await;
    page.sees("#health", "live").await;

    relay.set("WEALD_RELAY_OPERATOR_TOKEN", NEW_TOKEN);
    relay.kill_and_restart();
    page.until("$('#sign-in').innerText.includes('no longer accepts your token')")
        .await;

    sign_in(&mut page, NEW_TOKEN).await;
    page.click("#sign-out").await;
    page.until("!$('#sign-in').hidden && !$('#sign-in .error').textContent")
        .await;
}

/// Opens the console and signs in as the operator.
async fn open_console(relay: &Relay) -> Browser {
    let url = format!("http://{}/console", relay.private_address());
    let mut page = Browser::open(&url).await.expect("chromium is installed");
    sign_in(&mut page, TOKEN).await;
    page
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_frames_of_a_call_count_as_fan_out() {
    let relay = start();
    let banner = Banner {
        link: relay.link.clone(),
        code: relay.code.clone(),
    };
    let (workspace, device) = relay.found_with(&banner, &[]).await;
    let root = workspace.root();
    let join = async |kind| {
        let connection = session(&relay, &device, root).await;
        let joining = Call::join(connection, CallId([1; 16]), root, 1, kind, b"");
        joining.await.unwrap()
    };
    let mut speaker = join(call::OFFER).await;
    let mut listener = join(call::ANSWER).await;

    // The call is the relay's only traffic, and goes on until the test ends.
    tokio::spawn(async move {
        let mut pace = tokio::time::interval(Duration::from_millis(50));
        for seq in 0.. {
            pace.tick().await;
            if speaker.send([1; 4], seq, b"audio").await.is_err() {
                break;
            }
        }
    });
    tokio::spawn(async move { while listener.next().await.is_ok() {} });

    let mut page = open_console(&relay).await;
    page.until("all('#plots b')[4] === '1' && parseFloat(all('#plots b')[2]) > 0")
        .await;
    let frame = relay.command(&["top"]);
    assert!(
        frame.contains(" fan-out ") && !frame.contains(" fan-out 0/s"),
        "{frame}"
    );
}

/// Waits until a script's value is truthy at each width, from a desktop's to a small phone's.
async fn holds_at_any_width(page: &mut Browser, script: &str) {
    for width in [1400, 1280, 1200, 768, 600, 390, 320] {
        page.resize(width).await;
        page.until(&format!("innerWidth === {width} && {script}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn the_search_box_shows_its_whole_placeholder() {
    let relay = start();
    let mut page = open_console(&relay).await;

    // Only a value that is too wide makes the box scroll, so the placeholder is measured as one.
    let placeholder = page.until("$('#search').placeholder").await;
    page.fill("#search", placeholder.as_str().unwrap()).await;
    holds_at_any_width(&mut page, "$('#search').scrollWidth <= $('#search').clientWidth").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_failure_and_its_advice_are_on_the_screen() {
    let relay = start();
    let mut client = TcpStream::connect(relay.address()).unwrap();
    client.write_all(b"this is no request\r\n\r\n").unwrap();
    let mut page = open_console(&relay).await;
    page.until("$('#failures .advice').textContent").await;

    let cells_fit = "[...document.querySelectorAll('#failures td')]\
        .every(cell => cell.checkVisibility() && cell.getBoundingClientRect().right <= innerWidth)";
    holds_at_any_width(&mut page, cells_fit).await;
}

#[test]
fn the_console_is_public_and_its_figures_are_not() {
    let relay = start();
    for path in ["/console", "/console/main.js"] {
        let file = relay.private(path);
        assert!(
            file.starts_with("HTTP/1.1 200") && file.contains("content-security-policy: default-src 'none'")
        );
        assert!(!file.contains("relay.example") && !file.contains("unsafe-"));
    }
    for (path, status) in [
        ("/console/unknown.js", 404),
        ("/nodes", 401),
        ("/peer/figures", 404),
    ] {
        assert!(
            relay.private(path).starts_with(&format!("HTTP/1.1 {status}")),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_managed_with_commands() {
    // It would reverse the rest of its line.
    const NAME: &str = "a&b/c\u{202e}";
    const ESCAPED: &str = "a&b/c\\u202e";
    let mut relay = start();
    let invite = workspace(&relay, &["new", NAME]);
    assert_eq!(workspace(&relay, &["new", NAME]), json!({ "existed": true }));
    let mut founder = Founder::new(&relay, &invite["link"], &invite["code"]).await;
    founder.send().await;

    let changed = workspace(
        &relay,
        &["set", NAME, "--log-bytes", "2GiB", "--connections", "9"],
    );
    assert!(changed["limits"]["log_bytes"] == 2_u64 << 30 && changed["limits"]["connections"] == 9);
    let changed = workspace(&relay, &["set", NAME, "--connections", "default"]);
    assert!(changed["limits"]["log_bytes"] == 2_u64 << 30 && changed["limits"]["connections"].is_null());
    let words = |arguments: &[&str]| {
        let printed = relay.command(arguments);
        Vec::from_iter(printed.split_whitespace()).join(" ")
    };
    let shown = words(&["workspace", "show", NAME]);
    assert!(
        shown.contains(" envelopes 1 ") && shown.contains(" log bytes 2147483648"),
        "{shown}"
    );

    let first = workspace(&relay, &["list", "--limit", "1"]);
    assert!(
        first["workspaces"][0]["usage"]["envelopes"] == 1 && first["next"] == NAME,
        "{first}"
    );
    let rest = workspace(&relay, &["list", "--after", NAME]);
    assert!(
        rest["workspaces"][0]["name"] == "relay.example" && rest["next"].is_null(),
        "{rest}"
    );
    let found = words(&["workspace", "list", "--search", "&b"]);
    assert!(
        found.contains("NAME active ") && found.ends_with(ESCAPED),
        "{found}"
    );

    until(|| workspace(&relay, &["connections", NAME])["total"] == 1);
    let id = workspace(&relay, &["connections", NAME])["connections"][0]["id"].take();
    let id = id.as_str().unwrap();
    assert!(words(&["workspace", "connections"]).contains(id));
    let frame = relay.command(&["top"]);
    assert!(
        frame.starts_with("relay.example: ") && !frame.contains('\x1b'),
        "{frame}"
    );
    assert_eq!(
        (frame.matches(ESCAPED).count(), frame.matches('%').count()),
        (2, 2),
        "{frame}"
    );
    for frame in frames_in_a_terminal(&relay) {
        assert!(frame.contains(ESCAPED) && frame.lines().count() <= 16, "{frame}");
    }
    workspace(&relay, &["disconnect", id]);
    founder.await_close().await;

    let refused = |arguments: &[&str], code, mention| {
        assert_ends(
            relay.prepare(&["workspace"]).args(arguments).stdin(Stdio::null()),
            code,
            mention,
        );
    };
    refused(&["set", NAME], 64, "--state");
    refused(&["set", NAME, "--calls", "1GiB"], 64, "--calls");
    refused(&["set", "unknown", "--calls", "1"], 64, "no such workspace");
    refused(&["list", "--limit", "0"], 64, "limit");
    refused(&["disconnect", "unknown"], 64, "connection");
    refused(&["delete", NAME], 64, "nothing was deleted");
    assert_eq!(
        workspace(&relay, &["set", NAME, "--state", "suspended"])["state"],
        "suspended"
    );
    assert_eq!(
        workspace(&relay, &["delete", NAME, "--yes"])["usage"]["envelopes"],
        1
    );
    until(|| workspace(&relay, &["list", "--search", NAME])["workspaces"] == json!([]));

    relay.kill();
    assert_ends(&mut relay.prepare(&["top"]), 69, "no answer");
}

/// Two whole frames of `drover top` in a terminal of 16 lines, which `script` provides. None without that program.
fn frames_in_a_terminal(relay: &Relay) -> Vec<String> {
    let settings = relay.prepare(&[]);
    let started = Command::new("script")
        .args([
            "-qfc",
            "stty rows 16; exec \"$DROVER\" top --interval 1",
            "/dev/null",
        ])
        .envs(
            settings
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .envs([("DROVER", program()), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let Ok(mut terminal) = started else {
        eprintln!("skipped: script is not installed");
        return Vec::new();
    };
    let (mut screen, mut output) = (String::new(), terminal.stdout.take().unwrap());
    while screen.matches("\x1b[J").count() < 2 {
        let mut bytes = [0; 4096];
        let read = output.read(&mut bytes).unwrap();
        assert!(read > 0, "{screen}");
        screen += &String::from_utf8_lossy(&bytes[..read]);
    }
    // The program ends with its terminal.
    terminal.kill().unwrap();
    terminal.wait().unwrap();
    screen
        .split("\x1b[H")
        .skip(1)
        .take(2)
        .map(str::to_owned)
        .collect()
}

#[test]
#[ignore = "needs curl"]
fn the_manuals_walk_through_works_as_written() {
    Command::new("curl")
        .arg("--version")
        .output()
        .expect("curl is installed");
    let (relay, page) = (start(), include_str!("../../docs/operating/hosting.md"));
    let section = page.split_once("## A tenant's life").unwrap().1;
    let script = section.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let done = isolated("sh")
        .args(["-ec", &script.replace("127.0.0.1:9090", &relay.private_address())])
        .env("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
    let answers = serde_json::Deserializer::from_slice(&done.stdout).into_iter::<Value>();
    let answers = Vec::from_iter(answers.map(Result::unwrap));
    for (answer, (field, value)) in answers[1..].iter().zip([
        ("/limits/connections", json!(50)),
        ("/workspaces/0/rate/bytes_in_per_second", json!(0)),
        ("/state", json!("suspended")),
        ("/workspaces/1/usage/envelopes", json!(0)),
        ("/state", json!("deleting")),
    ]) {
        assert_eq!(answer.pointer(field), Some(&value), "{answer}");
    }
    assert!(
        answers.len() == 6 && answers[0]["code"].is_string(),
        "{answers:?}"
    );
}
