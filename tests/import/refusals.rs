//! A bad file of `wealdrelay` is refused with its table, row and cause, and changes nothing.

use crate::wealdrelay::{backup, dump, gzip};
use drover_import::sample::{Sample, Tenant};
use drover_import::{Options, convert};
use drover_test_support::relay::{Relay, program};
use drover_wire::hex;
use std::io::Write as _;
use std::process::Command;

/// Why the file is refused.
fn refusal(bytes: &[u8]) -> Option<String> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    let converted = convert(&file, None, &Options::new(std::env::temp_dir()), &|_, _, _| {});
    converted.err().map(|error| error.to_string())
}

#[track_caller]
fn refused(bytes: &[u8], expected: &str) {
    let said = refusal(bytes).unwrap_or_default();
    assert!(said.contains(expected), "{said:?} instead of {expected:?}");
}

#[test]
fn a_row_that_breaks_an_invariant_or_a_limit_is_named() {
    let (zeros, huge) = (
        format!(r"\\x{}", "00".repeat(32)),
        format!(r"\\x{}", "00".repeat((1 << 20) + 1)),
    );
    let endless = "0".repeat(5 << 20);
    let tag = format!(r"\\x{}", hex::encode(&Tenant(0).id("tag")));
    for (table, column, value, expected) in [
        (
            "envelope",
            7,
            r"\\x00",
            "envelope, row 1: hash is not that of the envelope",
        ),
        (
            "envelope",
            7,
            r"\\x0g",
            "envelope, row 1: ct is not a byte string in hex",
        ),
        (
            "envelope",
            7,
            &huge,
            "envelope, row 1: ct exceeds the limit of 1048576 bytes",
        ),
        (
            "envelope",
            7,
            &endless,
            "envelope, row 1: the line exceeds the limit",
        ),
        (
            "envelope",
            7,
            "a\tb",
            "envelope, row 1: it does not have 8 columns",
        ),
        ("envelope", 5, "1", "it repeats a value of row"),
        ("group", 2, "2", "seq is not from 1 to below its group's next_seq"),
        (
            "group",
            4,
            "conflict",
            "the group is frozen without a conflicting control",
        ),
        ("group", 1, "ws:other", "it refers to no row of relay_workspace"),
        (
            "workspace",
            0,
            "ws:a/wraps",
            "workspace, row 1: workspace_id is not ws: and a host name",
        ),
        ("handshake", 1, "1", "seq leaves a gap"),
        ("handshake", 3, &zeros, "hash is not that of the message"),
        (
            "access_set",
            2,
            &zeros,
            "access_set, row 2: version or digest is not that of the body",
        ),
        (
            "recovery_wrap",
            1,
            &tag,
            "recovery_wrap, row 2: it repeats a value of row 1",
        ),
        ("retention_control", 1, "1", "it does not follow the control"),
        (
            "retention_manifest",
            4,
            "{}",
            "digest is not that of the manifest",
        ),
        ("invite", 9, "lost", "state is not live, spent or revoked"),
        (
            "push_handle",
            4,
            "tomorrow",
            "push_handle, row 1: expires_at is not a time",
        ),
    ] {
        let edit = |name: &str, row: String| {
            let mut cells = Vec::from_iter(row.split('\t'));
            if name.strip_prefix("relay_") == Some(table) {
                cells[column] = value;
            }
            cells.join("\t")
        };
        let workspaces = if value.len() > 100 { 1 } else { 2 };
        refused(
            dump(&Sample {
                edit: &edit,
                ..Sample::new(workspaces, 2)
            })
            .as_bytes(),
            expected,
        );
    }
}

/// The rows of a group come newest first, so row 1 has the highest number.
#[test]
fn a_bad_number_among_consecutive_ones_is_named() {
    for (from, to, expected) in [
        ("\t4\t", "\t2\t", "row 3: it repeats the seq of another envelope"),
        ("\t1\t17", "\t0\t17", "row 4: seq is not from 1"),
        ("\t1\t17", "\t5\t17", "row 4: seq is not from 1"),
    ] {
        let edit = |table: &str, row: String| {
            if table == "relay_envelope" {
                row.replace(from, to)
            } else {
                row
            }
        };
        refused(
            dump(&Sample {
                edit: &edit,
                ..Sample::new(1, 4)
            })
            .as_bytes(),
            expected,
        );
    }
}

#[test]
fn two_rotations_in_one_millisecond_are_accepted() {
    let row = format!("ws:t0.example\t\\\\x{}\t2024-03-01 00:00:00.000", "00".repeat(32));
    let head = "recovery_key, attempted_at) FROM stdin;\n";
    let file = dump(&Sample::new(1, 1)).replace(head, &format!("{head}{row}1+00\n{row}2+00\n"));
    assert!(file.contains(&row));
    assert_eq!(refusal(file.as_bytes()), None);
}

#[test]
fn a_missing_row_is_noticed() {
    for (table, mark, expected) in [
        (
            "relay_access_set",
            "\t0\t",
            "access_set, row 1: it does not follow the set of the version before",
        ),
        (
            "relay_access_set",
            "",
            "genesis, row 1: the key is redeemed, but the workspace has no access set",
        ),
        (
            "relay_group",
            "",
            "envelope, row 2: it refers to no row of relay_group",
        ),
        ("relay_invite", "", "it refers to no row of relay_invite"),
        (
            "relay_envelope",
            "\t-2\t",
            "log_budget, row 1: the log budget of ws:t0.example counts 75 bytes, and its messages have 43",
        ),
        (
            "relay_migration",
            "0017",
            "unknown schema version \"0016_multipart_survives_release\"",
        ),
    ] {
        let edit = |name: &str, row: String| {
            if name == table && row.contains(mark) {
                String::new()
            } else {
                row
            }
        };
        refused(
            dump(&Sample {
                edit: &edit,
                ..Sample::new(1, 2)
            })
            .as_bytes(),
            expected,
        );
    }
}

#[test]
fn other_schemas_and_formats_are_refused_with_advice() {
    let text = dump(&Sample::new(1, 1));
    for (from, to, expected) in [
        (
            "frozen_reason)",
            "frozen_reason, colour)",
            "unknown schema version: table relay_group",
        ),
        ("relay_envelope", "envelope", "table relay_envelope is missing"),
        ("'UTF8'", "'LATIN1'", "--encoding=UTF8"),
        (
            "SET client",
            "INSERT INTO public.relay_group VALUES",
            "without --inserts",
        ),
        ("--\n-- PostgreSQL database dump\n", "PGDMP\x01\x0e", "pg_restore"),
    ] {
        refused(text.replace(from, to).as_bytes(), expected);
    }
    for (step, expected) in [
        ("", "Start a current wealdrelay"),
        ("0017_other", "newer than this drover"),
    ] {
        let edit = |name: &str, row: String| {
            if name == "migrations" && row.starts_with("0017") {
                step.into()
            } else {
                row
            }
        };
        refused(
            &backup(&Sample {
                edit: &edit,
                ..Sample::new(1, 1)
            }),
            expected,
        );
    }
}

#[test]
fn a_file_that_is_cut_anywhere_or_altered_is_refused() {
    let (tar, text) = (backup(&Sample::new(1, 2)), dump(&Sample::new(1, 2)));
    for file in [&tar, &gzip(&tar), text.trim_end_matches(['-', '\n']).as_bytes()] {
        assert_eq!(refusal(file), None);
        for bytes in (512..file.len()).rev().step_by(file.len() / 100) {
            refused(&file[..bytes], "truncated");
        }
    }
    for (text, expected) in [
        (&b"an object"[..], " was altered"),
        (b"unclaimed", "database/relay_gc_run.copy was altered"),
        (b"database/relay_quota.copy\0", "a tar header was altered"),
        (b"database/relay_quota.copy\"", "is not in the manifest"),
    ] {
        let mut altered = tar.clone();
        altered[tar.windows(text.len()).position(|window| window == text).unwrap()] ^= 1;
        refused(&altered, expected);
    }
    refused(&[&tar[..], b"more"].concat(), "data after its end");
}

#[tokio::test]
async fn a_refusal_leaves_the_store_as_it_was() {
    let mut relay = Relay::start(&[]);
    let (workspace, founder) = relay.found(&[]).await;
    relay.kill();
    let edit = |table: &str, row: String| {
        if table == "relay_key_package" {
            format!("{row}\n{row}")
        } else {
            row
        }
    };
    std::fs::write(
        relay.data.path().join("old"),
        backup(&Sample {
            edit: &edit,
            ..Sample::new(2, 9)
        }),
    )
    .unwrap();
    let done = relay.prepare(&["import", "--replace", "old"]).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(
        done.status.code() == Some(65) && said.contains("old: table relay_key_package, row 4: it repeats"),
        "{done:?}"
    );
    relay.restart();
    let hello = drover_client::Hello::groups([workspace.root()]);
    drover_client::Connection::connect(&relay.endpoint(), &founder, &hello)
        .await
        .unwrap();
}

#[test]
fn a_check_reports_and_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("old"), backup(&Sample::new(2, 3))).unwrap();
    let done = Command::new(program())
        .args(["import", "--check", "old"])
        .env_clear()
        .current_dir(&folder)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&done.stdout);
    assert!(
        done.status.success() && said.contains(" 6 envelopes\n") && said.contains("old is intact"),
        "{done:?}"
    );
    assert_eq!(folder.path().read_dir().unwrap().count(), 1);
}
