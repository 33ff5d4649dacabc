//! The one way to start a thread, and what follows when one dies.
//!
//! A [`Thread`] has a name and a priority, and says whether the relay needs it. Once the program has called [`watch`],
//! the death of a needed thread is reported to it, and [`death`] makes every probe fail. Without that call, as in a
//! command or in another program, a thread's panic only ends that thread.
//!
//! A relay has these threads, and sizes their pools in the module `pools`:
//! - `drover-shard-N` serves connections and realms, and never waits for a disk. `drover-offload-N` hashes invite codes.
//! - In the embedded store's log, `drover-log` writes, `drover-maintain` seals, `drover-compact` compacts and `drover-read` reads.
//! - In its control store, `drover-commit` writes, `drover-lookup` reads and `drover-erase` erases. fjall has workers of its own.
//! - `drover-cql` sends requests to a database, and `drover-link` runs the links to other nodes.
//! - `drover-id-read`, `drover-id-write` and `drover-id-erase` keep the id files.
//! - `drover-objects` and `drover-transfer` serve media objects, and `drover-ringer` posts wakes.
//! - `drover-http` serves the operator's routes and the periodic tasks, and `drover-export` reads the store for an export.
//! - `drover-logging` writes the log's lines, `drover-purge` returns freed memory, and `disk-room` measures the disk.

use super::priority;
use std::any::Any;
use std::cell::Cell;
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::OnceLock;
use std::thread::{self, JoinHandle};

/// What an operator can do if the system refuses a thread.
pub const REMEDY: &str = "Raise the limit on tasks (TasksMax=, pids.max, ulimit -u), or lower DROVER_SHARDS";

/// The name of the control store's background threads. fjall starts them, so they have no guard.
pub const FJALL_WORKER: &str = "fjall:worker";
/// The beginning of the message with which tokio panics if the system refuses it a thread.
const TOKIO_REFUSAL: &str = "OS can't spawn worker thread: ";

/// The function that was passed to [`watch`].
static ON_DEATH: OnceLock<fn(&str)> = OnceLock::new();
/// The text that [`death`] returns.
static DEATH: OnceLock<String> = OnceLock::new();

thread_local! {
    /// Whether a panic on this thread is certain to end it. See [`Thread::dying_at_panic`].
    static DIES_AT_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// A thread that has yet to be started.
#[must_use]
pub struct Thread {
    name: String,
    is_needed: bool,
    is_background: bool,
    dies_at_panic: bool,
}

impl Thread {
    /// A thread without which the relay cannot serve. If it panics, the relay ends. It may return, as it does when its
    /// owner is dropped. If it returns because of an error, it has to call [`report_death`].
    pub fn needed(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            is_needed: true,
            is_background: false,
            dies_at_panic: false,
        }
    }

    /// A thread for a job that the relay can do without, such as one transfer. If it panics, only that job fails.
    pub fn for_job(name: impl Into<String>) -> Self {
        Self {
            is_needed: false,
            ..Self::needed(name)
        }
    }

    /// With `true`, gives the thread a low priority, so that it does not delay a shard on the same core.
    pub fn in_background(self, is_background: bool) -> Self {
        Self {
            is_background,
            ..self
        }
    }

    /// Has a panic reported when it begins, and not after the thread's destructors have run, since one of those may
    /// block for ever. Code on such a thread must use [`catch`] to survive a panic.
    pub fn dying_at_panic(self) -> Self {
        Self {
            dies_at_panic: true,
            ..self
        }
    }

    /// Starts the thread.
    ///
    /// # Errors
    /// If the system refuses it. The message names the thread and the remedy.
    pub fn spawn<T: Send + 'static>(
        self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        let name = self.name.clone();
        #[expect(clippy::disallowed_methods, reason = "the relay starts its threads here")]
        let builder = thread::Builder::new().name(name.clone());
        let spawned = builder.spawn(move || {
            let _guard = self.enter();
            run()
        });
        spawned.map_err(|error| refusal(&name, &error))
    }

    /// Prepares the calling thread, which is the new one, and returns its guard if it needs one.
    fn enter(&self) -> Option<Guard<'_>> {
        if self.is_background {
            priority::lower();
        }
        DIES_AT_PANIC.set(self.dies_at_panic);

        let guard = self.is_needed.then(|| Guard {
            kind: "thread",
            name: &self.name,
        });
        panic_if_asked(&self.name);
        guard
    }
}

/// Runs an asynchronous task without which the relay cannot serve. A runtime survives the panic of a task, so the guard
/// of its thread would not notice.
pub async fn needed_task<T>(name: &str, task: impl Future<Output = T>) -> T {
    let _guard = Guard { kind: "task", name };
    panic_if_asked(name);
    task.await
}

/// Reports a death if it is dropped by a panic.
struct Guard<'a> {
    /// The word "thread" or "task".
    kind: &'static str,
    name: &'a str,
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            report(self.kind, self.name);
        }
    }
}

/// Reports that the calling thread, which the relay needs, cannot go on.
pub fn report_death() {
    report("thread", thread::current().name().unwrap_or_default());
}

/// Only the first death is reported, since later ones usually follow from it.
fn report(kind: &str, name: &str) {
    let text = format!("the {kind} {name} has died");
    if let Some(on_death) = ON_DEATH.get()
        && DEATH.set(text.clone()).is_ok()
    {
        on_death(&text);
    }
}

/// A sentence that names the first needed thread or task that has died since [`watch`] was called.
pub fn death() -> Option<&'static str> {
    DEATH.get().map(String::as_str)
}

/// Has `on_death` called with the text of [`death`], on the thread that dies. It must not block or panic. Only the first
/// call has an effect. It adds to the process's panic hook.
pub fn watch(on_death: fn(&str)) {
    if ON_DEATH.set(on_death).is_err() {
        return;
    }

    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // The report comes first, because printing blocks if nobody reads the standard error.
        if DIES_AT_PANIC.get() || thread::current().name() == Some(FJALL_WORKER) {
            report_death();
        }
        match refusal_in(panic.payload()) {
            Some(error) => tracing::warn!(error, "cannot start a thread. {REMEDY}"),
            None => print(panic),
        }
    }));
}

/// Calls `run`, and returns its panic as an error. The thread goes on, even if it is [`Thread::dying_at_panic`].
///
/// # Errors
/// The panic's payload.
pub fn catch<T>(run: impl FnOnce() -> T) -> thread::Result<T> {
    let dies_at_panic = DIES_AT_PANIC.replace(false);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    DIES_AT_PANIC.set(dies_at_panic);
    result
}

/// Calls a function of tokio that starts one thread of this name, and that panics if the system refuses it.
///
/// # Errors
/// As [`Thread::spawn`].
pub fn started_by_tokio<T>(name: &str, start: impl FnOnce() -> T) -> io::Result<T> {
    catch(start).map_err(|payload| {
        let cause = refusal_in(&*payload).unwrap_or("the runtime has panicked");
        refusal(name, &io::Error::new(io::ErrorKind::WouldBlock, cause))
    })
}

/// The system's error, if this is the payload with which tokio panics for a refused thread.
fn refusal_in(payload: &(dyn Any + Send)) -> Option<&str> {
    payload.downcast_ref::<String>()?.strip_prefix(TOKIO_REFUSAL)
}

/// The error for a thread of this name that the system has refused with `error`.
pub fn refusal(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(
        error.kind(),
        format!("cannot start the thread {name}: {error}. {REMEDY}"),
    )
}

/// Lets a test make the thread or task panic that the variable `FAULTS_PANIC` names. A release build ignores it.
fn panic_if_asked(name: &str) {
    if cfg!(debug_assertions) && std::env::var_os("FAULTS_PANIC").is_some_and(|asked| asked == name) {
        panic!("FAULTS_PANIC names {name}");
    }
}
