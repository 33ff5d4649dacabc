//! Sends the records of a running relay's embedded store to `drover export`, as the body of one response.
//!
//! The relay reads a frozen store, so the archive shows one moment, and nothing is staged on the relay's disk. It reads
//! only as fast as the command takes the data. The body is a series of parts, each with a [`tag`], the length of
//! its content (4 bytes, little-endian), and that content.

use super::export;
use crate::os::priority::yield_to_shards;
use crate::server::running::Running;
use bytes::Bytes;
use drover_common::pace::Pace;
use drover_common::process::threads::Thread;
use drover_engine::weald::blob::References;
use drover_engine::weald::tenant::Incarnations;
use drover_storage::archive::{CHUNK_BYTES, Source, State};
use drover_storage::{RealmId, Store, StoreError};
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{self, error::TrySendError};

/// The content type of the response.
pub(crate) const CONTENT_TYPE: &str = "application/octet-stream";
/// The header of a response whose body begins only once another export has ended.
pub(crate) const WAITS_HEADER: &str = "drover-export-waits";
/// How much is sent between two pauses, and how much of a long stream is read at once. A client's commit may have to wait
/// for one such step, for a core or for the disk.
const STEP_BYTES: usize = 128 << 10;
/// The most parts that wait for the command.
const QUEUED_PARTS_MAX: usize = 16;
/// How often a full queue is tried again. The sender polls so that it notices when the relay stops.
const QUEUE_RETRY: Duration = Duration::from_millis(2);
/// How long the command may take no data. A frozen store puts off erasure, so a hung command must not keep it for good.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// The first byte of a part. A body has a header, any number of chunks, and one of the other parts as its end.
mod tag {
    /// A [`Header`](super::Header) as JSON.
    pub(super) const HEADER: u8 = 0;
    /// Whole items of the archive.
    pub(super) const CHUNK: u8 = 1;
    /// The encoded state after the archive.
    pub(super) const STATE: u8 = 2;
    pub(super) const NO_SUCH_WORKSPACE: u8 = 3;
    /// The text of an error. It can also take the place of the header.
    pub(super) const FAILURE: u8 = 4;
}

/// What the command has to know about the store before it takes the records.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Header {
    /// For an archive of the whole relay, the names of a few objects that workspaces claim. The command looks for them
    /// itself, because it may lack a mount that the relay has.
    pub(crate) some_claimed: Vec<String>,
    /// For the full archive of a whole relay, the workspaces that have media objects.
    pub(crate) with_objects: Option<Incarnations>,
}

/// What the command has asked for.
pub(in crate::server) struct Wanted {
    pub(in crate::server) workspace: Option<RealmId>,
    /// The key of the new chain's hashes, for a full archive. An increment starts from [`export::PREVIOUS_FILE`].
    pub(in crate::server) chain_key: Option<[u8; 32]>,
}

/// Waits for a place among the running exports, starts a thread that reads the store, and returns the parts of the body.
/// Dropping them ends that thread.
pub(in crate::server) async fn start(running: Arc<Running>, wanted: Wanted) -> mpsc::Receiver<Bytes> {
    let place = running.exports.clone().acquire_owned().await;
    let (queue, parts) = mpsc::channel(QUEUED_PARTS_MAX);
    let sender = Sender {
        running,
        queue: queue.clone(),
    };

    let export = move || {
        yield_to_shards();
        let sent = sender.send_all(&wanted);
        drop(place);
        if let Err(error) = sent {
            // If the report of the failure is lost too, the command still fails, because the body lacks its end mark.
            let _ = sender.send(tag::FAILURE, error.to_string().as_bytes(), None);
        }
    };
    if let Err(error) = Thread::for_job("drover-export").spawn(export)
        && let Ok(failure) = encode(tag::FAILURE, error.to_string().as_bytes())
    {
        let _ = queue.try_send(failure);
    }
    parts
}

struct Sender {
    running: Arc<Running>,
    queue: mpsc::Sender<Bytes>,
}

impl Sender {
    fn send_all(&self, wanted: &Wanted) -> io::Result<()> {
        let running = &*self.running;
        let workspace = wanted.workspace.as_ref();
        let previous = match wanted.chain_key {
            Some(key) => State::empty(key),
            None => export::take_previous(&running.config.data_dir())?,
        };

        let unreadable = |error: StoreError| io::Error::other(error.explain(&*running.store));
        let store = running.store.freeze().map_err(unreadable)?;
        let mut header = Header::default();
        if workspace.is_none() {
            let names = References(&*store).some_claimed().unwrap_or_default();
            header.some_claimed = names.iter().map(|name| name.as_str().to_owned()).collect();
        }
        if workspace.is_none() && wanted.chain_key.is_some() {
            header.with_objects = Some(Incarnations::with_objects(&*store).map_err(unreadable)?);
        }
        self.send(tag::HEADER, &serde_json::to_vec(&header)?, Some(&*store))?;

        let mut step_began = Instant::now();
        let mut sink = |chunk: &[u8]| {
            let step = step_began.elapsed();
            self.send(tag::CHUNK, chunk, Some(&*store))?;
            // The command gets the chunk during the pause. Otherwise the two sides would take two cores at once.
            Pace::beside(!running.is_idle()).pause_after(step);
            step_began = Instant::now();
            Ok(())
        };
        let state = export::read(
            &*store,
            Source::Frozen,
            workspace,
            &previous,
            STEP_BYTES,
            &mut sink,
        )?;
        drop(store);

        match state {
            Some(state) => self.send(tag::STATE, &state, None),
            None => self.send(tag::NO_SUCH_WORKSPACE, &[], None),
        }
    }

    /// Queues a part of the response for the export command. Fails if the relay needs back the disk space that the
    /// `frozen` store holds.
    fn send(&self, tag: u8, content: &[u8], frozen: Option<&dyn Store>) -> io::Result<()> {
        let mut part = encode(tag, content)?;
        let began = Instant::now();
        while !self.running.is_stopping() && began.elapsed() < STALL_TIMEOUT {
            if let Some(problem) = frozen.and_then(|store| store.health().problem()) {
                return Err(io::Error::other(problem));
            }
            match self.queue.try_send(part) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(TrySendError::Full(unsent)) => part = unsent,
            }
            thread::sleep(QUEUE_RETRY);
        }
        Err(io::Error::other("the export has taken no data for an hour"))
    }
}

fn encode(tag: u8, content: &[u8]) -> io::Result<Bytes> {
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    Ok([&[tag][..], &length.to_le_bytes(), content].concat().into())
}

/// The command's end of the stream.
pub(crate) struct Incoming {
    body: Box<dyn Read>,
    /// The content of the part that was read last.
    content: Vec<u8>,
}

impl Incoming {
    /// Reads the header of a response's `body`.
    pub(crate) fn open(body: impl Read + 'static) -> io::Result<(Header, Self)> {
        let mut incoming = Self {
            body: Box::new(body),
            content: Vec::new(),
        };
        if incoming.read_part()? != tag::HEADER {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok((serde_json::from_slice(&incoming.content)?, incoming))
    }

    /// Passes the chunks to `sink`, and returns what [`export::read`] has returned in the relay. They are joined to the
    /// usual size, because an import syncs after each.
    pub(crate) fn read(
        mut self,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = Vec::new();
        loop {
            match self.read_part()? {
                tag::CHUNK => chunk.extend_from_slice(&self.content),
                tag::STATE => break,
                tag::NO_SUCH_WORKSPACE => return Ok(None),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
            if chunk.len() >= CHUNK_BYTES {
                sink(&chunk)?;
                chunk.clear();
            }
        }

        if !chunk.is_empty() {
            sink(&chunk)?;
        }
        Ok(Some(self.content))
    }

    /// Reads the next part into `content`, and returns its tag.
    fn read_part(&mut self) -> io::Result<u8> {
        self.read_bytes(1 + size_of::<u32>())?;
        let tag = self.content[0];
        let length = u32::from_le_bytes(std::array::from_fn(|at| self.content[1 + at]));

        self.read_bytes(length as usize)?;
        if tag == tag::FAILURE {
            return Err(io::Error::other(String::from_utf8_lossy(&self.content)));
        }
        Ok(tag)
    }

    fn read_bytes(&mut self, count: usize) -> io::Result<()> {
        self.content.clear();
        match self
            .body
            .by_ref()
            .take(count as u64)
            .read_to_end(&mut self.content)
        {
            Ok(read) if read == count => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            // The body has ended early, or the connection was closed within it.
            _ => Err(io::Error::other(
                "the relay went away before it had sent everything. Export again",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(end: u8) -> Vec<u8> {
        let parts = [
            (tag::HEADER, r#"{"some_claimed":[]}"#),
            (tag::CHUNK, "chunk"),
            (end, "end"),
        ];
        parts
            .map(|(tag, text)| encode(tag, text.as_bytes()).unwrap())
            .concat()
    }

    fn read(body: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let (_, incoming) = Incoming::open(io::Cursor::new(body.to_vec()))?;
        incoming.read(&mut |_| Ok(()))
    }

    #[test]
    fn steps_are_joined_into_chunks_and_the_rest_is_kept() {
        let step = encode(tag::CHUNK, &vec![7; STEP_BYTES]).unwrap();
        let mut body = step.repeat(CHUNK_BYTES / STEP_BYTES + 1);
        body.extend(encode(tag::STATE, &[]).unwrap());
        let incoming = Incoming {
            body: Box::new(io::Cursor::new(body)),
            content: Vec::new(),
        };

        let mut lengths = Vec::new();
        let mut sink = |chunk: &[u8]| {
            lengths.push(chunk.len());
            Ok(())
        };
        incoming.read(&mut sink).unwrap();
        assert_eq!(lengths, [CHUNK_BYTES, STEP_BYTES]);
    }

    #[test]
    fn only_a_body_with_its_whole_state_is_a_backup() {
        let whole = body(tag::STATE);
        assert_eq!(read(&whole).unwrap().unwrap(), b"end");
        assert!((0..whole.len()).all(|end| read(&whole[..end]).is_err()));
        assert_eq!(read(&body(tag::FAILURE)).unwrap_err().to_string(), "end");
    }
}
