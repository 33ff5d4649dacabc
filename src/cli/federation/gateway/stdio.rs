//! The edge gateway's interface on standard input and output: one JSON object per line.

use super::api::{self, Api};
use super::command::{self, RefFinder, Refusal};
use drover_client::federation::Edge;
use rustix::fs::{FileType, fstat, stat};
use std::io::IsTerminal as _;
use std::time::Duration;
use tokio::io::{self, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Mutex;

/// How often a gateway in the background checks whether it has the terminal again.
const BACKGROUND_RETRY: Duration = Duration::from_millis(250);

/// The most inbox entries that are fetched and printed at once.
const ENTRIES_AT_ONCE: usize = 64;

pub(super) struct Stdout(Mutex<io::Stdout>);

impl Stdout {
    pub(super) fn new() -> Self {
        Self(Mutex::new(io::stdout()))
    }

    async fn print(&self, objects: impl IntoIterator<Item = String>) -> io::Result<()> {
        let text: String = objects.into_iter().map(|json| api::line(&json)).collect();
        let mut stdout = self.0.lock().await;
        stdout.write_all(text.as_bytes()).await?;
        stdout.flush().await
    }
}

/// Whether standard input is `/dev/null`, as systemd and container runtimes arrange it for a service.
pub(super) fn is_input_null() -> bool {
    let (Ok(input), Ok(null)) = (fstat(std::io::stdin()), stat("/dev/null")) else {
        return false;
    };
    // The devices' numbers are compared, because a container or a sandbox has its own file for the same device.
    FileType::from_raw_mode(input.st_mode) == FileType::CharacterDevice && input.st_rdev == null.st_rdev
}

/// Makes a background job's read of its terminal fail with `EIO`. By default such a read suspends the whole process.
fn keep_running_in_background() {
    // SAFETY: `SIG_IGN` installs no handler, and nothing else in the process uses this signal.
    #[expect(unsafe_code)]
    unsafe {
        libc::signal(libc::SIGTTIN, libc::SIG_IGN);
    }
}

/// Answers commands until the input ends.
pub(super) async fn read_commands(api: &Api, stdout: &Stdout, bytes_max: usize) -> io::Result<()> {
    keep_running_in_background();
    let mut stdin = BufReader::new(io::stdin());
    // Set while an oversized line is skipped. It looks for the command's `ref`, the caller's correlation id, which the
    // refusal must echo.
    let mut oversized: Option<RefFinder> = None;
    loop {
        let mut line = Vec::new();
        let mut limited = (&mut stdin).take(bytes_max as u64);
        while let Err(error) = limited.read_until(b'\n', &mut line).await {
            // A background job cannot read its terminal until it is brought to the foreground, so it keeps trying.
            let is_in_background = error.raw_os_error() == Some(libc::EIO) && std::io::stdin().is_terminal();
            if !is_in_background {
                return Err(error);
            }
            tokio::time::sleep(BACKGROUND_RETRY).await;
        }

        if line.len() == bytes_max && !line.ends_with(b"\n") {
            oversized.get_or_insert_default().feed(&line);
        } else if let Some(mut finder) = oversized.take() {
            finder.feed(&line);
            let refusal = Refusal::new(
                "TOO_LARGE",
                format!("a command must be shorter than {bytes_max} bytes"),
            );
            stdout.print([refusal.answer(finder.found.as_deref())]).await?;
        } else if line.is_empty() {
            return Ok(());
        } else if !command::without_bom(&line).trim_ascii().is_empty() {
            let (_http_status, answer) = api.execute(&line).await;
            stdout.print([answer]).await?;
        }
    }
}

/// Prints every inbox entry that the application has not yet acknowledged with the `done` command, including those from
/// before this start, and then each new one as it arrives.
pub(super) async fn print_entries(edge: &Edge, stdout: &Stdout) -> io::Result<()> {
    let mut after = 0;
    while let Ok(entries) = edge.receive(after, ENTRIES_AT_ONCE).await {
        after = entries.last().map_or(after, |entry| entry.n);
        let objects = entries
            .iter()
            .map(|entry| api::entry(entry, Some("entry")).to_string());
        stdout.print(objects).await?;
    }
    Ok(())
}

pub(super) async fn print_events(api: &Api, stdout: &Stdout) -> io::Result<()> {
    let mut after = 0;
    while let Some((last, lines)) = api.events(after).await {
        after = last;
        stdout.print(lines).await?;
    }
    Ok(())
}
