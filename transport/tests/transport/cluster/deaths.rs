//! A node needs the threads and the tasks of its links. The variable `FAULTS_PANIC` works only in a debug build.
#![cfg(debug_assertions)]

use crate::cluster::nodes::{Node, WAIT};
use drover_common::process::threads;
use std::env;
use std::process::{self, Command};

/// Only the first death is reported in a process, so the test runs itself in a child process for each thread and task.
#[test]
fn the_panic_of_a_thread_or_task_of_the_links_is_a_death() {
    if env::var_os("FAULTS_PANIC").is_some() {
        threads::watch(|death| {
            println!("{death}");
            process::exit(0);
        });
        let _node = Node::new(1);
        WAIT.until(|| false);
    }

    for name in [
        "drover-link",
        "link-notices",
        "link-views",
        "link-calls",
        "link-accept",
        "link-commands",
    ] {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["cluster::deaths::", "--nocapture"]);
        let ended = command.env("FAULTS_PANIC", name).output().unwrap();
        let said = String::from_utf8_lossy(&ended.stdout);
        assert!(said.contains(&format!(" {name} has died")), "{name}: {ended:?}");
    }
}
