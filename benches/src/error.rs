//! Errors, with hints on what to change.

use crate::args::Scenario;
use drover_wire::weald::error::Code;
use std::io;
use std::path::PathBuf;

/// Why a benchmark did not finish.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options contradict each other or leave out something needed.
    #[error("{0}")]
    Usage(String),
    /// A file named on the command line.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A file that is to be written. Told before anything is measured, where that can be known.
    #[error("{}: {source}", path.display())]
    Output {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A socket or the system.
    #[error("{doing}: {source}{}", certificate_hint(source))]
    System {
        /// What was being done.
        doing: &'static str,
        /// What the system said.
        source: io::Error,
    },
    /// The relay refused a frame; budgets that were not opened are the usual reason.
    #[error("the relay refused: {} {}{}", name(*code), wait(*retry_after_s), hint(*code))]
    Refused {
        /// Its code.
        code: Code,
        /// Seconds, 0 when absent.
        retry_after_s: u32,
    },
    /// The relay said or did something the protocol has no place for.
    #[error("unexpected: {0}")]
    Unexpected(String),
    /// One of the scenarios.
    #[error("{0:?} failed: {1}")]
    Scenario(Scenario, Box<Error>),
    /// What `compare` found.
    #[error("{0} figure(s) are worse")]
    Worse(usize),
    /// The spawned relay did not come up.
    #[error("the spawned relay did not start: {0}")]
    Spawn(String),
}

impl Error {
    /// What a scenario failed with.
    pub fn cause(&self) -> &Self {
        match self {
            Error::Scenario(_, error) => error.cause(),
            error => error,
        }
    }

    /// Adds the name of the scenario that failed, if [`Scenario`] has it.
    pub(crate) fn in_scenario(self, name: &str) -> Self {
        match clap::ValueEnum::from_str(name, false) {
            Ok(scenario) => Error::Scenario(scenario, Box::new(self)),
            Err(_) => self,
        }
    }
}

fn name(code: Code) -> String {
    format!("{code:?}")
}

fn wait(retry_after_s: u32) -> String {
    match retry_after_s {
        0 => String::new(),
        seconds => format!(" (retry after {seconds} s)"),
    }
}

fn hint(code: Code) -> &'static str {
    match code {
        Code::SeatsExhausted => {
            "; the invite was used before or has expired, or link and code do not belong together or to this relay: use a \
             new one, such as drover workspace new makes"
        }
        Code::RateLimited | Code::GroupIngressLimited => {
            "; the workspace is suspended or at a limit of its own (see drover workspace show NAME), or the relay is at one \
             (WEALD_RELAY_MAX_CONCURRENT_CALLS for calls, WEALD_RELAY_SEND_FRAMES_PER_MINUTE and its like for the rest): \
             lift that, or ask for less"
        }
        Code::WriterNotInAccessSet => "; the device is not admitted",
        _ => "",
    }
}

/// Says what was being done when the system refused.
pub(crate) trait Doing<T> {
    /// Wraps the error.
    fn doing(self, doing: &'static str) -> Result<T, Error>;
}

impl<T> Doing<T> for io::Result<T> {
    fn doing(self, doing: &'static str) -> Result<T, Error> {
        self.map_err(|source| Error::System { doing, source })
    }
}

fn certificate_hint(error: &io::Error) -> &'static str {
    match error.to_string().contains("invalid peer certificate") {
        true => "; --ca must name the relay's certificate or its authority",
        false => "",
    }
}
