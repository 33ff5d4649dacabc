//! The cost of listings, counted at two sizes.

use super::sim::Sim;
use super::world::{settle, small};
use super::{FOLDER, STORE, open};
use crate::contract::{realm, sample, wait};
use crate::segments::ManifestStore;
use crate::segments::reader::LISTED_ROUTES_MAX;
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

/// Lists and loads every inbox as a sweep does. Returns the streams visited and the bytes read.
fn sweep(count: u32, segment_bytes: u64) -> (u64, u64) {
    let (sim, log) = filled(count, segment_bytes);
    let (mut after, mut found, before) = (None, 0, sim.state().bytes_read);
    loop {
        let page = wait(|done| log.streams(Some(Kind::INBOX), after, PAGE, done)).expect("lists");
        for listed in &page {
            assert_eq!(wait(|done| log.head(listed.stream, done)), Ok(Some(1)));
        }
        found += page.len() as u32;
        after = page.get(PAGE - 1).map(|last| last.stream);
        if after.is_none() {
            assert_eq!(found, count / 2);
            // The further one is the floor of the inboxes, which every head includes.
            assert!(log.core.reader.cached_routes() <= LISTED_ROUTES_MAX + 1);
            return (
                log.core.reader.visited.load(Relaxed),
                sim.state().bytes_read - before,
            );
        }
    }
}

#[test]
fn a_sweep_visits_each_stream_of_the_open_segment_once() {
    assert_eq!(
        [400, 4000].map(|count| sweep(count, 4 << 20)),
        [(400, 0), (4000, 0)]
    );
}

#[test]
fn a_sweep_of_more_streams_than_it_may_cache_reads_each_index_about_once() {
    let (visited, bytes) = sweep(20_000, 2 << 20);
    assert!(visited == 20_000 && bytes < 20_000 * 256, "{bytes}");
}

#[test]
fn a_sweep_reads_an_index_page_per_segment_and_listing_page_not_per_stream() {
    for count in [400, 4000] {
        // One batch fills a segment.
        let (visited, bytes) = sweep(count, 24_000);
        let (segments, pages) = (u64::from(count / BATCH), u64::from(count) / 2 / PAGE as u64 + 1);
        assert_eq!(visited, u64::from(count));
        assert!(
            bytes <= segments * (pages + 4) * 4096 + u64::from(count) * 64,
            "{count}: {bytes}"
        );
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
