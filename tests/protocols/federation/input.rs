//! Commands, drafts and trust files as people and programs write them.

use crate::federation::programs::{Gateway, Home, Hub, post};
use crate::federation::*;
use drover_test_support::http;
use drover_test_support::relay::free_address;
use drover_test_support::wait::until;
use std::io::Write;

const NO_HUB: &str = "ws://127.0.0.1:0";

/// The whole HTTP response to a command.
fn http(address: &str, body: &str) -> String {
    http::ask(address, "POST /v1 HTTP/1.0", "", body).unwrap().text()
}

#[test]
fn a_command_may_have_a_byte_order_mark_nulls_and_any_notation_of_a_number() {
    let home = Home::new(ALPHA, NO_HUB);
    let gateway = Gateway::start(&home, &[]);
    for command in [
        "\u{feff}\n\u{feff}{\"op\":\"status\"}\r",
        r#"{"op":"inbox","after":null,"limit":null,"wait_ms":null}"#,
        r#"{"op":"inbox","after":0.0,"limit":1e2,"wait_ms":7.000000000000001}"#,
        r#"{"op":"inbox","limit":9223372036854775807,"note":0.5}"#,
        r#"{"op":"done","up_to":100.0}"#,
        &with(&post(BETA, ""), json!({ "causal_refs": null })).to_string(),
    ] {
        assert_eq!(gateway.call(command)["ok"], true, "{command}");
    }
}

#[test]
fn every_answer_echoes_the_ref() {
    let home = Home::new(ALPHA, NO_HUB);
    let gateway = Gateway::start(&home, &[]);
    let large = format!(
        r#""op":"send","body":{{"ref":0,"a":"\",}}{}"}}"#,
        "x".repeat(1 << 20)
    );
    let long = format!("\"{}\"", "r".repeat(10_000));
    for (rest, code) in [
        (r#""op":"status""#, None),
        (r#""op":"send","to":"\ud83d""#, Some("BAD_COMMAND")),
        (r#""op":"inbox","wait_ms":NaN"#, Some("BAD_COMMAND")),
        (r#""op":"inbox","op":"inbox""#, Some("BAD_COMMAND")),
        (&large, Some("TOO_LARGE")),
    ] {
        for reference in ["1767225600123456789", "1.5", r#"{"a":[1,"}"]}"#, &long] {
            let answer = gateway.call(format!(r#"{{{rest}, "ref": {reference}}}"#));
            assert_eq!(
                (answer["code"].as_str(), answer["ref"].to_string()),
                (code, reference.into())
            );
        }
    }
}

#[test]
fn a_refused_command_names_the_field_and_its_form() {
    let home = Home::new(ALPHA, NO_HUB);
    let gateway = Gateway::start(&home, &[]);
    let body = |more| json!({ "body": with(&post(BETA, "")["body"], more) });
    for (changes, code, field, form) in [
        (json!({ "op": "sned" }), "BAD_COMMAND", "op", "send"),
        (json!({ "from": null }), "BAD_COMMAND", "from", "string"),
        (json!({ "from": "nobody" }), "UNKNOWN_SENDER", "from", "federated"),
        (json!({ "to": "builder" }), "BAD_FIELD", "to", "agent@edge"),
        (json!({ "to": "builder@" }), "BAD_FIELD", "to", "agent@edge"),
        (json!({ "type": "" }), "BAD_FIELD", "type", "1 to 64"),
        (
            json!({ "causal_refs": ["x"] }),
            "BAD_FIELD",
            "causal_refs",
            "event ids",
        ),
        (
            json!({ "causal_refs": vec![new_id(); 65] }),
            "BAD_FIELD",
            "causal_refs",
            "64",
        ),
        (json!({ "body": "hello" }), "BAD_BODY", "body", "object"),
        (
            json!({ "type": "message_sent" }),
            "BAD_BODY",
            "body.priority",
            "normal, high",
        ),
        (
            body(json!({ "scores": [1, 100.0] })),
            "BAD_JSON",
            "body.scores[1]",
            "integer",
        ),
        (
            json!({ "op": "done", "up_to": 1.5 }),
            "BAD_COMMAND",
            "up_to",
            "whole",
        ),
        (
            json!({ "op": "inbox", "wait_ms": "1" }),
            "BAD_COMMAND",
            "wait_ms",
            "number",
        ),
        (
            json!({ "op": "agent", "name": "a" }),
            "BAD_COMMAND",
            "visibility",
            "federated",
        ),
        (
            json!({ "op": "agent", "name": "a b", "visibility": null }),
            "BAD_FIELD",
            "name",
            "A-Z",
        ),
    ] {
        let answer = gateway.call(with(&post(BETA, ""), changes));
        assert_eq!([&answer["code"], &answer["field"]], [code, field]);
        assert!(answer["message"].as_str().unwrap().contains(form), "{answer}");
    }
}

#[test]
fn output_has_no_character_that_a_reader_takes_for_a_line_end() {
    const TEXT: &str = "a\u{85}b\u{2028}c\u{2029}d\r\n";
    let (hub, address) = (Hub::start(false), free_address());
    let homes = [ALPHA, BETA].map(|id| Home::new(id, &format!("ws://{}", hub.address)));
    let alpha = Gateway::start(&homes[0], &[]);
    let beta = Gateway::start(&homes[1], &[("DROVER_FEDERATION_EDGE_LISTEN", &address)]);
    alpha.call(post(BETA, TEXT));
    // `Gateway` checks each line that it reads.
    assert_eq!(beta.line("envelope")["envelope"]["event_body"]["content"], TEXT);
    let response = http(&address, "{\"op\":\"inbox\",\"ref\":[0.5,\n\"\u{2028}\"]}");
    let answer: Value = response.lines().last().unwrap().parse().unwrap();
    assert!(response.is_ascii());
    assert_eq!(answer["entries"][0]["envelope"]["event_body"]["content"], TEXT);
}

#[test]
#[ignore = "needs script"]
fn a_gateway_in_the_background_of_a_terminal_serves_http_and_reads_once_in_the_foreground() {
    use std::process::{Command, Stdio};
    Command::new("script")
        .arg("--version")
        .output()
        .expect("script is installed");
    let (home, address) = (Home::new(ALPHA, NO_HUB), free_address());
    let program = drover_test_support::relay::program();
    home.write("job", format!("set -m\n'{program}' federation edge >out &\necho $! >pid\nuntil [ -e go ]; do sleep 0.05; done\nfg"));
    let mut terminal = Command::new("script")
        .args(["-qc", "sh job", "/dev/null"])
        .current_dir(home.path(""))
        .envs([
            ("DROVER_DATA_DIR", &home.path("data")),
            ("DROVER_FEDERATION_EDGE_LISTEN", &address),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let read = |name| std::fs::read_to_string(home.path(name)).unwrap_or_default();
    let served = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        until(|| read("out").contains("disconnected"));
        writeln!(
            terminal.stdin.as_ref().unwrap(),
            r#"{{"op":"status","ref":"typed"}}"#
        )
        .unwrap();
        assert!(http(&address, r#"{"op":"inbox","wait_ms":300}"#).contains(r#""ok":true"#));
        assert!(!read("out").contains("typed"));
        home.write("go", "");
        until(|| read("out").contains("typed"));
    }));
    let pid = rustix::process::Pid::from_raw(read("pid").trim().parse().unwrap()).unwrap();
    _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
    _ = terminal.kill();
    terminal.wait().unwrap();
    served.unwrap();
}

#[test]
fn sign_converts_a_time_and_verify_stays_strict() {
    let home = Home::new(ALPHA, NO_HUB);
    let draft = |changes| {
        with(
            &with(&message(ALPHA, BETA), json!({ "causal_refs": null })),
            changes,
        )
    };
    home.write(
        "draft",
        format!(
            "\u{feff}{}",
            draft(json!({ "created_at": "2026-01-15T12:00:00.123456+00:00" }))
        ),
    );
    let signed = home.run("federation sign draft", 0);
    assert!(signed.contains("2026-01-15T12:00:00.123456Z"), "{signed}");
    home.write("signed", &signed);
    home.run("federation verify signed", 0);
    home.write(
        "signed",
        custom(ALPHA, BETA, json!({ "created_at": "2026-01-15T12:00:00+00:00" })),
    );
    assert!(
        home.run("federation verify signed", 1)
            .contains("BAD_FIELD: `created_at` must be a UTC time")
    );

    for (changes, said) in [
        (
            json!({ "sender": "planner" }),
            "UNKNOWN_FIELD: `sender` is not a field",
        ),
        (json!({ "\u{1b}[2J": 1 }), "`\\u{1b}[2J`"),
        (
            json!({ "sender_agent": null }),
            "MISSING_FIELD: `sender_agent` is required",
        ),
        (
            json!({ "created_at": "2026-01-15T12:00:00" }),
            "BAD_FIELD: `created_at` must be a time with Z or an offset",
        ),
        (
            json!({ "event_body": { "a": 0.5 } }),
            "BAD_JSON: `event_body.a` must be an integer",
        ),
        (json!({ "event_id": "1" }), "BAD_EVENT_ID: `event_id` must be"),
        (
            json!({ "origin_edge": BETA }),
            "ORIGIN_MISMATCH: `origin_edge` must be edge-alpha",
        ),
    ] {
        home.write("draft", draft(changes));
        let refusal = home.run("federation sign draft", 1);
        assert!(refusal.contains(said), "{refusal}");
    }
}

#[test]
fn a_trust_file_and_trust_add_take_times_with_an_offset() {
    let home = Home::new(ALPHA, NO_HUB);
    let add = format!(
        "federation trust add {BETA} {} --not-after",
        identity(BETA).public_key()
    );
    assert!(home.run(&format!("{add} 2020-01-31"), 64).contains("--not-after"));
    home.run(&format!("{add} 2020-01-31T01:00:00+01:00"), 0);
    let file = std::fs::read_to_string(home.path("trust")).unwrap();
    for (time, code, said) in [
        (r#""2020-01-31T00:00:00+00:00""#, 0, "expired edge-beta"),
        (
            r#""2020-01-31""#,
            1,
            "edges[2]: not_after must be a time with Z or an offset",
        ),
        ("1580428800.5", 1, "`edges[2].not_after`"),
    ] {
        home.write("trust", file.replace(r#""2020-01-31T00:00:00Z""#, time));
        let checked = home.run("federation trust check", code);
        assert!(checked.contains(said), "{checked}");
    }
}
