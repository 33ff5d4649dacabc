//! A progress bar on standard error, drawn only on a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

const REDRAW: Duration = Duration::from_millis(100);
const WIDTH: usize = 30;

/// One line that is redrawn in place and ended on drop.
pub(crate) struct Progress {
    label: &'static str,
    is_terminal: bool,
    /// When the bar was last drawn.
    drawn: Mutex<Option<Instant>>,
}

impl Progress {
    pub(crate) fn new(label: &'static str) -> Self {
        Self {
            label,
            is_terminal: io::stderr().is_terminal(),
            drawn: Mutex::default(),
        }
    }

    /// Shows `done` bytes of `total`, or only a counter if the total is unknown.
    pub(crate) fn show(&self, done: u64, total: Option<u64>) {
        if self.is_terminal
            && let Ok(mut drawn) = self.drawn.lock()
            && (Some(done) == total || drawn.is_none_or(|at| at.elapsed() >= REDRAW))
        {
            *drawn = Some(Instant::now());
            let _ = write!(io::stderr(), "\r{} {}", self.label, bar(done, total));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn.get_mut().is_ok_and(|drawn| drawn.is_some()) {
            let _ = writeln!(io::stderr());
        }
    }
}

fn bar(done: u64, total: Option<u64>) -> String {
    let mib = |bytes| bytes as f64 / f64::from(1 << 20);
    let Some(total) = total else {
        return format!("{:.1} MiB", mib(done));
    };
    let share = (done as f64 / total as f64).min(1.0);
    let filled = "#".repeat((share * WIDTH as f64) as usize);
    format!(
        "[{filled:WIDTH$}] {:3.0}% {:.1} of {:.1} MiB",
        share * 100.0,
        mib(done),
        mib(total)
    )
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_bar_fills_in_proportion() {
        let half = "[###############               ]  50% 1.0 of 2.0 MiB";
        assert_eq!(super::bar(1 << 20, Some(2 << 20)), half);
        assert_eq!(super::bar(3 << 19, None), "1.5 MiB");
    }
}
