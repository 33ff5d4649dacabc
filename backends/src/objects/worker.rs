//! Runs [`Job`]s on a limited number of workers, for callers that must not block.

use super::s3::Bucket;
use super::threads::{on_worker, runtime};
use super::{Backend, BlobStore, Found, Job, METADATA_TIMEOUT, Object, ObjectName, Output};
use crate::permits::{Permit, Tenant};
use drover_storage::RealmId;
use drover_storage::blob::UploadId;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long [`BlobStore::submit_prompt`] waits for uploads to be moved to their final keys. Most moves are
/// done by then, so download URLs rarely have to lead to `_incoming/`.
const MOVE_WAIT: Duration = Duration::from_millis(250);

/// A callback that receives the workspace of each job that has failed because no worker became free for it.
pub(super) type NoWorker = Box<dyn Fn(Tenant) + Send + Sync>;

impl BlobStore {
    /// Runs a job on a worker thread and calls `done` exactly once, on another thread than the caller's. Only if the
    /// system refuses the first threads is it called at once, with [`Output::Failed`].
    pub fn submit(self: &Arc<Self>, job: Job, done: impl FnOnce(Output) + Send + 'static) {
        self.submit_for(None, job, done);
    }

    /// Waits for a worker. A wait that times out is counted against the job's workspace.
    async fn worker(&self, tenant: Tenant) -> io::Result<Permit> {
        let waited = timeout(METADATA_TIMEOUT, self.workers.acquire(tenant.clone())).await;
        if waited.is_err()
            && let Some(count) = self.on_no_worker.get()
        {
            count(tenant);
        }
        waited?.map_err(io::Error::other)
    }

    /// Looks for objects in a bucket, and begins to move those in `_incoming/` to their final keys, where no upload URL
    /// can replace them. It holds a worker only for the look-up.
    async fn find(
        &self,
        tenant: Tenant,
        bucket: &Arc<Bucket>,
        names: Vec<ObjectName>,
    ) -> io::Result<Vec<Found>> {
        let _permit = self.worker(tenant).await?;
        bucket.find_all(names).await
    }

    async fn run_on_worker(self: &Arc<Self>, tenant: Tenant, job: Job) -> Output {
        let Ok(_permit) = self.worker(tenant).await else {
            return Output::Failed;
        };
        let store = self.clone();
        let output = on_worker(move || store.run(job)).await;
        output.unwrap_or(Output::Failed)
    }

    /// Runs a job on this thread.
    pub fn run(&self, job: Job) -> Output {
        let done = |()| Output::Done;
        let output = match job {
            Job::Lengths(names) => self.lengths(&names).map(Output::Lengths),
            Job::Sign(name, access, now_s) => self.url(&name, access, now_s).map(Output::Url),
            Job::List(prefix, max) => self.first(&prefix, max).map(Output::Objects),
            Job::Assemble(upload, parts, target) => self.assemble(upload, &parts, &target).map(done),
            Job::Delete(names) => self.delete(&names).map(Output::Deleted),
            Job::DeleteIdleParts(uploads) => self.delete_idle_parts(uploads).map(Output::Deleted),
            Job::DeletePartials(names) => match self.as_directory() {
                Some(directory) => directory.delete_partials(&names).map(Output::Deleted),
                None => Ok(Output::Deleted(vec![true; names.len()])),
            },
            Job::DeleteParts(upload) => self.delete_parts(upload).map(done),
            Job::ExpireStaged => match &self.backend {
                Backend::Directory(directory) => directory
                    .expire_staged()
                    .and(directory.remove_emptied())
                    .map(done),
                Backend::S3(bucket) => bucket.clean_up_incoming().map(done),
            },
        };
        self.reported(output)
    }

    /// Deletes the parts of each upload that is not receiving bytes. Returns for each upload whether its parts are gone.
    fn delete_idle_parts(&self, uploads: Vec<UploadId>) -> io::Result<Vec<bool>> {
        let directory = self.as_directory();
        let mut are_gone = Vec::new();
        for upload in uploads {
            let is_idle = directory.is_none_or(|directory| !directory.is_receiving(upload));
            if is_idle {
                self.delete_parts(upload)?;
            }
            are_gone.push(is_idle);
        }
        Ok(are_gone)
    }

    /// Reports an error to the operator, and turns it into [`Output::Failed`].
    fn reported(&self, output: io::Result<Output>) -> Output {
        output.unwrap_or_else(|error| {
            self.report(&error);
            Output::Failed
        })
    }

    /// The `max` objects under `prefix` with the lowest names, ascending. The listing has no order, so all of it is read.
    fn first(&self, prefix: &str, max: usize) -> io::Result<Vec<Object>> {
        let mut first = std::collections::BTreeMap::new();
        for object in self.list(prefix)? {
            let object = object?;
            first.insert(object.name.clone(), object);
            if first.len() > max {
                first.pop_last();
            }
        }
        Ok(first.into_values().collect())
    }

    /// Sets the function that counts the jobs for which no worker became free. Only the first call has an effect.
    pub fn on_no_worker(&self, count: impl Fn(Option<RealmId>) + Send + Sync + 'static) {
        self.on_no_worker.get_or_init(|| Box::new(count));
    }

    /// As [`BlobStore::submit`], within a workspace's share of the workers.
    pub fn submit_for(
        self: &Arc<Self>,
        tenant: Option<RealmId>,
        job: Job,
        done: impl FnOnce(Output) + Send + 'static,
    ) {
        let runtime = match runtime() {
            Ok(runtime) => runtime,
            Err(error) => {
                // This message names no object, so it is passed on whole.
                (self.on_failure)(&error.to_string());
                done(Output::Failed);
                return;
            }
        };

        let store = self.clone();
        runtime.spawn(async move {
            let output = match (job, store.as_bucket()) {
                // In a bucket, the lengths are final only once the uploads have been moved out of `_incoming/`. That
                // can take long, so this job waits for it without holding a worker.
                (Job::Lengths(names), Some(bucket)) => {
                    let lengths = async { Found::moved(&store.find(tenant, bucket, names).await?).await };
                    store.reported(lengths.await.map(Output::Lengths))
                }
                (job, _) => store.run_on_worker(tenant, job).await,
            };
            done(output);
        });
    }

    /// As [`BlobStore::submit_for`], but answers [`Job::Lengths`] promptly. In a bucket, that job moves
    /// uploads to their final keys, where no upload URL can replace them. This call waits only briefly for the moves,
    /// and then reports the lengths anyway, since an upload can be downloaded already. The second argument of `done` is
    /// true if any move is unfinished or has failed, so that the answer is not final.
    pub fn submit_prompt(
        self: &Arc<Self>,
        tenant: Option<RealmId>,
        job: Job,
        done: impl FnOnce(Output, bool) + Send + 'static,
    ) {
        let (names, bucket, runtime) = match (job, self.as_bucket()) {
            (Job::Lengths(names), Some(bucket)) if let Ok(runtime) = runtime() => {
                (names, bucket.clone(), runtime)
            }
            (job, _) => {
                self.submit_for(tenant, job, |output| done(output, false));
                return;
            }
        };

        let store = self.clone();
        runtime.spawn(async move {
            let all = match store.find(tenant, &bucket, names).await {
                Ok(all) => all,
                Err(error) => {
                    done(store.reported(Err(error)), false);
                    return;
                }
            };

            let _ = timeout(MOVE_WAIT, Found::moved(&all)).await;
            let (lengths, are_placed): (Vec<_>, Vec<_>) = all.iter().map(Found::current).unzip();
            let has_unmoved_uploads = are_placed.contains(&false);
            done(Output::Lengths(lengths), has_unmoved_uploads);

            // Uploads may still be on their way to their final keys, and the operator must learn if that fails.
            if let Err(error) = Found::moved(&all).await {
                store.report(&error);
            }
        });
    }
}
