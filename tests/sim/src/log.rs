//! Captures the engine's log lines, so that a run can check them for client data.

use std::cell::RefCell;
use std::fmt::{self, Write};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

thread_local! {
    static LINES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Calls `run`, and captures what it logs on this thread, for `lines` to return.
pub(crate) fn captured<R>(run: impl FnOnce() -> R) -> R {
    LINES.with_borrow_mut(Vec::clear);
    tracing::subscriber::with_default(Capture, run)
}

/// Takes the log lines that were captured since the last call.
pub(crate) fn lines() -> Vec<String> {
    LINES.with_borrow_mut(std::mem::take)
}

/// The first `bytes` bytes of `name`, such as a key, an id or a message, in hexadecimal.
pub(crate) fn hex(name: &[u8], bytes: usize) -> String {
    name.iter().take(bytes).fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

struct Capture;

impl Subscriber for Capture {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        LINES.with_borrow_mut(|lines| lines.push(line.0));
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = write!(self.0, "{}={value:?} ", field.name());
    }
}
