//! The options that choose the forms of a report.

use crate::error::Error;
use clap::Args;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};

/// Where and how a report is written.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = super::heading::REPORT)]
pub(crate) struct Outputs {
    /// Also write the whole report to this file, for `compare` and other programs. `-` is standard output, as for --html and --csv
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,

    /// Also write it to this file as a self-contained page with plots
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,

    /// Also write the figures and time series of every run to this file, one value on each line
    #[arg(long, value_name = "FILE")]
    pub(crate) csv: Option<PathBuf>,

    /// Also write each plot as an SVG file to this folder
    #[arg(long, value_name = "DIR")]
    pub(crate) svg: Option<PathBuf>,

    /// Print the tables in Markdown, with the machine's description
    #[arg(long)]
    pub(crate) markdown: bool,
}

/// Whether the name of an output file stands for standard output.
pub(crate) fn is_standard_output(path: &Path) -> bool {
    path.as_os_str() == "-"
}

impl Outputs {
    /// Creates the folder of `--svg`, and checks that it and the other output files can be written.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let paths = [&self.json, &self.html, &self.csv].into_iter().flatten();
        let (printed, files): (Vec<_>, Vec<_>) = paths.partition(|path| is_standard_output(path));
        if printed.len() > 1 {
            return Err(Error::Usage(
                "only one of --json, --html and --csv can be `-`".into(),
            ));
        }

        let refuse = |path: &PathBuf, source| Error::Output {
            path: path.clone(),
            source,
        };
        if let Some(dir) = &self.svg {
            let probed = fs::create_dir_all(dir).and_then(|()| tempfile::tempfile_in(dir));
            probed.map_err(|source| refuse(dir, source))?;
        }
        for path in files {
            let opened = OpenOptions::new().append(true).create(true).open(path);
            opened.map_err(|source| refuse(path, source))?;
        }
        Ok(())
    }
}
