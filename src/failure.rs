//! Why a command failed, what the operator can do about it, and its exit code.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};

/// The kinds of failure, whose discriminants are the exit codes. Except for 1, the codes are those of `sysexits.h`, by
/// which an init system can decide whether to restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The command ran and found a problem.
    Found = 1,
    /// The arguments are invalid.
    Usage = 64,
    /// The file to import is missing, damaged or refused.
    BadInput = 65,
    /// A dependency is unavailable; a retry may succeed.
    Unavailable = 69,
    /// An archive or a restored file could not be written.
    CannotWrite = 73,
    /// The output could not be written.
    Output = 74,
    /// A conformance test lost the relay under test midway, so its results are incomplete.
    #[cfg(feature = "conform")]
    CutShort = 75,
    /// The configuration or the store is unusable; a retry will not help.
    Config = 78,
}

/// A command's failure.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Failure {
    pub(crate) kind: Kind,
    pub(crate) message: String,
    /// Empty, or a further line with advice.
    pub(crate) hint: &'static str,
}

impl Failure {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            hint: "",
        }
    }

    pub(crate) fn found(message: impl Into<String>) -> Self {
        Self::new(Kind::Found, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Kind::Usage, message)
    }

    pub(crate) fn bad_input(message: impl Into<String>) -> Self {
        Self::new(Kind::BadInput, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Kind::Unavailable, message)
    }

    pub(crate) fn output(message: impl Into<String>) -> Self {
        Self::new(Kind::Output, message)
    }

    #[cfg(feature = "conform")]
    pub(crate) fn cut_short(message: impl Into<String>) -> Self {
        Self::new(Kind::CutShort, message)
    }

    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::new(Kind::Config, message)
    }

    /// Adds the [`write_hint`] for `error`, the failed write that has caused this failure.
    pub(crate) fn writing(self, error: &(dyn Error + 'static)) -> Self {
        Self {
            hint: write_hint(error),
            ..self
        }
    }

    /// The failure for an `address` that could not be bound. It names the `setting` that moves the listener.
    pub(crate) fn cannot_listen(setting: &str, address: impl Display, error: &io::Error) -> Self {
        let hint = match error.kind() {
            ErrorKind::PermissionDenied => {
                "\nPorts below 1024 need CAP_NET_BIND_SERVICE, which the supplied systemd unit grants."
            }
            ErrorKind::AddrNotAvailable => {
                "\nThis machine does not have that address. Behind NAT, listen on 0.0.0.0."
            }
            _ => "",
        };
        Self {
            hint,
            ..Self::unavailable(format!("{setting}: cannot listen on {address}: {error}"))
        }
    }

    /// The exit code.
    pub(crate) fn code(&self) -> u8 {
        self.kind as u8
    }

    /// The text to print: the message followed by its hint. Lines after the first are indented, so that text quoted in
    /// the message cannot pose as a separate message. A usage error is not indented, to keep the layout of the help
    /// text.
    pub(crate) fn report(&self) -> String {
        let line_end = if self.kind == Kind::Usage { "\n" } else { "\n  " };
        self.message.replace('\n', line_end) + self.hint
    }
}

/// Returns a line of advice to append to an error message if `error` was caused by a read-only file system, and
/// otherwise an empty string.
pub(crate) fn write_hint(error: &(dyn Error + 'static)) -> &'static str {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    if io_errors.any(|cause| cause.kind() == ErrorKind::ReadOnlyFilesystem) {
        "\nUnder systemd, add the folder to the unit's ReadWritePaths=; in a container, use a volume."
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_follows_the_cause_and_not_the_words() {
        let read_only = || io::Error::from(rustix::io::Errno::ROFS);
        let hint = |error: anyhow::Error| Failure::config(format!("{error:#}")).writing(&*error).report();
        assert!(hint(anyhow::Error::new(read_only()).context("a key")).contains("ReadWritePaths"));
        assert!(!hint(anyhow::anyhow!("{}", read_only())).contains("ReadWritePaths"));
    }
}
