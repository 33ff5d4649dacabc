//! Marks the fields of a log line that are safe to print, so that the program's log scrubber, which redacts sensitive
//! text, leaves them unchanged.

use std::cell::RefCell;
use std::fmt;

thread_local! {
    /// The texts that the scrubber must not redact in the log line that this thread is formatting. A log line is
    /// formatted and written by one thread.
    static SAFE: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// A log field that the program's log scrubber must not redact: `info!(listen = %Safe(address))`.
pub struct Safe<T>(pub T);

impl<T: fmt::Display> fmt::Display for Safe<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        f.write_str(&text)?;
        SAFE.with_borrow_mut(|safe| {
            // In a program without a log scrubber, nobody calls `take_safe_texts`. Drop the oldest text so that the
            // list stays bounded.
            if safe.len() == TEXTS_MAX {
                safe.remove(0);
            }
            safe.push(text);
        });
        Ok(())
    }
}

/// The most texts that a thread keeps in `SAFE` for the log scrubber. Each `Safe` field of a log line adds one, and no
/// line has this many fields.
const TEXTS_MAX: usize = 64;

/// The texts that were marked [`Safe`] on this thread since the last call.
pub fn take_safe_texts() -> Vec<String> {
    SAFE.take()
}
