//! Damage detection: a flip of any byte of a segment is noticed.

use super::sim::Sim;
use super::{FOLDER, STORE, open};
use crate::StoreError;
use crate::contract::{realm, sample, wait};
use crate::control::{ControlBatch, Write};
use crate::report::{Findings, OpenError};
use crate::segments::Batch;
use crate::segments::closed::import::{Origin, import};
use crate::segments::closed::salvage::{Salvage, UnlistedRewrites};
use crate::segments::closed::verify;
use crate::segments::tests::stream;
use crate::segments::{ManifestStore as _, Options, PARTITION, SegmentLog};
use crate::stream::{Append, Delete, Kind, Stream};
use bytes::Bytes;
use drover_common::process::pools::Pools;
use drover_test_features::runs::usual_or_long;
use drover_test_features::wait::Wait;
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn streams() -> [Stream; 2] {
    [stream(Kind::ENVELOPES, 1), stream(Kind::HANDSHAKES, 2)]
}

fn options() -> Options {
    Options {
        pools: Pools::smallest(),
        is_paced: false,
        ..Options::new(2_500, 0)
    }
}

fn fill(log: &SegmentLog, batches: std::ops::Range<u64>) {
    for n in batches {
        let [one, two] = streams();
        let index = wait(|done| log.index(one, 0, usize::MAX, done)).expect("reads");
        let deletes = match n % 4 {
            3 => vec![Delete::Entries(one, index[1..2].to_vec())],
            _ => Vec::new(),
        };
        let batch = Batch {
            appends: vec![sample(one, n + 1, 90), sample(two, n, 50)],
            deletes,
            usage: vec![(realm("ws:a"), n)],
        };
        wait(|done| log.append(batch, done)).expect("appends");
    }
}

/// A dump of the whole log, or the read error.
fn everything(log: &SegmentLog) -> Result<String, StoreError> {
    let mut text = String::new();
    for stream in streams() {
        let index = wait(|done| log.index(stream, 0, usize::MAX, done))?;
        text += &format!("{index:?}");
        let mut from = 0;
        // A read returns the records before a damaged one, and the next read fails on it.
        while let Some(last) = {
            let records = wait(|done| log.read(stream, from, usize::MAX, usize::MAX, done))?;
            text += &format!("{records:?}");
            records.last().map(|record| record.seq)
        } {
            from = last + 1;
        }
    }
    Ok(text + &format!("{}", wait(|done| log.usage(realm("ws:a"), done))?))
}

/// A log with sealed segments, and one that is being written.
fn filled() -> (Sim, String) {
    let sim = Sim::new(1);
    SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
    let log = open(&sim, options()).expect("opens");
    fill(&log, 0..12);
    let is_spare = |path: &PathBuf| sim.read(path).iter().skip(64).all(|b| *b == 0);

    // Wait until only the last segment is unsealed. Damage to an earlier unsealed one would show as a gap in the next.
    let written = sim.paths("seg").iter().filter(|path| !is_spare(path)).count();
    Wait::BUSY.until(|| sim.paths("idx").len() >= (written - 1).max(1));
    let expected = everything(&log).expect("reads");
    drop(log);

    // Remove a spare segment that was created too late for the shutdown to remove it.
    for path in sim.paths("seg") {
        if is_spare(&path) {
            sim.remove_now(&path);
        }
    }
    (sim, expected)
}

fn verify(sim: &Sim) -> Findings {
    verify::verify(Arc::new(sim.clone()), Path::new(FOLDER), sim, &STORE)
}

/// Asserts that the log does not open and that verification reports it. Returns the error's file and reason.
fn refused(sim: &Sim) -> (PathBuf, String) {
    let damage = verify(sim).damage;
    match open(sim, options()) {
        Err(OpenError::Unusable { file, .. }) if damage.iter().all(|d| d.file != file) => {
            panic!("{} is not in {damage:?}", file.display())
        }
        Err(OpenError::Unusable { file, reason }) => (file, reason),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("opens"),
    }
}

/// The files that the next opening repairs, in a log without damage.
fn mended(sim: &Sim) -> Vec<PathBuf> {
    let found = verify(sim);
    assert_eq!(found.damage, []);
    found.mended.into_iter().map(|mended| mended.file).collect()
}

#[test]
fn a_missing_or_shortened_segment_is_refused() {
    let (sim, expected) = filled();
    for path in sim.paths("seg") {
        let bytes = sim.read(&path);
        let case = sim.killed();
        case.remove_now(&path);
        refused(&case);
        for cut in [0, 10, 64, bytes.len() / 2, bytes.len() - 1] {
            let case = sim.killed();
            case.put(&path, &bytes[..cut]);
            let (file, reason) = refused(&case);
            assert_eq!(file, path, "{reason}");
            assert!(reason.contains("drover repair"), "{reason}");
        }
    }
    // A missing index is rebuilt, and so is a stale one.
    let path = &sim.paths("idx")[0];
    let case = sim.killed();
    case.remove_now(path);
    assert_eq!(mended(&case), std::slice::from_ref(path));
    assert_eq!(
        everything(&open(&case, options()).expect("opens")),
        Ok(expected.clone())
    );
    assert_eq!(case.read(path), sim.read(path));
    let case = sim.killed();
    let mut old = sim.read(path);
    old[48] -= 8; // the length of the segment
    let crc = crc32c::crc32c(&old[..124]).to_le_bytes();
    old[124..128].copy_from_slice(&crc);
    case.put(path, &old);
    assert_eq!(mended(&case), std::slice::from_ref(path));
    assert_eq!(everything(&open(&case, options()).expect("opens")), Ok(expected));
    assert_eq!(case.read(path), sim.read(path));
}

#[test]
fn a_missing_segment_between_others_is_refused() {
    let sim = Sim::new(1);
    SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
    let log = open(&sim, options()).expect("opens");
    // Stop sealing, so that the data exists only in its segment.
    log.core
        .tasks_closed
        .store(true, std::sync::atomic::Ordering::Release);
    fill(&log, 0..30);
    let written = sim.killed();
    drop(log);
    let segments = written.paths("seg");
    assert!(segments.len() > 3 && written.paths("idx").is_empty());
    for path in &segments {
        let case = written.killed();
        case.remove_now(path);
        let (_, reason) = refused(&case);
        assert!(reason.contains("commits are missing"), "{reason}");
        let found = verify(&case).damage;
        assert_eq!(found.len(), 1, "{found:?}");

        let (case, mut damaged) = (written.killed(), written.read(path));
        damaged[0] ^= 1;
        case.put(path, &damaged);
        let salvage = Salvage::find(
            Arc::new(case.clone()),
            Path::new(FOLDER),
            &case,
            &STORE,
            UnlistedRewrites::Skip,
        );
        assert_eq!(salvage.expect("finds").lost, 1, "a damaged header");
    }
    open(&written, options()).expect("opens");
}

#[test]
fn intact_records_of_a_damaged_log_are_salvaged() {
    let (sim, _) = filled();
    let whole = Salvage::find(
        Arc::new(sim.clone()),
        Path::new(FOLDER),
        &sim,
        &STORE,
        UnlistedRewrites::Skip,
    )
    .expect("finds");
    assert_eq!(whole.lost, 0);
    for path in sim.paths("seg") {
        let bytes = sim.read(&path);
        for at in (0..bytes.len()).step_by(5) {
            let case = sim.killed();
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            case.put(&path, &damaged);
            let found = Salvage::find(
                Arc::new(case.clone()),
                Path::new(FOLDER),
                &case,
                &STORE,
                UnlistedRewrites::Skip,
            )
            .expect("finds");
            // A lost deletion brings its record back.
            assert!(found.records <= whole.records + 3, "byte {at}");
            // The header of a sealed segment is not needed.
            let is_harmless = at < 64 && found.records == whole.records && found.lost == 0;
            assert!(is_harmless || found.lost == 1, "byte {at}: {}", found.lost);
            for record in found.records(None) {
                let (append, _) = record.expect("reads");
                let length = append.bytes.len();
                assert_eq!(append.bytes, record_of(&append, length));
            }
        }
    }
}

/// Compactions and imports write segments that count only once the manifest lists them.
#[test]
fn rewritten_segments_are_salvaged_although_the_manifest_is_damaged() {
    let folder = Path::new(FOLDER);
    let salvage = |sim: &Sim| {
        Salvage::find(Arc::new(sim.clone()), folder, sim, &STORE, UnlistedRewrites::Skip).expect("finds")
    };
    let original = salvage(&filled().0);
    let imported = Sim::new(2);
    SegmentLog::create(&imported, folder, &STORE).expect("creates");
    import(
        Arc::new(imported.clone()),
        folder,
        STORE,
        &imported,
        2_500,
        &original,
        |_| {},
    )
    .expect("imports");

    let damage = ControlBatch {
        writes: vec![Write {
            key: b"no key of a manifest".to_vec(),
            value: Some(Bytes::new()),
        }],
        ..ControlBatch::default()
    };
    wait(|done| imported.commit(realm(PARTITION), damage, done)).expect("commits");

    assert!(original.records > 0);
    assert_eq!(salvage(&imported).records, original.records);
}

fn record_of(append: &Append, length: usize) -> Bytes {
    sample(append.stream, append.seq, length).bytes
}

/// A damaged record loses only itself: its neighbours are readable, and the log reports the damage.
#[test]
fn the_neighbours_of_a_damaged_record_are_read() {
    let (sim, _) = filled();
    let [one, _] = streams();
    let all = |log: &SegmentLog| wait(|done| log.index(one, 0, usize::MAX, done)).expect("reads");
    let seqs: Vec<u64> = all(&open(&sim, options()).expect("opens"))
        .iter()
        .map(|e| e.seq)
        .collect();
    for (n, seq) in seqs.iter().enumerate() {
        let case = sim.killed();
        // Find the record by its payload, which contains its number.
        let marked = sample(one, *seq, 90).bytes;
        let path = case.paths("seg").into_iter().find_map(|path| {
            let bytes = case.read(&path);
            let at = bytes.windows(marked.len()).position(|window| window == marked)?;
            Some((path, bytes, at))
        });
        let (path, mut bytes, at) = path.expect("it is there");
        bytes[at + 50] ^= 1;
        case.put(&path, &bytes);
        // Damage in an unsealed segment already prevents the opening.
        let Ok(log) = open(&case, options()) else { continue };
        let read = |from| wait(|done| log.read(one, from, usize::MAX, usize::MAX, done));
        let before = match read(0) {
            Ok(records) => records.len(),
            Err(error) => {
                assert_eq!(error, StoreError::Damaged);
                0
            }
        };
        assert_eq!(before, n);
        assert_eq!(read(*seq), Err(StoreError::Damaged));
        let rest = read(seq + 1).expect("reads");
        assert_eq!(rest.len(), seqs.len() - n - 1);
        assert_eq!(log.problem(), Some("a record is damaged"));
        let chosen = wait(|done| log.read_seqs(one, seqs.clone(), usize::MAX, done)).expect("reads");
        assert_eq!(chosen.len(), seqs.len() - 1);
        assert_eq!(
            wait(|done| log.read_seqs(one, vec![*seq], usize::MAX, done)),
            Err(StoreError::Damaged)
        );
    }
}

/// The default run flips every seventeenth byte, which still meets each bit of a byte and each part of a file.
#[test]
fn every_flipped_byte_of_every_file_is_noticed() {
    let (sim, expected) = filled();
    let mut files = sim.paths("seg");
    assert!(files.len() >= 2 && sim.paths("idx").len() < files.len());
    files.extend(sim.paths("idx"));
    files.push(Path::new(FOLDER).join("SYNCED"));
    let (mut at_open, mut at_read, mut made_again) = (0, 0, 0);
    for path in files {
        let bytes = sim.read(&path);
        for at in (0..bytes.len()).step_by(usual_or_long(17, 1)) {
            let case = sim.killed();
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            case.put(&path, &damaged);
            let before = case.contents();
            match open(&case, options()) {
                Err(OpenError::Unusable { file, reason }) => {
                    at_open += 1;
                    let found = verify(&case).damage;
                    assert!(
                        found.iter().any(|d| d.file == path),
                        "{path:?} byte {at}: {found:?}"
                    );
                    assert_eq!(file, path, "{reason}");
                    assert!(
                        case.contents() == before,
                        "{path:?} byte {at}: something was changed"
                    );
                }
                Err(other) => panic!("{path:?} byte {at}: {other}"),
                Ok(log) => match everything(&log) {
                    Err(error) => {
                        assert_eq!(error, StoreError::Damaged, "{path:?} byte {at}");
                        assert!(path.extension().is_some_and(|e| e == "seg"), "{path:?} byte {at}");
                        at_read += 1;
                    }
                    // An index is rebuilt from its segment.
                    Ok(found) => {
                        assert!(
                            found == expected,
                            "{path:?} byte {at} of {}: silently wrong",
                            bytes.len()
                        );
                        let found = verify(&case);
                        let is_index = path.extension().is_some_and(|e| e == "idx");
                        assert!(
                            is_index || !found.damage.is_empty(),
                            "{path:?} byte {at}: not noticed"
                        );
                        made_again += 1;
                    }
                },
            }
        }
    }
    println!(
        "noticed at opening {at_open}, at reading {at_read}, by verification or made again {made_again}"
    );
    assert!(at_open > 0 && at_read > 0);
}
