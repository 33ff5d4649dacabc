//! How an export or an import speaks to the operator. The caller supplies a [`Reporter`], and decides where the text goes.

use crate::failure::Failure;
use std::fmt;
use std::io::{self, Read, Write};

/// Receives what an export or an import has to say, at the moment when it happens. A chain that was deleted is thus
/// reported even if a later step fails.
pub(crate) trait Reporter {
    /// Takes whole lines of the result, which scripts may parse. The reporter remembers a failed write and deals with
    /// it in the end, so callers may go on.
    fn report(&self, text: &str) -> io::Result<()>;

    /// Takes a warning or a remark for people, without its last line break. It is kept apart from the result.
    fn notice(&self, message: fmt::Arguments<'_>);

    /// Begins a long step, such as "verifying". The step ends when the result is dropped.
    fn progress(&self, step: &'static str) -> Progress;

    /// Opens the output for an archive that goes to a pipe. Fails if the output is not fit for one.
    fn open_pipe(&self) -> Result<Box<dyn Write + '_>, Failure>;
}

/// Tells a [`Reporter`] how far one step has come.
pub(crate) struct Progress(Box<dyn Fn(u64, Option<u64>)>);

impl Progress {
    /// `show` is called with the arguments of [`Self::show`].
    pub(crate) fn new(show: impl Fn(u64, Option<u64>) + 'static) -> Self {
        Self(Box::new(show))
    }

    /// Shows `done` bytes of `total`, which is `None` if it is unknown.
    pub(super) fn show(&self, done: u64, total: Option<u64>) {
        (self.0)(done, total);
    }

    /// Shows the bytes read through `inner`, counting from `done`.
    pub(super) fn reader(&self, inner: impl Read, done: u64, total: Option<u64>) -> impl Read {
        Reader {
            progress: self,
            inner,
            done,
            total,
        }
    }
}

struct Reader<'a, R> {
    progress: &'a Progress,
    inner: R,
    done: u64,
    total: Option<u64>,
}

impl<R: Read> Read for Reader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.done += read as u64;
        self.progress.show(self.done, self.total);
        Ok(read)
    }
}
