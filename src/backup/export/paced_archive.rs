//! Writes an archive to the disk of a running relay's store. If the kernel wrote it back in bulk, every commit would wait
//! behind hundreds of megabytes. So it is synced in steps, which are small while the relay has clients.

use crate::backup::disk_space::ReserveKeepingWriter;
use crate::backup::relay_watch::RelayWatch;
use crate::config::Config;
use drover_common::pace::{Pace, PacedWriter};
use std::io::{self, Write};

/// The size of a step beside clients, on a fast disk.
const STEP_BYTES: usize = 128 << 10;

/// An archive that is written at the pace that the relay allows.
pub(super) struct PacedArchive<'a> {
    writer: PacedWriter<ReserveKeepingWriter<'a>>,
    watch: RelayWatch<'a>,
}

impl<'a> PacedArchive<'a> {
    /// Wraps a writer on the disk of the relay that `config` describes.
    pub(super) fn new(writer: ReserveKeepingWriter<'a>, config: &'a Config) -> Self {
        Self {
            writer: PacedWriter::new(writer, STEP_BYTES),
            watch: RelayWatch::for_export(config),
        }
    }
}

impl Write for PacedArchive<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A busy relay pauses between the records that it sends, so the command need not pause too.
        let pace = if self.watch.is_busy() {
            Pace::Urgent
        } else {
            Pace::Idle
        };
        self.writer.write(bytes, pace)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.file.flush()
    }
}
