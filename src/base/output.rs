//! Command output. It may quote an archive, a peer or a service, so whatever could control a terminal is escaped. A
//! failed write is remembered and becomes exit code 74, unless the reader closed the pipe.
//!
//! Standard error is written through [`crate::base::logging::complain`], which escapes too.

use crate::failure::Failure;
use drover_client::terminal;
use std::io::{self, ErrorKind, Write};

/// Standard output, or its replacement in tests.
pub(crate) struct Output<'a> {
    inner: &'a mut dyn Write,
    /// The error of the first write that failed.
    failed: Option<io::Error>,
    /// Whether characters that could control a terminal are escaped.
    escapes: bool,
    /// The first bytes of a UTF-8 character that was split between two writes. They are held back until the rest
    /// arrives.
    partial: Vec<u8>,
}

impl<'a> Output<'a> {
    /// An output for data, which is written as it is.
    pub(crate) fn new(inner: &'a mut dyn Write) -> Self {
        Self {
            inner,
            failed: None,
            escapes: false,
            partial: Vec::new(),
        }
    }

    /// An output for text, in which terminal control characters are escaped. Every command starts with such an output.
    pub(crate) fn text(inner: &'a mut dyn Write) -> Self {
        Self {
            escapes: true,
            ..Self::new(inner)
        }
    }

    /// Stops escaping, for a command whose output is data, such as an archive.
    pub(crate) fn verbatim(&mut self) -> &mut Self {
        self.escapes = false;
        self
    }

    /// Writes and flushes the text. A write error is remembered and reported later by [`end`](Self::end), so only a
    /// caller that prints something unrepeatable, such as an invite, needs to check the result.
    pub(crate) fn print(&mut self, text: &str) -> io::Result<()> {
        self.write_all(text.as_bytes())?;
        self.flush()
    }

    /// Whether a write has failed. A command that only prints may then stop.
    pub(crate) fn is_closed(&self) -> bool {
        self.failed.is_some()
    }

    /// Combines the command's result with any write error. The command's own failure takes precedence.
    pub(crate) fn end(self, ended: Result<(), Failure>) -> Result<(), Failure> {
        match self.failed {
            Some(error) if ended.is_ok() && error.kind() != ErrorKind::BrokenPipe => Err(Failure::output(
                format!("cannot write to standard output: {error}"),
            )),
            _ => ended,
        }
    }

    /// Escapes and writes `bytes`. An unfinished last character is kept for the next write.
    fn write_escaped(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut bytes = [&self.partial, bytes].concat();
        let tail = bytes
            .utf8_chunks()
            .last()
            .map_or(&[][..], |chunk| chunk.invalid());
        let is_unfinished = str::from_utf8(tail).is_err_and(|error| error.error_len().is_none());
        let end = bytes.len() - if is_unfinished { tail.len() } else { 0 };
        self.partial = bytes.split_off(end);

        self.inner
            .write_all(terminal::escape(&String::from_utf8_lossy(&bytes)).as_bytes())
    }

    /// Passes a write's result on, and keeps a copy of the first error for [`end`](Self::end).
    fn remember<T>(&mut self, done: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &done
            && error.kind() != ErrorKind::Interrupted
            && self.failed.is_none()
        {
            self.failed = Some(match error.raw_os_error() {
                Some(number) => io::Error::from_raw_os_error(number),
                None => error.kind().into(),
            });
        }
        done
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let done = if self.escapes {
            self.write_escaped(bytes).map(|()| bytes.len())
        } else {
            self.inner.write(bytes)
        };
        self.remember(done)
    }

    fn flush(&mut self) -> io::Result<()> {
        let done = self.inner.flush();
        self.remember(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn text_is_escaped_wherever_it_is_split_and_data_is_not() {
        let bytes = ["é\x1b[2J\u{9b}\u{202e}\n".as_bytes(), b"\x9b."].concat();
        for at in 0..bytes.len() {
            let mut written = Vec::new();
            let mut out = Output::text(&mut written);
            out.write_all(&bytes[..at]).unwrap();
            out.write_all(&bytes[at..]).unwrap();
            out.verbatim().write_all(&bytes).unwrap();
            assert_eq!(
                written,
                ["é\\u001b[2J\\u009b\\u202e\n\u{fffd}.".as_bytes(), &bytes].concat()
            );
        }
    }

    #[test]
    fn no_command_prints_around_the_escaping() {
        let mut paths = vec![Path::new("src").to_owned()];
        while let Some(path) = paths.pop() {
            if let Ok(entries) = path.read_dir() {
                paths.extend(entries.map(|entry| entry.unwrap().path()));
            } else if !["logging.rs", "progress.rs", "tests.rs"]
                .iter()
                .any(|name| path.ends_with(name))
            {
                let text = std::fs::read_to_string(&path).unwrap();
                let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                assert!(
                    !["stderr()", "println!", "print!"]
                        .iter()
                        .any(|call| code.contains(call)),
                    "{path:?} must print through Output or logging::complain"
                );
            }
        }
    }
}
