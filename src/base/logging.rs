//! Log lines: JSON or text on stdout (stderr if stdout carries data), through a scrubber that redacts anything
//! resembling a secret. [`Safe`] exempts a field. Logging never blocks: lines go through a bounded queue, and are
//! dropped and counted when it is full.
//!
//! Only a process that serves installs that log. Any other command shows just its store's warnings and errors.

mod command;
mod journal;
mod queue;
mod scrub;
mod target;

use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::os::inodes;
use drover_client::terminal;
use drover_common::process::threads::Thread;
use queue::Queue;
use std::fmt;
use std::io::{self, Write};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

pub(crate) use drover_transport::Safe;

/// The target of audit lines, which are written at every log level.
pub(crate) const AUDIT: &str = "drover::audit";

/// How long a flush waits for a blocked output.
const FLUSH: Duration = Duration::from_secs(1);

/// The queue through which log lines and [`Console`] output reach standard output, or standard error if [`ON_STDERR`] is
/// set. It starts at first use, and holds an error if the system has refused its thread.
static STDOUT: LazyLock<io::Result<Queue>> = LazyLock::new(|| {
    let output: Box<dyn std::os::fd::AsFd + Send> = match ON_STDERR.get() {
        Some(()) => Box::new(io::stderr()),
        None => Box::new(io::stdout()),
    };
    Queue::start(Thread::needed("drover-logging"), output, |lines| {
        tracing::error!(lines, "log lines were lost because the output was blocked")
    })
});
/// The configured paths and the hostname, which the scrubber never redacts. It is set when logging is installed, and so
/// also tells whether that has happened.
static CONFIGURED: OnceLock<Vec<String>> = OnceLock::new();
/// Set if the log goes to standard error instead of standard output.
static ON_STDERR: OnceLock<()> = OnceLock::new();
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();
/// Replaces the process's [`Destination`]. A process can set its subscriber only once, but begins as a command and may
/// then turn out to serve.
static DESTINATION: OnceLock<reload::Handle<Destination, Registry>> = OnceLock::new();

/// What selects and writes the process's log events.
type Destination = Box<dyn Layer<Registry> + Send + Sync>;

fn stdout() -> io::Result<&'static Queue> {
    STDOUT
        .as_ref()
        .map_err(|error| io::Error::other(error.to_string()))
}

/// A writer for the standard output of a serving process. Its text goes through the log's queue, and so stays in order
/// with log lines. Terminal control characters are escaped, but secrets are not redacted. Only `flush` blocks, for at
/// most a second.
pub(crate) struct Console;

impl Write for Console {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        stdout()?.push(terminal::escape(&String::from_utf8_lossy(bytes)).as_bytes());
        Ok(bytes.len())
    }

    /// Writes in one piece, so that no log line is interleaved.
    fn write_fmt(&mut self, text: fmt::Arguments<'_>) -> io::Result<()> {
        self.write_all(text.to_string().as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        stdout()?.flush(FLUSH)
    }
}

/// Waits up to a second for queued log lines to be written. Does nothing before logging is installed.
pub(crate) fn flush() {
    if CONFIGURED.get().is_some() {
        let _ = Console.flush();
    }
}

/// Prints a warning on standard error, with terminal control characters escaped. Once logging is installed, this blocks
/// for at most a second, even if standard error is blocked.
pub(crate) fn complain(message: impl fmt::Display) {
    say(Level::WARN, message);
}

/// As [`complain`], for the failure that ends the program.
pub(crate) fn fatal(message: impl fmt::Display) {
    say(Level::ERROR, message);
}

fn say(level: Level, message: impl fmt::Display) {
    let text = format!("drover: {}\n", inodes::explain(&message.to_string()));
    let priority = if journal::is_at(io::stderr()) {
        journal::priority(level)
    } else {
        ""
    };
    prompt(&String::from_iter(
        text.split_inclusive('\n').flat_map(|line| [priority, line]),
    ));
}

/// As [`complain`], without the program's name and the line end.
pub(crate) fn prompt(text: &str) {
    let line = terminal::escape(text);

    // Standard error may be blocked. The queue's own thread does the write, and this one waits at most `FLUSH` for it.
    if CONFIGURED.get().is_some()
        && let Ok(queue) = Queue::start(Thread::for_job("drover-stderr"), io::stderr(), |_| ())
    {
        queue.push(line.as_bytes());
        let _ = queue.flush(FLUSH);
        return;
    }
    let _ = io::stderr().write_all(line.as_bytes());
}

/// The number of log lines that were dropped or could not be written since the process started.
pub(crate) fn lost() -> u64 {
    stdout().map_or(0, Queue::lost)
}

fn level(config: &Config) -> LevelFilter {
    config.word(Key::LogLevel).parse().unwrap_or(LevelFilter::INFO)
}

/// Applies the configured log level to the running process.
pub(crate) fn set_level(config: &Config) {
    if let Some(handle) = FILTER.get() {
        let _ = handle.reload(filter(level(config)));
    }
}

/// Prints the store's warnings and errors on standard error, until [`install`] replaces that with the whole log.
pub(crate) fn show_store_warnings() {
    if DESTINATION.get().is_none() {
        send_events_to(command::destination());
    }
}

/// As [`install`], for a command whose standard output carries data.
pub(crate) fn install_on_stderr(config: &Config) -> Result<(), Failure> {
    let _ = ON_STDERR.set(());
    install(config)
}

/// Installs the log writer for the process.
///
/// # Errors
/// Exit code 69 if the system refuses its thread.
pub(crate) fn install(config: &Config) -> Result<(), Failure> {
    stdout().map_err(|error| Failure::unavailable(error.to_string()))?;

    // A program that runs several relays keeps the log of the first.
    if CONFIGURED.set(config.public_names()).is_err() {
        return Ok(());
    }
    let is_journal = match ON_STDERR.get() {
        Some(()) => journal::is_at(io::stderr()),
        None => journal::is_at(io::stdout()),
    };

    let is_json = config.word(Key::LogFormat) == "json";
    let writer = Scrubbed {
        output: || Console,
        is_journal,
    };
    send_events_to(whole_log(level(config), is_json, writer));
    Ok(())
}

/// Sets or replaces the destination of all events. A program that embeds Drover keeps its own subscriber, if it has one.
fn send_events_to(destination: Destination) {
    if let Some(handle) = DESTINATION.get() {
        let _ = handle.reload(destination);
        return;
    }

    let (layer, handle) = reload::Layer::new(destination);
    let _ = DESTINATION.set(handle);
    let _ = tracing_subscriber::registry().with(layer).try_init();
    if log::set_logger(&StoreErrors).is_ok() {
        log::set_max_level(log::LevelFilter::Error);
    }
}

/// Forwards to our log the errors that fjall and `lsm_tree`, the embedded store's libraries, report through the `log`
/// crate. These errors are the only record of why the store's background work failed.
struct StoreErrors;

impl StoreErrors {
    /// The target of the forwarded events.
    const TARGET: &str = module_path!();
}

impl log::Log for StoreErrors {
    fn enabled(&self, about: &log::Metadata<'_>) -> bool {
        let is_store = ["fjall", "lsm_tree"]
            .into_iter()
            .any(|name| about.target().split("::").next() == Some(name));
        is_store && about.level() == log::Level::Error
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            // fjall's errors contain no user data.
            tracing::error!(target: StoreErrors::TARGET, error = %record.args(), "the store's library failed");
        }
    }

    fn flush(&self) {}
}

/// The log filter for this level. Other crates never log below info, because their debug output may contain secrets.
fn filter(level: LevelFilter) -> Targets {
    Targets::new()
        .with_default(level.min(LevelFilter::INFO))
        .with_target("drover", level)
        .with_target(AUDIT, LevelFilter::INFO)
        // quinn's log is off because peers can provoke its warnings, which may contain IP addresses.
        .with_target("quinn_proto", LevelFilter::OFF)
        // The ScyllaDB driver's log is off because it repeats the database's warnings, which can quote keys. Drover's
        // store logs failures itself.
        .with_target("scylla", LevelFilter::OFF)
}

/// The log of a process that serves.
fn whole_log<W>(level: LevelFilter, json: bool, writer: W) -> Destination
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let (filter, handle) = reload::Layer::new(filter(level));
    let _ = FILTER.set(handle);

    // The filter comes last, because `and_then` takes the highest enabled level from its argument alone.
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(writer);
    if json {
        let lines = lines.json().with_current_span(false).with_span_list(false);
        lines.and_then(filter).boxed()
    } else {
        lines.and_then(filter).boxed()
    }
}

/// Creates a writer for each log line. The writer redacts anything resembling a secret, and then passes the line to
/// `output`.
struct Scrubbed<F> {
    output: F,
    is_journal: bool,
}

impl<'a, F, W> MakeWriter<'a> for Scrubbed<F>
where
    F: Fn() -> W,
    W: Write,
{
    type Writer = Line<W>;

    fn make_writer(&'a self) -> Self::Writer {
        Line {
            output: (self.output)(),
            prefix: "",
            target: String::new(),
        }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        let mut line = self.make_writer();
        line.target = event.target().to_owned();
        if self.is_journal {
            line.prefix = journal::priority(*event.level());
        }
        line
    }
}

/// Scrubs one line, and writes it after a prefix. The formatter always passes whole lines.
struct Line<W> {
    output: W,
    /// The line's priority if the output is systemd's journal, and otherwise empty.
    prefix: &'static str,
    /// The path of the module that logs. It is not scrubbed, since the `session:` in one would pass for a secret's name.
    target: String,
}

impl<W: Write> Write for Line<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut safe = drover_transport::take_safe_texts();
        safe.extend(CONFIGURED.get().into_iter().flatten().cloned());
        safe.push(self.target.clone());
        let mut scrubbed = scrub::scrub(line, &safe);
        if let Some(renamed) = target::rename(&scrubbed) {
            scrubbed = renamed.into_bytes();
        }

        // In the text format, a newline within a field could forge a log entry. Every newline except a final one is
        // therefore replaced with a space.
        for byte in scrubbed.iter_mut().rev().skip(1) {
            if *byte == b'\n' {
                *byte = b' ';
            }
        }

        let text = String::from_utf8_lossy(&scrubbed);
        self.output
            .write_all([self.prefix, &inodes::explain(&text)].concat().as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("no test panics while writing").write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(level: LevelFilter, json: bool, body: impl FnOnce()) -> String {
        let sink = Sink::default();
        let copy = sink.clone();
        let writer = Scrubbed {
            output: move || copy.clone(),
            is_journal: false,
        };
        let subscriber = tracing_subscriber::registry().with(whole_log(level, json, writer));
        tracing::subscriber::with_default(subscriber, body);
        let bytes = sink.0.lock().expect("no test panics while writing").clone();
        String::from_utf8(bytes).expect("log lines are UTF-8")
    }

    /// Fields marked safe are kept, unmarked secrets are redacted, and the line stays one JSON object.
    #[test]
    fn a_line_is_one_json_object_with_its_safe_fields() {
        let path = "file:///tmp/weald-relay-0123456789/blobs";
        let out = logged(LevelFilter::INFO, true, || {
            tracing::info!(storage = %Safe(path), secret_thing = "0123456789abcdef0123", "wealdrelay listening");
            tracing::info!(storage = path, "not marked");
        });
        let lines: Vec<serde_json::Value> = out
            .lines()
            .map(|l| serde_json::from_str(l).expect("JSON"))
            .collect();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0]["fields"]["message"], "wealdrelay listening");
        assert_eq!(lines[0]["fields"]["storage"], path);
        assert_eq!(lines[0]["fields"]["secret_thing"], "[redacted]");
        assert_eq!(
            lines[1]["fields"]["storage"], "file:[redacted]",
            "a mark holds for one line"
        );
        for line in &lines {
            assert!(line["timestamp"].as_str().is_some_and(|t| t.ends_with('Z')));
            assert_eq!(line["level"], "INFO");
            assert_eq!(line["target"], "drover::logging::tests");
        }
    }

    #[test]
    fn a_target_leaves_out_the_layer_and_a_message_is_left_alone() {
        let log = || tracing::info!(target: "drover::server::serve", "in drover::server::serve: x");
        let text = logged(LevelFilter::INFO, false, log);
        assert!(
            text.ends_with(" INFO drover::serve: in drover::server::serve: x\n"),
            "{text}"
        );
        let line: serde_json::Value = serde_json::from_str(&logged(LevelFilter::INFO, true, log)).unwrap();
        assert_eq!(line["target"], "drover::serve");
        assert_eq!(line["fields"]["message"], "in drover::server::serve: x");
    }

    #[test]
    fn a_module_named_session_hides_nothing_but_a_field_of_that_name_does() {
        for is_json in [false, true] {
            let out = logged(LevelFilter::INFO, is_json, || {
                tracing::info!(target: "drover::session", "edge connected");
                tracing::info!(target: "drover::session::login", session = "hunter2", "refused");
            });
            assert!(
                out.contains("edge connected") && out.contains("drover::session::login"),
                "{out}"
            );
            assert!(!out.contains("hunter2"), "{out}");
        }
    }

    /// Raising the log level affects only our own crates.
    #[test]
    fn the_level_is_ours_alone() {
        let speak = || {
            tracing::debug!("ours");
            tracing::debug!(target: "hyper::proto", "theirs");
            tracing::info!(target: "hyper::proto", "their info");
        };
        assert!(!logged(LevelFilter::INFO, false, speak).contains("ours"));
        let raised = logged(LevelFilter::DEBUG, false, speak);
        assert!(
            raised.contains("ours") && !raised.contains("theirs") && raised.contains("their info"),
            "{raised}"
        );
        assert_eq!(logged(LevelFilter::ERROR, false, speak), "");
    }

    #[test]
    fn of_the_store_s_library_errors_are_heard_and_nothing_else() {
        use log::{Level, Log as _, Record};
        let say = |target: &str, level, what: &str| {
            StoreErrors.log(
                &Record::builder()
                    .target(target)
                    .level(level)
                    .args(format_args!("{what}"))
                    .build(),
            );
        };
        let out = logged(LevelFilter::INFO, true, || {
            say("fjall::worker_pool", Level::Error, "Too many open files");
            say("fjall::worker_pool", Level::Warn, "slow");
            say("fjallraven", Level::Error, "cold");
            say("rustls", Level::Error, "alert");
        });
        assert_eq!(out.lines().count(), 1, "{out}");
        assert!(out.contains("Too many open files"), "{out}");
    }

    #[test]
    fn a_field_cannot_start_a_line() {
        let out = logged(
            LevelFilter::INFO,
            false,
            || tracing::info!(why = %"a\nb", "failed"),
        );
        assert!(out.ends_with("why=a b\n"), "{out}");
    }

    #[test]
    fn a_failed_write_is_told() {
        struct Full;
        impl Write for Full {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::StorageFull.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        assert_eq!(
            Line {
                output: Full,
                prefix: "",
                target: String::new()
            }
            .write(b"x")
            .unwrap_err()
            .kind(),
            io::ErrorKind::StorageFull
        );
    }
}
