//! `drover man-pages`, with which `deploy/release` makes the man pages from the command line's definition.

use super::context::Context;
use crate::base::output::Output;
use crate::failure::Failure;
use clap::CommandFactory as _;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write a man page for each command
    #[command(hide = true)]
    ManPages {
        /// An existing folder
        folder: PathBuf,
    },
}

impl Command {
    pub(crate) fn run(self, _context: &Context<'_>, _out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::ManPages { folder } = self;
        write_pages(&folder).map_err(|error| Failure::output(format!("{}: {error}", folder.display())))
    }
}

fn write_pages(folder: &Path) -> io::Result<()> {
    for command in documented_commands() {
        let page = clap_mangen::Man::new(command)
            .source(super::VERSION.trim())
            .manual("Drover");
        page.generate_to(folder)?;
    }
    Ok(())
}

/// The program and every command that its help lists, each before its own subcommands.
pub(super) fn documented_commands() -> Vec<clap::Command> {
    fn collect(command: &clap::Command, all: &mut Vec<clap::Command>) {
        all.push(command.clone());
        for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            collect(subcommand, all);
        }
    }

    let mut program = super::Cli::command().disable_help_subcommand(true);
    // Building gives each command its full name and the global flags.
    program.build();
    let mut all = Vec::new();
    collect(&program, &mut all);
    all
}
