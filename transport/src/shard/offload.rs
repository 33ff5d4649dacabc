//! A thread pool for work that would stall a shard: hashing one-time codes (docs/protocol/invites.md).

use crossbeam::channel::{Sender, bounded};
use drover_common::process::pools::Pools;
use drover_common::process::threads::Thread;
use std::io;

/// The most invite codes that may wait for each thread. One hash takes about 20 ms and 19 MiB. A single thread works on
/// one code while seven wait, so eight devices can redeem an invite at once, and the last is answered after about 150
/// ms. When the queue is full, clients are told to retry.
///
/// The engine submits only one invite code per workspace at a time, so no workspace can take more of the queue than
/// another.
const QUEUED_MAX: usize = 7;

type Job = Box<dyn FnOnce() + Send>;

/// The thread pool that hashes invite codes. Its threads exit once this is dropped and the queue is empty.
pub(crate) struct Offload {
    jobs: Sender<Job>,
}

impl Offload {
    /// Starts the threads for a relay with this many shards.
    pub(crate) fn start(shards: usize) -> io::Result<Self> {
        let threads = Pools::for_shards(shards).code_hashers;
        let (jobs, queue) = bounded::<Job>(QUEUED_MAX * threads);

        for n in 0..threads {
            let queue = queue.clone();
            Thread::needed(format!("drover-offload-{n}")).spawn(move || {
                for job in queue {
                    job();
                }
            })?;
        }
        Ok(Self { jobs })
    }

    /// Queues the job. Returns `false` if the queue is full.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) -> bool {
        self.jobs.try_send(Box::new(job)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_says_so() {
        let offload = Offload::start(1).unwrap();
        let (hold, held) = bounded::<()>(0);
        let blocked = |held: crossbeam::channel::Receiver<()>| {
            move || {
                let _ = held.recv();
            }
        };
        let taken = (0..20).take_while(|_| offload.run(blocked(held.clone()))).count();
        assert!((QUEUED_MAX..QUEUED_MAX + 3).contains(&taken));
        drop(hold);
    }
}
