//! Files as people make them. Each gives the result of the clean file, or a refusal with its cause and a remedy.

use crate::wealdrelay::{backup, dump, gzip};
use drover_import::sample::Sample;
use drover_import::{Options, convert};
use drover_test_support::relay::program;
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

/// The items and the report.
fn converted(bytes: &[u8]) -> (Vec<Vec<u8>>, String) {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    let converted = convert(&file, None, &Options::new(std::env::temp_dir()), &|_, _, _| {});
    let converted = converted.unwrap().unwrap();
    (
        converted.chunks().map(Result::unwrap).collect(),
        converted.report().to_string(),
    )
}

/// The exit code and all output of a command of the program.
fn run(folder: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(program());
    let done = command
        .args(arguments)
        .env_clear()
        .current_dir(folder)
        .output()
        .unwrap();
    let said = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
    (done.status.code(), said)
}

/// Returns the message.
#[track_caller]
fn refused(folder: &Path, name: &str, expected: &str) -> String {
    let (code, said) = run(folder, &["import", "--check", name]);
    assert!(
        code == Some(65) && said.contains(expected),
        "{expected}: {code:?} {said}"
    );
    said
}

fn through_a_terminal(bytes: &[u8]) -> Vec<u8> {
    Vec::from_iter(bytes.split(|byte| *byte == b'\n')).join(&b"\r\n"[..])
}

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

/// An archive of Drover, with objects.
fn archive(folder: &Path) -> Vec<u8> {
    fs::write(folder.join("old"), backup(&Sample::new(2, 12))).unwrap();
    for command in [["import", "old"], ["export", "archive"]] {
        assert_eq!(run(folder, &command).0, Some(0));
    }
    fs::read(folder.join("archive")).unwrap()
}

#[test]
fn a_dump_from_a_terminal_or_an_editor_gives_the_same_items() {
    let clean = dump(&Sample::new(1, 2));
    let verbose = clean.replace("stdin;\n", "stdin;\npg_dump: dumping contents of table \"t\"\n");
    let warning = "WARNING:  database \"weald\" has a collation version mismatch\nDETAIL:  It is old.\n";
    let expected = converted(clean.as_bytes());
    for (form, text) in [
        ("a byte order mark", format!("\u{feff}{clean}")),
        ("two terminals", clean.replace('\n', "\r\r\n")),
        ("a prompt", format!("Password: {clean}Connection to db closed.\n")),
        (
            "colours",
            format!("\x1b[01;35mwarning:\x1b[0m no locale\n{clean}"),
        ),
        ("a warning first", format!("{warning}{clean}")),
        (
            "warnings among rows",
            clean.replace("\\.\n", &format!("{warning}\\.\n")),
        ),
        ("--verbose", "pg_dump: reading schemas\n".repeat(200) + &verbose),
    ] {
        let crlf = through_a_terminal(text.as_bytes());
        assert!(converted(text.as_bytes()) == expected, "{form}");
        assert!(converted(&gzip(&crlf)) == expected, "{form}");
    }
}

/// `2>&1` puts a message wherever a block of the output ended.
#[test]
fn a_message_at_any_place_of_a_dump_changes_nothing_or_is_named() {
    let clean = dump(&Sample::new(1, 1));
    let (expected, mut refusals) = (converted(clean.as_bytes()).0, 0);
    for at in (40..clean.len()).step_by(clean.len() / 60) {
        let text = format!("{}pg_dump: warning: late\n{}", &clean[..at], &clean[at..]);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        match convert(&file, None, &Options::new(std::env::temp_dir()), &|_, _, _| {}) {
            Ok(it) => assert!(
                Vec::from_iter(it.unwrap().chunks().map(Result::unwrap)) == expected,
                "{at}"
            ),
            Err(error) => {
                let line = clean[..at].matches('\n').count() + 1;
                assert!(
                    error.to_string().contains(&format!("interrupts line {line}:")),
                    "{error}"
                );
                refusals += 1;
            }
        }
    }
    assert!(refusals > 0);
}

#[test]
fn a_file_in_another_form_is_refused_with_its_cause() {
    let folder = tempfile::tempdir().unwrap();
    let (text, old, ours) = (
        dump(&Sample::new(1, 2)),
        backup(&Sample::new(9, 9)),
        archive(folder.path()),
    );
    let escaped = |_: &str, row: String| row.replace(r"\\x", r"a\\000\\377");
    let escaped = Sample {
        edit: &escaped,
        ..Sample::new(1, 1)
    };
    let quoted = text.replace("SET client", "INSERT INTO \"public\".\"relay_group\" VALUES");
    let sql = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE inbox (id INTEGER);\nCOMMIT;\n";
    let as_text = format!("\u{feff}{}", String::from_utf8_lossy(&gzip(&old)));
    // Compressors keep text that does not repeat.
    let packed = |magic: &[u8]| [magic, text.as_bytes()].concat();
    for (bytes, expected) in [
        (Vec::new(), "the file is empty"),
        (packed(b"\x28\xb5\x2f\xfd"), "zstd -d FILE"),
        (packed(b"\xfd7zXZ\0"), "xz -d FILE"),
        (packed(b"BZh9"), "bzip2 -d FILE"),
        (packed(b"PK\x03\x04"), "unzip FILE"),
        (packed(b"Salted__\x01"), "openssl enc -d"),
        (gzip(&gzip(&old)), "compressed twice"),
        (
            utf16(&format!("\u{feff}{text}"), u16::to_le_bytes),
            "iconv -f UTF-16LE",
        ),
        (utf16(&text, u16::to_be_bytes), "iconv -f UTF-16BE"),
        (utf16(&as_text, u16::to_le_bytes), "cannot be repaired"),
        (as_text.clone().into(), "cannot be repaired"),
        (dump(&escaped).into(), "SET bytea_output = hex"),
        (backup(&escaped), "SET bytea_output = hex"),
        (quoted.into(), "without --inserts"),
        (sql.into(), "sqlite3 new.db"),
        (gzip(sql.as_bytes()), "sqlite3 new.db"),
        (b"\x37\x7f\x06\x82\0\0".into(), "Import the database"),
        (b"pg_dump: error: connection failed\n".into(), "head FILE"),
        ([b"warning\n", &gzip(&old)[..]].concat(), "tail -c +9 FILE"),
        ([b"a\nb\n", &ours[..]].concat(), "tail -c +5 FILE"),
        (through_a_terminal(&old), "went through a terminal"),
        (through_a_terminal(&gzip(&old)), "went through a terminal"),
        (through_a_terminal(&ours), "went through a terminal"),
    ] {
        fs::write(folder.path().join("file"), bytes).unwrap();
        refused(folder.path(), "file", expected);
    }
    fs::write(folder.path().join("file"), packed(b"\x28\xb5\x2f\xfd")).unwrap();
    let (code, said) = run(folder.path(), &["import", "--check", "archive", "file"]);
    assert!(code == Some(65) && said.contains("zstd -d FILE"), "{said}");
}

#[track_caller]
fn shell(folder: &Path, script: &str) {
    let status = Command::new("sh")
        .args(["-ec", script])
        .current_dir(folder)
        .status();
    assert!(status.unwrap().success(), "{script}");
}

/// Writes `bytes` to `file`, and unpacks that into the folder `it`.
fn unpack(folder: &Path, bytes: &[u8]) {
    fs::write(folder.join("file"), bytes).unwrap();
    shell(
        folder,
        "rm -rf it; mkdir it; tar -xf file -C it; chmod -R u+rw it",
    );
}

#[test]
fn an_unpacked_or_repacked_archive_is_refused_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    let (folder, ours) = (folder.path(), archive(folder.path()));
    for bytes in [backup(&Sample::new(2, 2)), ours] {
        unpack(folder, &bytes);
        for members in [
            "it",
            "-C it .",
            "-C it manifest.json database blobs",
            "-C it blobs database manifest.json",
        ] {
            shell(folder, &format!("tar -czf again {members}"));
            refused(folder, "again", "tar -cf ../packed.tar");
        }
        refused(folder, "it", "this is a folder");
    }
}

#[test]
#[ignore = "needs jq"]
fn the_command_for_a_repacked_folder_makes_a_file_that_imports() {
    let folder = tempfile::tempdir().unwrap();
    let (folder, ours) = (folder.path(), archive(folder.path()));
    for bytes in [backup(&Sample::new(2, 2)), ours] {
        unpack(folder, &bytes);
        let said = refused(folder, "it", "this is a folder");
        shell(
            folder,
            &format!("cd it; {}", &said[said.find("jq -r").unwrap()..]),
        );
        let [original, packed] = ["file", "packed.tar"].map(|name| run(folder, &["import", "--check", name]));
        assert_eq!(packed, (Some(0), original.1.replace("file is", "packed.tar is")));
    }
}

#[cfg(feature = "sqlite")]
#[test]
fn a_log_that_sqlite_would_ignore_is_not_lost() {
    let source = tempfile::tempdir().unwrap();
    let device = drover_client::trueseal::Keypair::generate();
    let open = crate::sqlite::trueseal_database(&source.path().join("db"), &device);
    open.execute_batch("PRAGMA wal_checkpoint(TRUNCATE); DELETE FROM inbox WHERE id = 5")
        .unwrap();
    let [db, log] = ["db", "db-wal"].map(|name| fs::read(source.path().join(name)).unwrap());
    let (db, log, small_db, small_log) = (&db[..], &log[..], &gzip(&db)[..], &gzip(&log)[..]);
    for (files, expected) in [
        ([("db", db), ("db-wal", log)], Ok(" 3 blobs")),
        ([("db.gz", small_db), ("db-wal", &[])], Ok(" 4 blobs")),
        ([("db.gz", small_db), ("db-wal", log)], Err("db-wal may hold")),
        (
            [("db.gz", small_db), ("db-journal", log)],
            Err("db-journal may hold"),
        ),
        (
            [("db.gz", small_db), ("db-wal.gz", small_log)],
            Err("with gzip -d"),
        ),
        ([("db", db), ("db-wal.zst", small_log)], Err("with zstd -d")),
        (
            [("db", db), ("db-wal", small_log)],
            Err("db-wal is compressed or damaged"),
        ),
        (
            [("db", &[db, b"\r"].concat()), ("db-wal", log)],
            Err("whole number of pages"),
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            fs::write(folder.path().join(name), bytes).unwrap();
        }
        let (code, said) = run(folder.path(), &["import", "--check", files[0].0]);
        let (Ok(text) | Err(text)) = expected;
        assert!(
            code == Some(expected.map_or(65, |_| 0)) && said.contains(text),
            "{text}: {said}"
        );
    }
}
