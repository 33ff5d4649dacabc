//! The greedy tenant's simulated object store. It keeps only the objects' lengths. Like an S3 bucket, it accepts an
//! upload to any signed URL that has not expired.

use crate::harness::Host;
use drover_engine::weald::blob::{Blobs, Completion};
use drover_storage::blob::{Access, Job, ObjectName, Output, URL_LIFETIME_S, UploadId};
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, channel};

/// A URL that was signed for an upload.
struct UploadUrl {
    name: ObjectName,
    bytes: u64,
    expires_s: u64,
}

#[derive(Default)]
pub(super) struct Bucket {
    lengths: BTreeMap<ObjectName, u64>,
    /// The upload URLs that are still valid.
    urls: Vec<UploadUrl>,
    /// The jobs that the running process has submitted.
    jobs: Option<Receiver<(Job, Completion)>>,
}

impl Bucket {
    /// Returns the handle through which a newly started relay process submits jobs to this bucket. Jobs of the previous
    /// process are dropped.
    pub(super) fn attach(&mut self) -> Blobs {
        let (sender, jobs) = channel();
        self.jobs = Some(jobs);
        let mut blobs = Blobs::new(move |job, completion| _ = sender.send((job, completion)).is_ok());
        blobs.unclaimed_grace_ms = 1_200_000;
        blobs
    }

    pub(super) fn bytes(&self) -> u64 {
        self.lengths.values().sum()
    }

    /// Uploads an object to some of the unexpired upload URLs, chosen at random. It does so even if the relay no longer
    /// has space reserved for the object.
    pub(super) fn upload(&mut self, host: &mut Host) {
        for UploadUrl { name, bytes, .. } in &self.urls {
            if host.rng.chance(0.3) {
                self.lengths.entry(name.clone()).or_insert(*bytes);
            }
        }
    }

    pub(super) fn run_jobs(&mut self, host: &mut Host) {
        let now_s = host.now().wall.as_ms() / 1000;
        self.urls.retain(|url| now_s < url.expires_s);
        while let Some((job, completion)) = self.jobs.as_ref().and_then(|jobs| jobs.try_recv().ok()) {
            let (shard, message) = completion.into_message(self.run(job));
            host.post(shard, message);
        }
    }

    fn delete_parts(&mut self, id: UploadId) {
        let is_part = |name: &ObjectName| name.as_part().is_some_and(|(of, _)| of == id);
        self.lengths.retain(|name, _| !is_part(name));
    }

    fn run(&mut self, job: Job) -> Output {
        match job {
            Job::Lengths(names) => {
                return Output::Lengths(names.iter().map(|name| self.lengths.get(name).copied()).collect());
            }
            Job::Sign(name, access, from_s) => {
                if let Access::Put(bytes) = access {
                    // A part of a multipart upload counts as uploaded as soon as its URL is signed, so that some of
                    // these uploads can be completed.
                    if name.as_part().is_some() {
                        self.lengths.insert(name.clone(), bytes);
                    }
                    self.urls.push(UploadUrl {
                        name,
                        bytes,
                        expires_s: from_s + URL_LIFETIME_S,
                    });
                }
                return Output::Url("https://bucket.example/".into());
            }
            // Listings are not simulated, so the collector never finds an object that has no record.
            Job::List(..) => return Output::Objects(Vec::new()),
            Job::Delete(names) => {
                self.lengths.retain(|name, _| !names.contains(name));
                return Output::Deleted(vec![true; names.len()]);
            }
            // As with an S3 bucket, every upload counts as idle.
            Job::DeleteIdleParts(ids) => {
                for id in &ids {
                    self.delete_parts(*id);
                }
                return Output::Deleted(vec![true; ids.len()]);
            }
            Job::DeletePartials(names) => return Output::Deleted(vec![true; names.len()]),
            Job::Assemble(_, parts, name) => {
                let length = parts.iter().map(|(_, length)| *length).sum();
                self.lengths.insert(name, length);
            }
            Job::DeleteParts(id) => self.delete_parts(id),
            // Nothing is staged here, since an upload goes straight to its final name.
            Job::ExpireStaged => {}
        }
        Output::Done
    }
}
