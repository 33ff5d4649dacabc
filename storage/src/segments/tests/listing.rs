//! The cost of listings, counted at two sizes.

use super::sim::Sim;
use super::world::{settle, small};
use super::{FOLDER, STORE, open};
use crate::contract::{realm, sample, wait};
use crate::segments::ManifestStore;
use crate::segments::{Batch, Options, PARTITION, SegmentLog};
use crate::store::take_bytes;
use crate::stream::{Kind, Stream};
use drover_wire::id::Hash;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const PAGE: usize = 64;
const BATCH: u32 = 100;

/// A log with `count` streams and as many usages. Only the later half of the streams are inboxes.
fn filled(count: u32, segment_bytes: u64) -> (Sim, SegmentLog) {
    let sim = Sim::new(1);
    SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
    let options = Options {
        segment_bytes,
        ..small()
    };
    let log = open(&sim, options).expect("opens");
    for first in (0..count).step_by(BATCH as usize) {
        let mut batch = Batch::default();
        for n in first..first + BATCH {
            let kind = if n < count / 2 { Kind::QUEUE } else { Kind::INBOX };
            let key = Hash::of(&[&n.to_be_bytes()]).0;
            batch.appends.push(sample(Stream { kind, key }, 1, 100));
            batch.usage.push((realm(&format!("ws:{n}")), 1));
        }
        wait(|done| log.append(batch, done)).expect("appends");
    }
    settle(&log, &sim);
    (sim, log)
}

#[test]
fn a_sweep_visits_only_the_streams_of_its_kind_and_reads_no_file() {
    const STREAMS: u32 = 2000;
    // The streams are all in the open segment, or each batch fills a segment.
    for segment_bytes in [4 << 20, 24_000] {
        let (sim, log) = filled(STREAMS, segment_bytes);
        let reads = sim.state().reads;
        log.core.reader.visited.store(0, Relaxed);

        let mut found: Vec<Stream> = Vec::new();
        loop {
            let after = found.last().copied();
            let page = wait(|done| log.streams(Some(Kind::INBOX), after, PAGE, done)).expect("lists");
            found.extend(page.iter().map(|listed| listed.stream));
            if page.len() < PAGE {
                break;
            }
        }

        assert!(found.len() as u32 == STREAMS / 2 && found.is_sorted_by(|a, b| a < b));
        assert_eq!(log.core.reader.visited.load(Relaxed), found.len() as u64);
        assert_eq!(sim.state().reads, reads);
    }
}

#[test]
fn a_listing_of_usages_reads_the_manifest_about_once() {
    for count in [400, 4000] {
        let (sim, log) = filled(count, 24_000);
        let manifest = Arc::new(wait(|done| sim.load(realm(PARTITION), done)).expect("loads"));
        let (read, mut found) = (Arc::new(AtomicUsize::new(0)), Vec::new());
        loop {
            let (manifest, read) = (manifest.clone(), read.clone());
            let scan = move |from: Vec<u8>, bytes_max| {
                let rest = manifest[manifest.partition_point(|(key, _)| *key < from)..].iter();
                let page = take_bytes(rest.cloned(), bytes_max, |(key, value)| key.len() + value.len());
                read.fetch_add(page.len(), Relaxed);
                Ok(page)
            };
            let page = wait(|done| log.usages(found.last().cloned(), PAGE, scan, done)).expect("lists");
            found.extend(page.iter().map(|(realm, _)| realm.clone()));
            if page.len() < PAGE {
                break;
            }
        }
        assert!(found.len() == count as usize && found.is_sorted_by(|a, b| a < b));
        assert!(read.load(Relaxed) <= 3 * found.len(), "{count}: {read:?}");
    }
}
