//! The file that an import reads: one of our archives, or the data of a deployed relay (docs/operating/switching.md). The second is
//! checked and converted first, and then yields the same members.

use super::Location;
use super::reader::{self, Member, Summary};
use crate::base::config::{Config, Key};
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::cli::progress::Progress;
use crate::protocols::weald::blob;
use drover_import::{Converted, Error, Options};
use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::path::PathBuf;

pub(super) struct Input {
    file: File,
    converted: Option<Converted>,
}

impl Input {
    /// `file` has the content of `from`.
    pub(super) fn open(
        config: &Config,
        from: &Location,
        file: File,
        is_gentle: bool,
    ) -> Result<Self, Failure> {
        let mut options = Options::new(scratch(config));
        options.is_gentle = is_gentle;
        options.hostname = config.hostname().into();
        options.media_limit_bytes = config.bytes(Key::MaxStorageGb);
        options.handoff_recipient = config.handoff_key().map(|key| key.id());
        let path = match from {
            Location::File(path) if path.is_file() => Some(path.as_path()),
            _ => None,
        };
        let bar = RefCell::new(None::<(&str, Progress)>);
        let show = |step, done, total| {
            let mut bar = bar.borrow_mut();
            bar.take_if(|(shown, _)| *shown != step);
            bar.get_or_insert_with(|| (step, Progress::new(step)))
                .1
                .show(done, Some(total));
        };
        let converted =
            drover_import::convert(&file, path, &options, &show).map_err(|error| match error {
                Error::Scratch(ref cause) => Failure::unavailable(format!(
                    "{}: {error}. Nothing was changed",
                    options.scratch.display()
                ))
                .writing(cause),
                _ => Failure::bad_input(format!("{from}: {error}")),
            })?;
        if let Some(report) = converted.as_ref().map(Converted::report)
            && let claimed @ [_, ..] = report.some_claimed()
            && !report.has_objects()
            && let missing @ 1.. = blob::count_missing(config, claimed)
        {
            complain(format_args!(
                "warning: {from} holds no objects, and {missing} of the first {} that it names were not found at {}. \
                 Clients cannot download those, and an export may fail",
                claimed.len(),
                Key::StorageUrl.name(),
            ));
        }
        Ok(Self { file, converted })
    }

    /// As [`reader::read`]. Converted chunks are not read again unless it `needs_chunks`.
    pub(super) fn read(
        &self,
        label: &'static str,
        needs_chunks: bool,
        mut visit: impl FnMut(Member<'_>) -> io::Result<()>,
    ) -> io::Result<Summary> {
        let Some(converted) = &self.converted else {
            return reader::read(&self.file, label, visit).map_err(|error| explain(&self.file, error));
        };
        let (progress, mut done) = (Progress::new(label), 0);
        let mut advance = |bytes| {
            done += bytes;
            progress.show(done, Some(converted.bytes()));
        };
        let (chunks, chunk_bytes) = converted.chunk_sizes();
        let mut summary = Summary {
            chunks,
            chunk_bytes,
            relay_version: converted.report().relay_version().into(),
            ..Summary::default()
        };
        for chunk in converted.chunks().take(if needs_chunks { usize::MAX } else { 0 }) {
            let chunk = chunk?;
            let bytes = chunk.len() as u64;
            visit(Member::Chunk(chunk.into()))?;
            advance(bytes);
        }
        converted.objects(&self.file, |name, bytes, content| {
            summary.objects += 1;
            visit(Member::Object(name, bytes, content)).map(|()| advance(bytes))
        })?;
        Ok(summary)
    }

    /// What was taken and left out; nothing for one of our archives.
    pub(super) fn report(&self) -> String {
        self.converted
            .as_ref()
            .map(|converted| converted.report().to_string())
            .unwrap_or_default()
    }
}

/// Replaces the error of reading `file` as an archive with its cause, if that is the file's form, such as zstd or UTF-16.
pub(super) fn explain(file: &File, error: io::Error) -> io::Error {
    drover_import::internal::explain_form(file).map_or(error, io::Error::other)
}

/// By preference the data directory or its parent, because the temporary directory is often in memory.
pub(super) fn scratch(config: &Config) -> PathBuf {
    let data_dir = config.data_dir();
    let near = [data_dir.to_path_buf(), data_dir.with_file_name(".")];
    near.into_iter()
        .find(|folder| tempfile::tempfile_in(folder).is_ok())
        .unwrap_or_else(std::env::temp_dir)
}
