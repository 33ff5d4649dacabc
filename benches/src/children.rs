//! Tracks child processes and their folders, so that [`abandon`] can remove them when the bench is interrupted.

use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

static CHILDREN: Mutex<Vec<(u32, Option<PathBuf>)>> = Mutex::new(Vec::new());

/// A process was started; `folder` is what it keeps its data in, if that is the bench's.
pub(crate) fn remember(pid: u32, folder: Option<&Path>) {
    let mut children = CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
    children.push((pid, folder.map(Path::to_owned)));
}

/// It has ended.
pub(crate) fn forget(pid: u32) {
    let mut children = CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
    children.retain(|(known, _)| *known != pid);
}

/// Ends every process that runs for a bench, and removes what they leave. For a program that is about to end.
pub fn abandon() {
    // Held to the end: nobody starts another one.
    let children = CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
    for (pid, _) in children.iter() {
        if let Some(pid) = Pid::from_raw(*pid as i32) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    for folder in children.iter().filter_map(|(_, folder)| folder.as_ref()) {
        // The process may still be on its way out.
        for _ in 0..40 {
            if fs::remove_dir_all(folder).is_ok() || !folder.exists() {
                break;
            }
            thread::sleep(Duration::from_millis(25));
        }
    }
    std::mem::forget(children);
}
