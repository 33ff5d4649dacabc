//! `drover top`: the shards, workspaces and connections of the running relay, redrawn in place. Without a terminal it prints
//! one frame.

use super::context::Context;
use super::listener::{Listener, Location};
use super::table::{elements, number, plain, size, table};
use super::workspace::live::{SORTS, connection_table};
use crate::base::output::Output;
use crate::failure::Failure;
use drover_client::terminal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

/// How many connections are requested from the relay for each screen. A workspace's backlog is summed over these only.
const CONNECTIONS: usize = 500;
/// The number of lines to print if there is no terminal, or if it does not report its height.
const LINES: usize = 48;
/// The number of lines on the screen that are not rows of a table.
const FIXED_LINES: usize = 10;
/// How long rates are measured before the first screen is drawn. Later screens use `--interval`.
const FIRST: Duration = Duration::from_secs(1);
const BAR_WIDTH: usize = 20;

// The terminal's control sequences.
const CLEAR_SCREEN: &str = "\x1b[2J";
const CLEAR_REST_OF_SCREEN: &str = "\x1b[J";
const CLEAR_REST_OF_LINE: &str = "\x1b[K";
const CURSOR_HOME: &str = "\x1b[H";
const WRAP_OFF: &str = "\x1b[?7l";
const WRAP_ON: &str = "\x1b[?7h";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Watch the shards, workspaces and connections of the running relay. Ctrl-C ends it
    Top {
        /// What comes first: the most bytes in or out, or the largest or oldest backlog
        #[arg(long, default_value = "in", value_parser = SORTS)]
        sort: String,
        /// Seconds between frames
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
        #[command(flatten)]
        location: Location,
    },
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Top {
            sort,
            interval,
            location,
        } = self;
        let config = context.config()?;
        let relay = &Listener::new(&config, &location)?;
        let mut earlier = relay.request("GET", "/nodes", "")?;

        // The first request for the busiest workspaces makes the relay start measuring their rates. It may itself take
        // as long as `FIRST`, so only the rest of that time is slept.
        let began = Instant::now();
        let _ = busiest(relay, 1);
        std::thread::sleep(FIRST.saturating_sub(began.elapsed()));

        if !io::stdout().is_terminal() {
            let _ = out.print(&frame(relay, &sort, &mut earlier, LINES)?);
            return Ok(());
        }

        // From here on `out` lets control sequences through, so each frame's text is escaped below.
        let _ = out.verbatim().print(CLEAR_SCREEN);
        while !out.is_closed() {
            let height = height();
            // An error is shown in place of the tables and the loop goes on, so that `top` outlasts a restart of the
            // relay.
            let text = frame(relay, &sort, &mut earlier, height).unwrap_or_else(|failure| failure.message);
            let text = terminal::escape(&text);
            let lines = String::from_iter(
                text.lines()
                    .take(height - 1)
                    .flat_map(|line| [CLEAR_REST_OF_LINE, line, "\n"]),
            );
            // Line wrapping is turned off and on again within one write, so the terminal needs no restoring if a signal
            // ends the program.
            let _ = out.print(&format!(
                "{CURSOR_HOME}{WRAP_OFF}{lines}{WRAP_ON}{CLEAR_REST_OF_SCREEN}"
            ));
            std::thread::sleep(Duration::from_secs(interval));
        }
        Ok(())
    }
}

/// The terminal's height in lines, or [`LINES`] if it is unknown.
fn height() -> usize {
    let mut size = libc::winsize {
        ws_row: 0,
        ws_col: 0,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: TIOCGWINSZ writes one `winsize` through the pointer, or nothing if it fails.
    #[expect(unsafe_code)]
    unsafe {
        libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, &raw mut size)
    };
    match size.ws_row {
        0 => LINES,
        lines => lines.into(),
    }
}

/// A page of the workspaces that move the most bytes now.
fn busiest(relay: &Listener<'_>, rows: usize) -> Result<Value, Failure> {
    relay.request("GET", &format!("/workspaces?sort=rate&limit={rows}"), "")
}

/// Asks the relay, and renders one screen. `earlier` is the previous answer of `/nodes`, from which rates are computed.
/// It is replaced with the new answer.
fn frame(relay: &Listener<'_>, sort: &str, earlier: &mut Value, height: usize) -> Result<String, Failure> {
    let busiest = busiest(relay, height.min(LINES));
    let listed = relay.request(
        "GET",
        &format!("/connections?sort={sort}&limit={CONNECTIONS}"),
        "",
    );
    let before = std::mem::replace(earlier, relay.request("GET", "/nodes", "")?);
    let latest = &*earlier;
    let nodes = Vec::from_iter(
        elements(&latest["nodes"])
            .iter()
            .map(|node| Node::new(node, &before)),
    );

    // The shards get at most a third of the rows. If there are more, the busiest are shown.
    let rows = height.saturating_sub(FIXED_LINES).max(3);
    let mut shards = Vec::from_iter(nodes.iter().flat_map(Node::shards));
    if shards.len() > rows / 3 {
        shards.sort_by(|(load, _), (other_load, _)| other_load.total_cmp(load));
        shards.truncate(rows / 3);
    }
    let rows = rows - shards.len();
    let shards = table(
        ["NODE", "STATE", "SHARD", "CONNS", "LOAD", ""],
        shards.into_iter().map(|(_, row)| row),
    );

    // The request for the connections may fail while a node is unreachable. Its error then replaces only the tables of
    // workspaces and connections. The table of shards is still printed, and shows which node is unreachable.
    let lists = listed.map_or_else(
        |failure| format!("{failure}\n"),
        |listed| {
            let connections = elements(&listed["connections"]);
            // The request for the busiest workspaces fails on a node of an earlier release, which cannot sort them. A
            // workspace's rates are then summed over `connections`, as its backlog always is.
            let (busiest, summed) = match &busiest {
                Ok(page) => (elements(&page["workspaces"]), "backlogs summed"),
                Err(_) => (&[][..], "summed"),
            };
            let workspaces = workspace_table(connections, busiest, sort, rows / 2);
            // The connections get the rows that the workspaces leave, which is at least half. The 1 makes up for the
            // heading of `workspaces`, which is among the `FIXED_LINES`.
            let shown = connections.len().min(rows + 1 - workspaces.lines().count());
            let first_column_field = "transport";
            format!(
                "Workspaces, {summed} over the first {} of {} connections\n{workspaces}\n{}",
                connections.len(),
                listed["total"],
                connection_table(&connections[..shown], first_column_field)
            )
        },
    );

    let total = |field: &str| {
        nodes
            .iter()
            .fold(0.0, |sum, node| sum + number(&node.latest[field]))
    };
    let rate = |field: &str| {
        nodes
            .iter()
            .fold(0.0, |sum, node| sum + node.rate(&format!("/{field}")))
    };
    Ok(format!(
        "{}: {} connections, {} calls\n{:.0} envelopes/s, fan-out {:.0}/s, in {}/s, out {}/s\n\n{shards}\n{lists}",
        plain(&latest["hostname"]),
        total("connections"),
        total("calls"),
        rate("envelopes"),
        rate("fanout_frames") + rate("media_frames"),
        size(rate("bytes_in")),
        size(rate("bytes_out")),
    ))
}

/// A node's entry in the latest answer of `/nodes`, and its entry in the previous answer unless it has restarted in
/// between.
struct Node<'a> {
    latest: &'a Value,
    before: Option<&'a Value>,
}

impl<'a> Node<'a> {
    fn new(latest: &'a Value, before: &'a Value) -> Self {
        let is_same =
            |node: &&Value| node["id"] == latest["id"] && node["started_ms"] == latest["started_ms"];
        let before = elements(&before["nodes"]).iter().find(is_same);
        Self { latest, before }
    }

    /// The growth per second of the number at a JSON pointer; 0 if it is unknown.
    fn rate(&self, pointer: &str) -> f64 {
        let growth = |pointer| {
            Some(self.latest.pointer(pointer)?.as_f64()? - self.before?.pointer(pointer)?.as_f64()?)
        };
        let seconds = growth("/uptime_seconds");
        match (growth(pointer), seconds) {
            (Some(grown), Some(seconds)) if seconds > 0.0 => grown / seconds,
            _ => 0.0,
        }
    }

    /// The load and the table row of each of the node's shards. A node that reports no shards gets one row with an
    /// infinite load, so that it sorts first.
    fn shards(&self) -> Vec<(f64, [String; 6])> {
        let row = |cells: [String; 4]| {
            let [shard, connections, load, bar] = cells;
            [
                plain(&self.latest["id"]),
                plain(&self.latest["state"]),
                shard,
                connections,
                load,
                bar,
            ]
        };
        let shards = elements(&self.latest["shards"])
            .iter()
            .enumerate()
            .map(|(at, shard)| {
                let load = self.rate(&format!("/shards/{at}/busy_seconds")).min(1.0);
                let bar = "#".repeat((load * BAR_WIDTH as f64).round() as usize);
                let cells = [
                    at.to_string(),
                    plain(&shard["connections"]),
                    format!("{:.1}%", load * 100.0),
                    format!("{bar:.<BAR_WIDTH$}"),
                ];
                (load, row(cells))
            });
        match shards.len() {
            0 => vec![(f64::INFINITY, row(Default::default()))],
            _ => shards.collect(),
        }
    }
}

/// A table of each workspace's traffic and backlog, summed over `connections`. Those are only the relay's top
/// connections, so the sums miss traffic that is spread over many. For the `busiest` workspaces, the relay's own rates
/// are therefore shown instead.
fn workspace_table(connections: &[Value], busiest: &[Value], sort: &str, rows: usize) -> String {
    // Each workspace has its figures in the order of `SORTS`, and then its number of connections.
    let mut sums = BTreeMap::<&str, [f64; 5]>::new();
    for connection in connections {
        if let Some(name) = connection["workspace"].as_str() {
            let [bytes_in, bytes_out, backlog, waiting_ms, count] = sums.entry(name).or_default();
            *bytes_in += number(&connection["bytes_in_per_second"]);
            *bytes_out += number(&connection["bytes_out_per_second"]);
            *backlog += number(&connection["backlog_bytes"]);
            *waiting_ms = waiting_ms.max(number(&connection["backlog_age_ms"]));
            *count += 1.0;
        }
    }

    for workspace in busiest {
        let rates =
            ["bytes_in_per_second", "bytes_out_per_second"].map(|field| number(&workspace["rate"][field]));
        // On a quiet relay even the busiest workspaces may be idle, and those get no row for being among them.
        let has_traffic = rates != [0.0; 2];
        if let Some(name) = workspace["name"].as_str()
            && has_traffic
        {
            let [bytes_in, bytes_out, .., count] = sums.entry(name).or_default();
            [*bytes_in, *bytes_out] = rates;
            *count = number(&workspace["usage"]["connections"]);
        }
    }

    let mut sums = Vec::from_iter(sums);
    let key = SORTS.iter().position(|known| *known == sort).unwrap_or(0);
    sums.sort_by(|(_, a), (_, b)| b[key].total_cmp(&a[key]));
    let rows =
        sums.into_iter()
            .take(rows)
            .map(|(name, [bytes_in, bytes_out, backlog, waiting_ms, count])| {
                [
                    count.to_string(),
                    size(bytes_in),
                    size(bytes_out),
                    size(backlog),
                    format!("{waiting_ms:.0} ms"),
                    name.to_owned(),
                ]
            });
    table(
        ["CONNS", "IN/S", "OUT/S", "BACKLOG", "WAITING", "WORKSPACE"],
        rows,
    )
}
