//! A bounded queue and a thread between the program and an output that may block.

use drover_common::process::threads::Thread;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

/// The queue's capacity in lines: about 1 MiB.
///
/// The clients of one workspace cannot fill the queue at the default log level, since lines about clients are throttled
/// at that level.
const LINES_MAX: usize = 4096;

enum Item {
    Line(Vec<u8>),
    /// A request to flush, which the writer answers with the result of its last write.
    Flush(SyncSender<io::Result<()>>),
}

pub(super) struct Queue {
    items: SyncSender<Item>,
    lost: Arc<AtomicU64>,
}

impl Queue {
    /// Starts `thread`, which writes queued lines to `out`. If lines were lost, the thread calls `report` with their
    /// number once it has emptied the queue again. Fails if the system refuses the thread.
    pub(super) fn start(
        thread: Thread,
        out: impl AsFd + Send + 'static,
        report: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Self> {
        let (items, queued) = sync_channel(LINES_MAX);
        let queue = Self {
            items,
            lost: Arc::default(),
        };

        let lost = queue.lost.clone();
        let write = move || {
            let mut reported = 0;
            let mut last_write = Ok(());
            while let Ok(first) = queued.recv() {
                for item in std::iter::once(first).chain(queued.try_iter()) {
                    match item {
                        Item::Line(line) => {
                            last_write = write_all(&out, &line).map_err(|errno| errno.kind());
                            if last_write.is_err() {
                                lost.fetch_add(1, Relaxed);
                            }
                        }
                        Item::Flush(done) => drop(done.send(last_write.map_err(io::Error::from))),
                    }
                }

                let total = lost.load(Relaxed);
                if last_write.is_ok() && total > reported {
                    report(total - reported);
                    reported = total;
                }
            }
        };

        thread.spawn(write)?;
        Ok(queue)
    }

    /// Queues a line, or drops it if the queue is full.
    pub(super) fn push(&self, line: &[u8]) {
        if self.items.try_send(Item::Line(line.to_vec())).is_err() {
            self.lost.fetch_add(1, Relaxed);
        }
    }

    /// Waits until everything queued is written, at most `limit`. Fails at once if the queue is full.
    pub(super) fn flush(&self, limit: Duration) -> io::Result<()> {
        let (done, result) = sync_channel(1);
        self.items
            .try_send(Item::Flush(done))
            .map_err(|_| ErrorKind::WouldBlock)?;
        result.recv_timeout(limit).map_err(|_| ErrorKind::TimedOut)?
    }

    pub(super) fn lost(&self) -> u64 {
        self.lost.load(Relaxed)
    }
}

/// Writes the whole line, waiting even if another process has made the output non-blocking.
fn write_all(out: impl AsFd, mut line: &[u8]) -> Result<(), Errno> {
    while !line.is_empty() {
        match rustix::io::write(&out, line) {
            Ok(written) => line = &line[written..],
            Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&out, PollFlags::OUT)], None),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_pipe_blocks_nobody_and_the_loss_is_reported() {
        let (mut reader, writer) = io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, true).unwrap();
        let (report, reports) = std::sync::mpsc::channel();
        let queue = Queue::start(Thread::for_job("test"), writer, move |lost| {
            report.send(lost).unwrap()
        })
        .unwrap();
        (0..10_000).for_each(|_| queue.push(&[b'x'; 1000]));
        assert!(queue.flush(Duration::ZERO).is_err());
        let lost = queue.lost();
        drop(queue);
        let written = io::copy(&mut reader, &mut io::sink()).unwrap() / 1000;
        assert!(lost > 0 && written >= LINES_MAX as u64);
        assert_eq!((written + lost, reports.iter().sum()), (10_000, lost));
    }
}
