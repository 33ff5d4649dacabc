//! `drover completions`, which prints a shell's completion script.

use super::context::Context;
use crate::base::output::Output;
use crate::failure::Failure;
use clap::CommandFactory as _;
use clap_complete::Shell;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Print the completion script for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
}

impl Command {
    pub(crate) fn run(self, _context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Completions { shell } = self;
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut super::Cli::command(), "drover", &mut script);
        let _ = out.print(&String::from_utf8_lossy(&script));
        Ok(())
    }
}
