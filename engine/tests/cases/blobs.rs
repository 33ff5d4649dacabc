//! Media objects: reservations, multipart uploads, claims and collection, on a real directory store and virtual time.

mod calling;
mod listings;
mod nodes;
mod unmoved;
mod unrecorded;

use bytes::Bytes;
use drover_backends::objects::BlobStore;
use drover_engine::core::EngineMessage;
use drover_engine::weald::blob::{Blobs, Completion, set_restore_marker};
use drover_engine::weald::collector::Collected;
use drover_storage::blob::{Job, ObjectName, PART_BYTES, UploadId, UrlSigner};
use drover_test_host::weald::*;
use drover_wire::id::Hash;
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::error::Code::{self, *};
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, UNIX_EPOCH};

const MINUTE_MS: u64 = 60_000;
const LIMIT: u64 = 3 << 30;

/// A workspace with one group, and an object store whose jobs run when the test lets them.
struct Media {
    w: World,
    ws: Workspace,
    c: C,
    chain: Chain,
    objects: BlobStore,
    jobs: Receiver<(Job, Completion)>,
    folder: tempfile::TempDir,
}

fn attach(w: &World) -> Receiver<(Job, Completion)> {
    attach_with_stray_age(w, None)
}

fn attach_with_stray_age(w: &World, stray_age_ms: Option<u64>) -> Receiver<(Job, Completion)> {
    let (sender, jobs) = channel();
    let mut blobs = Blobs::new(move |job, completion| sender.send((job, completion)).unwrap());
    blobs.limit_bytes = Some(LIMIT);
    blobs.stray_age_ms = stray_age_ms;
    w.directory.attach_blobs(blobs);
    jobs
}

impl Media {
    fn new() -> Self {
        Self::on(World::with(config(|c| c.janitor_interval_ms = u64::MAX)))
    }

    fn on(mut w: World) -> Self {
        let ws = w.found("ws:one", &[&Device::new(7)], &[group(1)]);
        let c = w.login(&ws.founder, &[group(1)]);
        let chain = w.begin_chain(c, group(1), Device::new(50));
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("up")).unwrap();
        let objects = BlobStore::directory(&folder.path().join("up"), UrlSigner::new([1; 32])).unwrap();
        Self {
            jobs: attach(&w),
            w,
            ws,
            c,
            chain,
            objects,
            folder,
        }
    }

    /// As [`Media::new`], on a relay that deletes objects without a record after two days.
    fn deleting_strays() -> Self {
        let mut m = Self::new();
        m.w.restart();
        m.jobs = attach_with_stray_age(&m.w, Some(2 * DAY_MS));
        m.c = m.login();
        m
    }

    fn restart(&mut self) {
        self.w.restart();
        self.jobs = attach(&self.w);
        self.c = self.login();
    }

    fn login(&mut self) -> C {
        self.w.login(&self.ws.founder, &[group(1)])
    }

    fn finish(&mut self, (job, completion): (Job, Completion)) {
        let (shard, message) = completion.into_message(self.objects.run(job));
        self.w.post(shard, message);
        self.w.pump();
    }

    fn run(&mut self) {
        self.w.pump();
        while let Ok(job) = self.jobs.try_recv() {
            self.finish(job);
        }
    }

    fn ask(&mut self, message: Bytes) -> Got {
        self.w.push(self.c, message);
        self.run();
        only(self.w.got(self.c))
    }

    #[track_caller]
    fn expect(&mut self, message: Bytes, form: &str) {
        match self.ask(message) {
            Got::Blob(payload) => {
                let response = format!("{:?}", Response::decode(&payload).unwrap());
                assert_eq!(response.split([' ', '(']).next(), Some(form));
            }
            other => panic!("{other:?} instead of {form}"),
        }
    }

    #[track_caller]
    fn refuses(&mut self, message: Bytes, code: Code) {
        assert_eq!(self.ask(message).code(), Some(code));
    }

    #[track_caller]
    fn uses(&mut self, stored_bytes: u64, reserved_bytes: u64) {
        assert_eq!(
            self.ask(quota()),
            answered(&Response::Quota {
                stored_bytes,
                reserved_bytes,
                limit_bytes: Some(LIMIT)
            })
        );
    }

    fn name(&self, n: u64) -> ObjectName {
        ObjectName::new(&drover_storage::RealmId("ws:one".into()), &group(1).0, &hash(n).0).unwrap()
    }

    fn path(&self, name: &ObjectName) -> PathBuf {
        self.folder.path().join("up").join(name.as_str())
    }

    fn has(&self, n: u64) -> bool {
        self.path(&self.name(n)).exists()
    }

    /// Puts a sparse object directly into the store, bypassing the relay.
    fn plant(&self, n: u64, bytes: u64) {
        let path = self.path(&self.name(n));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = File::create(path).unwrap();
        file.set_len(bytes).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_millis(self.w.now.wall.as_ms()))
            .unwrap();
    }

    fn store(&mut self, n: u64, bytes: u64) {
        self.expect(put(n, bytes), "Upload");
        self.plant(n, bytes);
    }

    fn manifest(&self, named: &[u64]) -> Bytes {
        manifest(
            &self
                .chain
                .draft(&named.iter().map(|n| hash(*n)).collect::<Vec<_>>(), |_| {}),
        )
    }

    fn claim(&mut self, named: &[u64]) {
        self.expect(self.manifest(named), "Ack");
        // Repeating it advances the test's own view of the chain.
        self.w.claim(
            self.c,
            &mut self.chain,
            &named.iter().map(|n| hash(*n)).collect::<Vec<_>>(),
        );
    }

    fn session(&mut self, n: u64, bytes: u64) -> UploadId {
        let Got::Blob(payload) = self.ask(put(n, bytes)) else {
            panic!("refused")
        };
        let Ok(Response::Multipart {
            session,
            part_bytes: PART_BYTES,
            expires_in_s: 900,
        }) = Response::decode(&payload)
        else {
            panic!("not multipart")
        };
        UploadId(session)
    }

    fn send_part(&mut self, id: UploadId, number: u32, content: &[u8]) {
        let bytes = content.len() as u64;
        self.expect(part(id, number, bytes), "PartUpload");
        let mut upload = self
            .objects
            .as_directory()
            .unwrap()
            .upload(&id.part(number), 0, bytes)
            .unwrap()
            .unwrap();
        upload.write(content, true).unwrap();
        upload.finish().unwrap();
    }

    fn later(&mut self, ms: u64) -> &mut Self {
        self.w.now.wall += ms;
        self
    }

    fn run_pass(&mut self, pass: Pass) -> Collected {
        let collected = self.w.begin_pass(pass);
        self.run();
        collected.try_recv().unwrap()
    }

    /// Unmounts the directory for the duration of `during`.
    fn outage(&mut self, during: impl FnOnce(&mut Self)) {
        let (up, down) = (self.folder.path().join("up"), self.folder.path().join("down"));
        fs::rename(&up, &down).unwrap();
        during(self);
        fs::rename(down, up).unwrap();
    }
}

fn hash(n: u64) -> Hash {
    Hash::of(&[&n.to_be_bytes()])
}

fn put(n: u64, ciphertext_bytes: u64) -> Bytes {
    blob(&Request::Put {
        workspace: b"",
        group: group(1),
        hash: hash(n),
        ciphertext_bytes,
    })
}

fn get(n: u64) -> Bytes {
    blob(&Request::Get {
        workspace: b"",
        group: group(1),
        hash: hash(n),
    })
}

fn list() -> Bytes {
    blob(&Request::List {
        workspace: b"",
        group: group(1),
    })
}

fn quota() -> Bytes {
    blob(&Request::Quota { group: group(1) })
}

fn part(id: UploadId, part_number: u32, part_bytes: u64) -> Bytes {
    blob(&Request::MultipartPart {
        session: &id.0,
        part_number,
        part_bytes,
    })
}

fn complete(id: UploadId, numbers: &[u32]) -> Bytes {
    blob(&Request::MultipartComplete {
        session: &id.0,
        parts: numbers.iter().map(|n| (*n, &b""[..])).collect(),
    })
}

fn abort(id: UploadId) -> Bytes {
    blob(&Request::MultipartAbort { session: &id.0 })
}

#[test]
fn the_quota_is_exact_under_concurrent_puts() {
    let mut m = Media::new();
    let conns: Vec<C> = (0..8).map(|_| m.login()).collect();
    for (n, c) in (0..).zip(&conns) {
        m.w.push(*c, put(n / 2, 1 << 30));
    }
    m.run();
    let full = limited(StorageExhausted, 60, LIMIT);
    let answers: Vec<_> = conns.iter().map(|c| only(m.w.got(*c))).collect();
    assert!(
        answers.chunks(2).all(|pair| pair[0] == pair[1]),
        "one session per object"
    );
    assert_eq!(answers.iter().filter(|answer| **answer == full).count(), 2);
    m.uses(0, LIMIT);
    assert_eq!(m.ask(put(9, 1)), full);
    assert_eq!(m.w.stored(m.c, group(1), b"text"), 1);

    // A reservation whose URL has expired counts until the collector deletes it.
    assert_eq!(m.later(16 * MINUTE_MS).ask(put(10, 1)), full);
    m.session(0, 1 << 30);
}

/// Their URLs stay valid, so a client could store them again.
#[test]
fn the_parts_of_an_aborted_upload_count_until_they_are_collected() {
    let mut m = Media::new();
    m.session(1, 2 << 30);
    let id = m.session(2, 1 << 30);
    m.expect(part(id, 1, 5), "PartUpload");
    m.expect(abort(id), "Aborted");
    m.refuses(put(3, 1 << 30), StorageExhausted);
    m.later(16 * MINUTE_MS).run_pass(Pass::Ordinary);
    m.session(3, 1 << 30);
    m.expect(abort(id), "Aborted");
}

#[test]
fn the_length_decides_the_kind_of_upload() {
    let mut m = Media::new();
    m.expect(put(1, PART_BYTES), "Upload");
    m.session(2, PART_BYTES + 1);
    m.session(3, 2 << 30);
    for bytes in [0, (2 << 30) + 1, u64::MAX] {
        m.refuses(put(4, bytes), EnvelopeTooLarge);
    }
}

/// An Abort removes the reservation, so the earlier URL would then store an object that no quota counts.
#[test]
fn an_object_gets_no_multipart_upload_while_its_single_url_is_valid() {
    let mut m = Media::new();
    m.expect(put(1, PART_BYTES), "Upload");
    m.claim(&[1]);

    m.later(15 * MINUTE_MS)
        .refuses(put(1, PART_BYTES + 1), Backpressure);
    m.uses(PART_BYTES, 0);
    m.later(1).expect(put(1, PART_BYTES + 1), "Multipart");
}

#[test]
fn parts_are_checked_and_an_abort_releases_once() {
    let mut m = Media::new();
    m.store(9, 10);
    let id = m.session(1, PART_BYTES + 1);
    m.refuses(part(id, 0, 1), MalformedHeader);
    m.refuses(part(id, 1, 0), MalformedHeader);
    m.refuses(part(id, 3, 1), EnvelopeTooLarge);
    m.refuses(part(id, 1, PART_BYTES + 1), EnvelopeTooLarge);
    m.send_part(id, 2, b"x");
    m.expect(part(id, 2, 1), "PartUpload");
    m.refuses(part(id, 2, PART_BYTES + 1), MalformedHeader);
    for _ in 0..2 {
        m.expect(abort(id), "Aborted");
        m.uses(0, 10);
    }
    assert!(!m.path(&id.part(2)).exists());
    m.refuses(part(id, 2, 1), MalformedHeader);
    m.refuses(complete(id, &[2]), MalformedHeader);

    let other = m.w.found("ws:two", &[], &[group(2)]);
    m.c = m.w.login(&other.founder, &[group(2)]);
    m.refuses(abort(id), WriterNotInAccessSet);
    m.refuses(abort(UploadId([3; 16])), MalformedHeader);
}

#[test]
fn completion_joins_the_parts_and_can_be_retried() {
    let (long, short) = (&vec![7; PART_BYTES as usize][..], &b"end"[..]);
    for parts in [[long, short], [short, long]] {
        let mut m = Media::new();
        let id = m.session(1, PART_BYTES + 3);
        m.send_part(id, 2, parts[1]);
        m.expect(part(id, 1, parts[0].len() as u64), "PartUpload");
        for numbers in [[2, 2], [2, 7], [1, 2]] {
            m.refuses(complete(id, &numbers), MalformedHeader);
        }
        m.refuses(complete(id, &[2]), HashMismatch);
        m.send_part(id, 1, parts[0]);
        m.w.store.fail_next(Kind::Commit, Fault::NotCommitted);
        m.refuses(complete(id, &[2, 1]), Backpressure);
        for _ in 0..2 {
            m.restart();
            m.expect(complete(id, &[2, 1]), "Completed");
        }
        m.refuses(abort(id), MalformedHeader);
        m.refuses(part(id, 2, parts[1].len() as u64), MalformedHeader);
        assert!(fs::read(m.path(&m.name(1))).unwrap() == parts.concat());
        assert!(!m.path(&id.part(1)).parent().unwrap().exists());
        m.uses(0, PART_BYTES + 3);
    }
}

#[test]
fn an_upload_that_is_aborted_after_its_parts_were_joined_is_counted_and_collected() {
    let mut m = Media::new();
    let id = m.session(1, PART_BYTES + 3);
    m.send_part(id, 1, &vec![7; PART_BYTES as usize]);
    m.send_part(id, 2, b"end");
    m.w.store.fail_next(Kind::Commit, Fault::NotCommitted);
    m.refuses(complete(id, &[1, 2]), Backpressure);

    m.restart();
    m.expect(abort(id), "Aborted");
    assert!(m.has(1));
    m.uses(0, PART_BYTES + 3);
    m.later(DAY_MS).run_pass(Pass::Ordinary);
    assert!(!m.has(1));
}

#[test]
fn a_device_has_budgets_per_minute_and_per_day() {
    let mut m = Media::new();
    let over = refused_with(RateLimited, 60, b"");
    m.plant(1, 2 << 30);
    (0..2).for_each(|_| m.expect(get(1), "Download"));
    assert_eq!(m.ask(get(1)), over);
    (3..50).for_each(|_| m.uses(0, 0));
    m.c = m.login();
    let id = UploadId([0; 16]);
    for request in [
        put(2, 1),
        get(2),
        part(id, 1, 1),
        complete(id, &[]),
        list(),
        quota(),
    ] {
        assert_eq!(m.ask(request), over);
    }
    m.later(MINUTE_MS).uses(0, 0);
    assert_eq!(m.ask(get(1)), over);
    m.c = m.w.login(&Device::new(7), &[group(1)]);
    m.expect(get(1), "Download");
    m.c = m.login();
    m.later(DAY_MS).expect(get(1), "Download");
}

#[test]
fn an_outage_is_never_taken_for_absence() {
    let mut m = Media::new();
    m.store(1, 100);
    m.claim(&[1]);
    m.store(2, 10);
    m.later(3 * DAY_MS).outage(|m| {
        for request in [put(1, 100), get(1), list(), m.manifest(&[2])] {
            m.refuses(request, Backpressure);
        }
        for kind in [Pass::Ordinary, Pass::Listing] {
            let pass = m.run_pass(kind);
            assert_eq!((pass.blobs_deleted, pass.steps_failed), (0, 1));
        }
    });
    m.uses(100, 10);
    m.expect(put(1, 100), "Exists");

    // An object that is really lost can be uploaded again, and its manifest protects it.
    fs::remove_file(m.path(&m.name(1))).unwrap();
    m.store(1, 100);
    m.uses(0, 110);
    assert_eq!(m.later(2 * DAY_MS).run_pass(Pass::Listing).bytes_released, 10);
}

#[test]
fn an_upload_in_use_stays_alive() {
    let mut m = Media::new();
    let id = m.session(1, PART_BYTES + 1);
    m.refuses(put(1, PART_BYTES + 2), MalformedHeader);
    assert_eq!(m.session(1, PART_BYTES + 1), id);
    for _ in 0..110 {
        m.expect(part(id, 2, 1), "PartUpload");
        let pass = m.later(14 * MINUTE_MS).run_pass(Pass::Ordinary);
        assert_eq!((pass.multipart_aborted, pass.blobs_deleted), (0, 0));
    }
    // One part that takes longer than the lifetime.
    let pass = m.later(16 * MINUTE_MS).w.begin_pass(Pass::Ordinary);
    let (job, completion) = m.jobs.try_recv().unwrap();
    let receiving = m.objects.as_directory().unwrap().upload(&id.part(2), 0, 1);
    let (shard, message) = completion.into_message(m.objects.run(job));
    drop(receiving);
    m.w.post(shard, message);
    m.run();
    assert_eq!(pass.try_recv().unwrap().multipart_aborted, 0);

    assert_eq!(
        m.later(16 * MINUTE_MS).run_pass(Pass::Ordinary).multipart_aborted,
        1
    );
    m.uses(0, 0);
    m.expect(abort(id), "Aborted");
    m.later(DAY_MS).run_pass(Pass::Ordinary);
    m.refuses(abort(id), MalformedHeader);
}

#[test]
fn a_manifest_and_its_claims_are_one_commit() {
    for skip in 0..2 {
        let mut m = Media::new();
        m.store(1, 100);
        m.store(2, 10);
        m.plant(2, 11);
        m.refuses(m.manifest(&[1, 2]), HashMismatch);
        m.plant(2, 10);
        m.w.store.fail_write(skip, Fault::NotCommitted, Process::Survives);
        m.refuses(m.manifest(&[1, 2]), Backpressure);
        m.restart();
        m.uses(0, 110);
        assert_eq!(m.w.position(m.c, group(1)).next_sequence, 1);
        m.claim(&[1, 2, 2]);
        m.claim(&[1]);
        m.restart();
        m.uses(110, 0);
    }
}

#[test]
fn the_collector_deletes_only_what_is_due() {
    let mut m = Media::deleting_strays();
    let (named, omitted, unclaimed, stray) = (1, 10, 100, 1000);
    [named, omitted, unclaimed]
        .into_iter()
        .for_each(|n| m.store(n, n));
    m.plant(stray, 5);
    m.claim(&[named, omitted]);
    m.claim(&[named]);
    let due_s = (m.w.now.wall.as_ms() + 8 * DAY_MS) / 1000;
    m.expect(policy(&a_policy(group(1), 1, due_s, &[&m.ws.founder])), "Ack");
    for (days, n) in [(1, unclaimed), (1, stray), (28, omitted)] {
        assert_eq!(
            m.later(days * DAY_MS - 1).run_pass(Pass::Listing).blobs_deleted,
            0
        );
        assert_eq!(m.later(1).run_pass(Pass::Listing).blobs_deleted, 1);
        assert!(!m.has(n));
    }
    m.uses(named, 0);
    m.claim(&[]);
    m.w.freeze(m.c, &mut m.chain);
    m.run_pass(Pass::Listing);
    assert!(m.has(named), "a frozen group keeps its objects");
}

#[test]
fn the_restore_marker_suppresses_listings() {
    let mut m = Media::deleting_strays();
    m.store(1, 1);
    m.claim(&[1]);
    m.plant(2, 1);
    let mark = |m: &Media, passes| set_restore_marker(&*m.w.store.inner, passes).unwrap();
    m.later(3 * DAY_MS)
        .w
        .store
        .fail_next(Kind::Get, Fault::NotCommitted);
    assert!(
        m.run_pass(Pass::Listing).storage_listing_suppressed,
        "unreadable counts as set"
    );
    mark(&m, 9);
    mark(&m, 4);
    for _ in 0..4 {
        assert!(!m.run_pass(Pass::Ordinary).storage_listing_suppressed);
        assert!(m.run_pass(Pass::Listing).storage_listing_suppressed && m.has(2));
    }
    assert_eq!(m.run_pass(Pass::Listing).blobs_deleted, 1);
    mark(&m, 4);
    mark(&m, 0);
    assert_eq!(m.run_pass(Pass::Listing).storage_listings, 1);
}

#[test]
fn a_destruction_waits_seven_days() {
    let mut m = Media::new();
    let second = Device::new(7);
    let set =
        m.ws.next()
            .with(|set| set.authorizers.push(second.public()))
            .by(&m.ws.founder);
    m.w.accept(m.c, &mut m.ws, set);
    m.store(1, 100);
    m.claim(&[1]);
    m.claim(&[]);
    assert_eq!(
        m.later(400 * DAY_MS).run_pass(Pass::Listing).blobs_deleted,
        0,
        "no policy"
    );
    m.expect(
        destruction(&a_destruction(
            group(1),
            b"blob",
            hash(1),
            0,
            &[&m.ws.founder, &second],
        )),
        "Ack",
    );
    m.later(7 * DAY_MS - 1).run_pass(Pass::Ordinary);
    m.expect(get(1), "Download");
    m.later(1).run_pass(Pass::Ordinary);
    m.expect(get(1), "NotFound");
    m.uses(0, 0);
}

#[test]
fn each_put_restarts_the_grace() {
    const HOUR_MS: u64 = 60 * MINUTE_MS;
    let mut m = Media::new();
    m.expect(put(1, 100), "Upload");
    m.store(2, 10);
    m.session(3, PART_BYTES + 1);
    m.later(23 * HOUR_MS).store(1, 100);
    m.expect(put(2, 10), "Exists");
    m.session(3, PART_BYTES + 1);
    m.restart();
    assert_eq!(m.later(DAY_MS - 1).run_pass(Pass::Listing).blobs_deleted, 0);
    m.uses(0, PART_BYTES + 111);
    assert_eq!(m.later(1).run_pass(Pass::Listing).blobs_deleted, 3);
    m.uses(0, 0);
}

#[test]
fn a_claim_and_a_deletion_of_one_object_take_turns() {
    let mut m = Media::new();
    m.store(1, 100);
    m.later(2 * DAY_MS);
    let manifest = m.manifest(&[1]);
    m.w.push(m.c, manifest);
    m.w.pump();
    let pass = m.w.begin_pass(Pass::Ordinary);
    m.run();
    assert_eq!(only(m.w.got(m.c)).code(), None);
    assert_eq!((pass.try_recv().unwrap().blobs_deleted, m.has(1)), (0, true));

    m.store(2, 10);
    let _pass = m.later(2 * DAY_MS).w.begin_pass(Pass::Ordinary);
    let look_for_uploads = m.jobs.try_recv().unwrap();
    m.finish(look_for_uploads);
    let deletion = m.jobs.try_recv().unwrap();
    // Other requests do not wait for the object store.
    m.uses(100, 10);
    m.w.push(m.c, put(2, 10));
    m.run();
    assert_eq!(m.w.got(m.c), [], "Exists would be wrong");
    m.finish(deletion);
    m.run();
    assert_ne!(only(m.w.got(m.c)), answered(&Response::Exists));
    m.uses(100, 10);
}

#[test]
fn many_objects_are_loaded_and_collected_in_pages() {
    let mut m = Media::new();
    for n in 0..1200 {
        m.later(2000).expect(put(n, 1), "Upload");
    }
    m.claim(&[5, 700]);
    m.restart();
    m.uses(2, 1198);
    assert_eq!(m.later(DAY_MS).run_pass(Pass::Listing).bytes_released, 1198);
    m.restart();
    m.uses(2, 0);
}

#[test]
fn a_nearly_full_blob_folder_keeps_room_for_a_neighbour() {
    let mut m = Media::new();
    m.w.mint("ws:neighbour");
    m.w.directory.set_disk_room(None, Some(100 << 20));

    // One object cannot take all the room, and uploads that have not arrived yet count as if they had.
    m.refuses(put(9, 99 << 20), Backpressure);
    m.expect(put(1, 43 << 20), "Upload");
    m.expect(put(2, 43 << 20), "Upload");
    m.refuses(put(3, 2 << 20), Backpressure);
    m.expect(put(2, 43 << 20), "Upload");

    m.w.directory.set_disk_room(None, Some(200 << 20));
    m.expect(put(3, 2 << 20), "Upload");
}
