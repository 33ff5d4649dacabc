//! `drover conform` against the program itself, whole and in both forms; and against a relay that is broken in ten
//! ways, each of which it has to notice.

use crate::sabotage::{self, Sabotage};
use drover_client::invites::{InviteDraft, create_invite};
use drover_client::joining::SealedBundle;
use drover_client::{Connection, Hello, InviteLink};
use drover_test_support::environment::isolated;
use drover_test_support::proxy::{NEVER, Proxy};
use drover_test_support::relay::{Banner, Relay, banner, program, test_database};
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::until;
use drover_vectors::script::Script;
use drover_vectors::{ANSWER_TIMEOUT, Form, Invite, Mode, Options, Report, Target, Verdict, conform};
use serde_json::Value as Json;
use std::assert_matches;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Output, Stdio};
use std::thread;
use std::time::Duration;

/// A broken rule is reported with its reason and gives exit code 1, unless the rule is specific to Drover.
#[test]
fn what_counts_decides_the_exit_code() {
    let relay = Relay::start(&[]);
    for (level, code) in [("", 1), (r#""level": "drover","#, 0)] {
        let folder = tempfile::tempdir().unwrap();
        let script = r#"{"rule": "x.never", LEVEL "text": "a query stores a wrap", "spec": "nowhere",
            "steps": [["a", "opens"], ["a", "sends", {"ACCESS_QUERY": {}}], ["a", "gets", {"WRAP_STORED": {}}]]}"#;
        let file = format!(r#"{{"scripts": [{}]}}"#, script.replace("LEVEL", level));
        std::fs::write(folder.path().join("mine.json"), file).unwrap();
        let said = relay.command(&["workspace", "new", &format!("w{code}.example")]);
        let said: Vec<String> = said.lines().map(str::to_owned).collect();
        let Banner { link, code: word } = banner(&said).unwrap();
        let mut command = isolated(program());
        command
            .arg("conform")
            .arg(relay.url().to_string())
            .arg("--scripts")
            .arg(folder.path());
        let done = command.args(["--invite", &link, &word]).output().unwrap();
        let table = String::from_utf8_lossy(&done.stdout);
        assert_eq!(
            done.status.code(),
            Some(code),
            "{table}{}",
            String::from_utf8_lossy(&done.stderr)
        );
        assert!(
            table.contains("FAILED") && table.contains("ACCESS_STATE"),
            "{table}"
        );
    }
}

/// An invite is good for one run, so what could lose that run is found out before it is redeemed: a report that can't be
/// written, scripts without a rule.
#[test]
fn an_invite_is_not_spent_on_a_run_without_a_report() {
    let relay = Relay::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing").join("report");
    let conform = |option: &str, value: &Path| {
        let mut command = isolated(program());
        command.arg("conform").arg(relay.url().to_string());
        command.args(["--invite", &relay.link, &relay.code]);
        command.args(["--only", "connect.selects-version"]);
        command.arg(option).arg(value).output().unwrap()
    };
    for (option, value, code) in [
        ("--json", missing.as_path(), 74),
        ("--junit", &missing, 74),
        ("--scripts", folder.path(), 78),
    ] {
        assert_eq!(conform(option, value).status.code(), Some(code), "{option}");
    }
    let json = folder.path().join("conform.json");
    let done = conform("--json", &json);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    assert_ne!(std::fs::metadata(&json).unwrap().len(), 0);
}

#[test]
fn a_report_named_with_a_dash_is_printed_alone() {
    let relay = Relay::start(&[]);
    let mut command = relay.prepare(&["conform", &relay.url().to_string(), "--json", "-"]);
    command.args(["--invite", &relay.link, &relay.code, "--only", "websocket.ping"]);

    let done = command.output().unwrap();
    assert!(serde_json::from_slice::<Json>(&done.stdout).is_ok(), "{done:?}");
    assert!(!relay.data.path().join("-").exists());
}

/// A connection may send 120 CALL frames a minute, which do not fill a quarter of 480 calls.
#[test]
fn the_share_of_calls_is_judged_by_the_relays_own_limit() {
    for (calls, is_skipped) in [("3", false), ("479", false), ("480", true)] {
        let relay = Relay::start(&[("WEALD_RELAY_MAX_CONCURRENT_CALLS", calls)]);
        let mut command = relay.prepare(&["conform", &relay.url().to_string(), "--strict"]);
        command.args(["--invite", &relay.link, &relay.code, "--only", "call.share"]);

        let done = command.output().unwrap();
        let table = String::from_utf8_lossy(&done.stdout);
        assert!(done.status.success(), "{calls}: {done:?}");
        assert_eq!(
            table.contains("limit is not reached"),
            is_skipped,
            "{calls}: {table}"
        );
    }
}

/// Returns the command's standard error, and asserts that it is one line.
fn sentence(done: &Output) -> String {
    let said = String::from_utf8_lossy(&done.stderr).into_owned();
    assert_eq!(said.trim_end().lines().count(), 1, "{said}");
    said
}

/// Whatever is wrong with an invite, one sentence says what to do. A relay answers one that is used, expired, another
/// relay's or mistyped in the same way.
#[test]
fn an_invite_that_is_not_taken_is_told_in_one_sentence() {
    let relay = Relay::start(&[]);
    let conform = |arguments: &[&str]| {
        let mut command = isolated(program());
        command
            .arg("conform")
            .arg(relay.url().to_string())
            .args(arguments);
        command
            .args(["--only", "connect.selects-version"])
            .output()
            .unwrap()
    };
    let wrong = if relay.code.starts_with('2') {
        relay.code.replacen('2', "3", 1)
    } else {
        format!("2{}", &relay.code[1..])
    };
    for (code, mention) in [("28T5", "28T5-CY4T-QKFF"), (&wrong, "used before or has expired")] {
        let done = conform(&["--invite", &relay.link, code]);
        let said = sentence(&done);
        assert_eq!(done.status.code(), Some(64), "{said}");
        assert!(said.contains(mention) && !said.contains(&relay.link), "{said}");
    }
    let done = conform(&["--invite", &relay.link, &relay.code]);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let done = conform(&["--invite", &relay.link, &relay.code]);
    let said = sentence(&done);
    assert_eq!(done.status.code(), Some(64), "{said}");
    assert!(said.contains("use a new bootstrap invite"), "{said}");

    let fresh = relay.command(&["workspace", "new", "fresh.example"]);
    let fresh: Vec<String> = fresh.lines().map(str::to_owned).collect();
    let Banner { link, code } = banner(&fresh).unwrap();
    let done = conform(&["--invite", &link, &code, "--invite", &relay.link, &relay.code]);
    let said = sentence(&done);
    assert_eq!(done.status.code(), Some(64), "{said}");
    assert!(
        said.contains("the second invite, after the first was spent"),
        "{said}"
    );
}

/// An invite into a workspace that exists founds none.
#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_invite_is_told_apart() {
    let relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    let root = workspace.root();
    let mut connection = Connection::connect(&relay.endpoint(), &founder, &Hello::groups([root]))
        .await
        .unwrap();
    let draft = InviteDraft {
        root,
        seats: 1,
        life_ms: 3_600_000,
        capabilities: vec!["chat.read".into()],
        update_pub: [7; 32],
        bundles: vec![SealedBundle {
            group: root,
            epoch: 1,
            ct: vec![7; 96].into(),
        }],
    };
    let issued = create_invite(&mut connection, &founder, &draft).await.unwrap();
    let options = Options {
        target: Target {
            endpoint: relay.endpoint(),
            timeout: ANSWER_TIMEOUT,
        },
        invites: vec![Invite {
            token: issued.token.0,
            code: issued.code,
        }],
        only: Vec::new(),
        scripts: None,
        forms: vec![Form::Array],
        slow: false,
    };
    let said = conform(&options).await.unwrap_err().to_string();
    assert!(said.contains("the invite founds no workspace"), "{said}");
}

/// A relay that dies midway has broken nothing more: the run stops there, says so, and marks what is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_dies_midway_ends_the_run() {
    // The connections before its death: more than founding a workspace takes, and fewer than all rules take.
    const SERVED: usize = 80;

    let mut relay = Relay::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let (json, junit) = (
        folder.path().join("conform.json"),
        folder.path().join("conform.xml"),
    );
    let proxy = Proxy::start(relay.address());
    proxy.delay_connections(|number| if number < SERVED { Duration::ZERO } else { NEVER });
    let mut command = isolated(program());
    command.arg("conform").arg(proxy.url());
    command.args(["--invite", &relay.link, &relay.code]);
    command.arg("--json").arg(&json).arg("--junit").arg(&junit);
    let conform = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    thread::spawn(move || {
        until(|| proxy.connections() > SERVED);
        relay.kill();
        drop(proxy);
    });
    let done = conform.wait_with_output().unwrap();
    let said = sentence(&done);
    let table = String::from_utf8_lossy(&done.stdout);
    assert_eq!(done.status.code(), Some(75), "{said}{table}");
    assert!(
        said.starts_with("drover: the relay went away") && said.contains("refused"),
        "{said}"
    );
    assert!(!table.contains("FAILED") && table.contains("not run"), "{table}");
    let report: Json = serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap();
    assert!(report["gone"].is_string() && report["failed"] == 0, "{said}");
    let (kept, not_run) = (lines(&report, "kept").len(), lines(&report, "not_run").len());
    let cut_off = lines(&report, "cut_off").len();
    assert!(
        kept > 0 && cut_off > 0 && not_run > 500,
        "{kept} {cut_off} {not_run}"
    );
    assert_eq!(report["not_run"], not_run + cut_off);
    let xml = std::fs::read_to_string(&junit).unwrap();
    assert_eq!(xml.matches("<error ").count(), cut_off);
}

/// A relay that crashes where it has to end one connection has not kept that rule, though the connection did end: the
/// rule fails, and the run ends there.
#[tokio::test(flavor = "multi_thread")]
async fn a_crash_is_no_end_of_one_connection() {
    const RULES: [&str; 5] = [
        "auth.one-proof",
        "bye.ready",
        "websocket.text",
        "send.acknowledged",
        "push.in-order",
    ];
    let relay = Relay::start(&[]);
    let proxy = sabotage::Proxy::start(relay.url(), Sabotage::CrashesAtAnEnd).await;
    let folder = tempfile::tempdir().unwrap();
    let json = folder.path().join("conform.json");
    let mut command = isolated(program());
    command.arg("conform").arg(proxy.url().to_string());
    command
        .args(["--invite", &relay.link, &relay.code, "--form", "array", "--json"])
        .arg(&json);
    command.args(RULES.iter().flat_map(|rule| ["--only", rule]));
    let done = tokio::task::spawn_blocking(move || command.output().unwrap());
    let done = done.await.unwrap();
    let (said, table) = (sentence(&done), String::from_utf8_lossy(&done.stdout));
    assert_eq!(done.status.code(), Some(75), "{said}{table}");
    assert!(
        said.starts_with("drover: the relay went away")
            && said.contains("had to end")
            && said.contains("1 rules"),
        "{said}"
    );
    let report: Json = serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap();
    let rules = |verdict| -> Vec<String> { lines(&report, verdict).into_iter().map(|line| line.0).collect() };
    assert_eq!(rules("kept"), ["push.in-order", "send.acknowledged"], "{table}");
    // Rules run in the order of their files, so the one that failed is the last that was run.
    assert_eq!(rules("failed"), ["auth.one-proof"], "{table}");
    assert_eq!(rules("not_run"), ["bye.ready", "websocket.text"], "{table}");
    assert!(
        report["gone"].as_str().unwrap().contains("auth.one-proof"),
        "{said}"
    );
}

/// Runs `drover conform` as a user would, on a relay with two workspaces, and returns the JSON report.
fn run(relay: &Relay, arguments: &[&str]) -> Json {
    let folder = tempfile::tempdir().unwrap();
    let (log, json, junit) = (
        folder.path().join("relay.log"),
        folder.path().join("conform.json"),
        folder.path().join("conform.xml"),
    );
    let second = relay.command(&["workspace", "new", "second.example"]);
    let first = format!(
        "weald:   invite link  {}\nweald:   invite code  {}\n",
        relay.link, relay.code
    );
    std::fs::write(&log, first + &second).unwrap();
    let certificate = relay.data.path().join("dev-cert.pem");
    let mut command = isolated(program());
    command
        .arg("conform")
        .arg(relay.url().to_string())
        .args(arguments);
    // One rule creates 256 groups, which a busy database needs more than the default time for.
    command.args(["--patience", "60"]);
    command.args(["--strict", "--bootstrap-from-log"]).arg(&log);
    command.arg("--json").arg(&json).arg("--junit").arg(&junit);
    if certificate.exists() {
        command.arg("--ca").arg(&certificate);
    }
    let done = command.output().unwrap();
    let said = String::from_utf8_lossy(&done.stdout);
    println!("{}: {}", relay.url(), said.lines().last().unwrap_or_default());
    // The table has a thousand lines, so show the failures alone.
    let report: Json = serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap_or_default();
    let rules = report["rules"].as_array().into_iter().flatten();
    let failures = rules.filter(|line| line["verdict"] == "failed");
    assert!(
        done.status.success(),
        "{}{}",
        String::from_utf8_lossy(&done.stderr),
        Json::from_iter(failures.cloned())
    );
    assert_suites(&junit, &report);
    report
}

fn assert_suites(path: &Path, report: &Json) {
    let xml = std::fs::read_to_string(path).unwrap();
    let cases = report["rules"].as_array().unwrap().len();
    assert_eq!(xml.matches("<testcase ").count(), cases);
    assert_eq!(xml.matches("<failure ").count(), 0);
}

/// Rule and form of the lines with this verdict.
fn lines(report: &Json, verdict: &str) -> BTreeSet<(String, String)> {
    let rules = report["rules"].as_array().unwrap().iter();
    let text = |line: &Json, key: &str| line[key].as_str().unwrap().to_owned();
    rules
        .filter(|line| line["verdict"] == verdict)
        .map(|line| (text(line, "rule"), text(line, "form")))
        .collect()
}

/// The rules that take long in an unoptimised build, for the codes that they hash or the bytes that they send, and that
/// the engine's own tests check too. Only the long runs and the runs on a database have them.
const COSTLY: [&str; 11] = [
    "invite.authority",
    "invite.clamped",
    "invite.create-again",
    "invite.create-refusals",
    "invite.last-seat",
    "invite.park",
    "invite.refresh",
    "invite.revoke",
    "invite.two-scopes",
    "invite.wrong-codes",
    "limit.ingress-group",
];

/// The rules that need the second relay's settings, and a few that show the map form at work.
const ON_SECOND_RELAY: [&str; 7] = [
    "--only=live.off",
    "--only=send.plaintext-refused",
    "--only=wake.capability-off",
    "--only=wake.not-configured",
    "--only=send.acknowledged",
    "--only=send.duplicate",
    "--only=send.hash-mismatch",
];

/// The arguments that select these scripts. A family without a costly rule is named as a whole, since each word is compared
/// with each rule.
fn selection(scripts: &[Script]) -> BTreeSet<String> {
    let argument = |script: &Script| {
        let family = script.rule.split_inclusive('.').next().unwrap();
        let is_divided = COSTLY.iter().any(|rule| rule.starts_with(family));
        format!(
            "--only={}",
            if is_divided { script.rule.as_str() } else { family }
        )
    };
    scripts.iter().map(argument).collect()
}

/// Runs every script in both forms. A second relay with other settings covers the rules that the first one's settings
/// leave out. Only scripts that wait for real time to pass, or that test what is not built yet, are not run. The
/// default run has the map form only for the rules that are run on the second relay.
#[test]
fn drover_keeps_every_rule_in_both_forms() {
    let is_whole = usual_or_long(test_database().is_some(), true);
    let mut scripts = drover_vectors::script::all(None).unwrap();
    scripts.retain(|script| !script.probe && !script.slow);
    scripts.retain(|script| is_whole || !COSTLY.contains(&script.rule.as_str()));

    let mut settings = vec![
        ("WEALD_RELAY_PUSH", "on"),
        ("WEALD_RELAY_PUSH_URL", "http://127.0.0.1:9/v1/wake"),
    ];
    let mut arguments = usual_or_long(vec!["--form", "array"], Vec::new());
    let selected = selection(&scripts);
    if !is_whole {
        // The rule about this limit sends until it is refused, and accepts any limit that the refusal names.
        settings.push(("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "600"));
        arguments.extend(selected.iter().map(String::as_str));
    }
    let usual = Relay::start(&settings);
    let report = run(&usual, &arguments);
    // An unoptimised build beside other tests takes as long as the machine makes it.
    assert!(
        cfg!(debug_assertions) || report["seconds"].as_f64().unwrap() < 180.0,
        "it has to finish in three minutes"
    );
    let other = Relay::start(&[
        ("WEALD_RELAY_TLS", "dev"),
        ("WEALD_RELAY_MIN_ENC", "mls"),
        ("WEALD_RELAY_LIVE", "off"),
    ]);
    let only: &[&str] = if is_whole {
        &["--only=wake", "--only=send", "--only=live"]
    } else {
        &ON_SECOND_RELAY
    };
    let rest = run(&other, only);
    let kept: BTreeSet<_> = lines(&report, "kept")
        .union(&lines(&rest, "kept"))
        .cloned()
        .collect();
    let left: Vec<_> = scripts
        .iter()
        .flat_map(|script| {
            script
                .forms
                .iter()
                .map(|form| (script.rule.clone(), form.name().to_owned()))
        })
        .filter(|(_, form)| usual_or_long(form == Form::Array.name(), true))
        .filter(|line| !kept.contains(line))
        .collect();
    assert!(left.is_empty(), "checked nowhere: {left:?}");
    assert!(kept.len() > usual_or_long(350, 700), "{}", kept.len());
}

fn invite(banner: &Banner) -> Invite {
    let link: InviteLink = banner.link.parse().unwrap();
    Invite {
        token: link.token.0,
        code: banner.code.clone(),
    }
}

/// Checks the rules in `only` on a fresh workspace of `relay`, through a proxy that commits this `sabotage`.
async fn through(relay: &Relay, name: &str, sabotage: Sabotage, only: &[&str]) -> Report {
    let said = relay.command(&["workspace", "new", name]);
    let said: Vec<String> = said.lines().map(str::to_owned).collect();
    let proxy = sabotage::Proxy::start(relay.url(), sabotage).await;
    let options = Options {
        target: Target {
            endpoint: proxy.url().into(),
            timeout: ANSWER_TIMEOUT,
        },
        invites: vec![invite(&banner(&said).unwrap())],
        only: only.iter().map(|rule| (*rule).to_owned()).collect(),
        scripts: None,
        forms: vec![Form::Array],
        slow: false,
    };
    conform(&options).await.unwrap()
}

/// Each way of being broken, with a rule that has to notice it. The default run has the first four: a wrong frame, a
/// wrong refusal, a frame too many, and a wait in vain.
const WAYS: [(Sabotage, &str); 10] = [
    (Sabotage::FlipsABitOfPushes, "push.to-others-only"),
    (Sabotage::ChangesCodes, "send.hash-mismatch"),
    (Sabotage::DoublesPushes, "push.to-others-only"),
    (Sabotage::KeepsOpen, "auth.one-proof"),
    (Sabotage::DropsPushes, "push.to-others-only"),
    (Sabotage::SwapsPushes, "push.in-order"),
    (Sabotage::DropsAcks, "send.acknowledged"),
    (Sabotage::ChangesSeqs, "send.duplicate"),
    (Sabotage::ClosesInsteadOfRefusing, "send.hash-mismatch"),
    (Sabotage::DelaysBeats, "live.order-with-push"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_broken_in_any_of_ten_ways_is_noticed() {
    let relay = Relay::start(&[]);
    let ways = &WAYS[..usual_or_long(4, WAYS.len())];
    let rules: Vec<&str> = ways.iter().map(|(_, rule)| *rule).collect();
    let sound = through(&relay, "sound.example", Sabotage::None, &rules).await;
    assert_eq!(sound.failures(Mode::Strict).count(), 0, "{}", sound.table());
    for (number, (sabotage, rule)) in ways.iter().copied().enumerate() {
        let report = through(&relay, &format!("w{number}.example"), sabotage, &[rule]).await;
        let line = report.lines.iter().find(|line| line.rule == rule).unwrap();
        assert_matches!(
            line.verdict,
            Verdict::Failed(_),
            "{sabotage:?} was not noticed by {rule}"
        );
        assert!(report.failures(Mode::Lenient).count() > 0, "{sabotage:?}");
    }
}

#[test]
fn the_list_explains_the_ids_that_only_takes() {
    let done = isolated(program()).args(["conform", "--list"]).output().unwrap();
    let list = String::from_utf8(done.stdout).unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    let mut lines = list.lines().skip_while(|line| !line.contains("W02.13"));
    assert!(
        lines
            .nth(1)
            .is_some_and(|text| text.starts_with("    ") && text.len() > 20),
        "{list}"
    );
}
