//! Measures `drover import` of a generated `wealdrelay` backup: against the import of the same data from Drover's archive, and
//! against a tenth of the envelopes, workspaces or TrueSeal inboxes.
//!
//!     cargo run --release --example import -- PROGRAM [ENVELOPES]
//!
//! A million envelopes of 256 bytes, the default, need 3 GB in the temporary directory.

use anyhow::{Context as _, Result, ensure};
use drover_import::sample::Sample;
use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// The time and memory that one command took.
#[derive(Clone, Copy)]
struct Cost {
    wall_s: f64,
    cpu_s: f64,
    peak_mib: f64,
}

struct Bench {
    program: PathBuf,
    folder: tempfile::TempDir,
}

impl Bench {
    fn run(&self, arguments: &[&str]) -> Result<Cost> {
        let mut command = Command::new(&self.program);
        command
            .args(arguments)
            .current_dir(&self.folder)
            .env_clear()
            .env("DROVER_DATA_DIR", "data")
            .stdout(Stdio::null());

        let started = Instant::now();
        let (status, usage) = wait(command.spawn()?.id());
        ensure!(status == 0, "drover {} failed", arguments.join(" "));

        let seconds = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
        Ok(Cost {
            wall_s: started.elapsed().as_secs_f64(),
            cpu_s: seconds(usage.ru_utime) + seconds(usage.ru_stime),
            peak_mib: usage.ru_maxrss as f64 / 1024.0,
        })
    }

    /// Imports the file `input` into an empty store, and removes the file.
    fn import(&self, what: &str) -> Result<Cost> {
        let _ = fs::remove_dir_all(self.folder.path().join("data"));
        let cost = self.run(&["import", "input"])?;
        println!(
            "{what:<52} {:7.2} s {:7.2} s CPU {:6.0} MiB",
            cost.wall_s, cost.cpu_s, cost.peak_mib
        );
        fs::remove_file(self.input())?;
        Ok(cost)
    }

    fn input(&self) -> PathBuf {
        self.folder.path().join("input")
    }

    fn backup(&self, workspaces: u64, envelopes: u64) -> Result<Cost> {
        let sample = Sample {
            ct_bytes: 256,
            ..Sample::new(workspaces, envelopes / workspaces)
        };
        sample.backup(&mut BufWriter::new(File::create(self.input())?), false)?;
        self.import(&format!(
            "backup of {envelopes} envelopes in {workspaces} workspaces"
        ))
    }

    fn inboxes(&self, count: u64) -> Result<Cost> {
        rusqlite::Connection::open(self.input())?.execute_batch(&format!(
            "CREATE TABLE inbox (id INTEGER PRIMARY KEY AUTOINCREMENT, recipient BLOB, envelope BLOB, expires_at INTEGER);
             WITH RECURSIVE n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n LIMIT {count})
             INSERT INTO inbox SELECT id, randomblob(32), randomblob(256), 4000000000 FROM n"
        ))?;
        self.import(&format!("database of {count} inboxes"))
    }
}

/// Waits for a child. Returns its status and what it used.
#[expect(unsafe_code)]
fn wait(pid: u32) -> (i32, libc::rusage) {
    let mut status = -1;
    // SAFETY: `rusage` holds only integers, and both pointers are to live locals.
    unsafe {
        let mut usage = std::mem::zeroed();
        libc::wait4(pid.cast_signed(), &raw mut status, 0, &raw mut usage);
        (status, usage)
    }
}

fn compare(what: &str, small: Cost, large: Cost) {
    let time = large.wall_s / small.wall_s;
    let memory = large.peak_mib / small.peak_mib;
    println!("  ten times the {what}: {time:.1} times the time, {memory:.2} times the memory\n");
}

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let program = arguments.next().context("usage: import PROGRAM [ENVELOPES]")?;
    let envelopes: u64 = arguments.next().map_or(Ok(1_000_000), |text| text.parse())?;
    ensure!(envelopes >= 5000, "at least 5000 envelopes are needed");
    let bench = Bench {
        program: Path::new(&program).canonicalize()?,
        folder: tempfile::tempdir()?,
    };

    let small = bench.backup(10, envelopes / 10)?;
    let large = bench.backup(10, envelopes)?;
    compare("envelopes", small, large);

    // The store still holds the large backup's data.
    bench.run(&["export", "--database-only", "input"])?;
    let archive = bench.import("the same from Drover's archive")?;
    println!(
        "  the backup takes {:.2} times the CPU\n",
        large.cpu_s / archive.cpu_s
    );

    let small = bench.backup(envelopes / 5000, envelopes / 10)?;
    let large = bench.backup(envelopes / 500, envelopes)?;
    compare("workspaces", small, large);

    let small = bench.inboxes(envelopes / 10)?;
    let large = bench.inboxes(envelopes)?;
    compare("inboxes", small, large);
    Ok(())
}
