//! The gateway's commands and events, as JSON objects. They are the same on stdio and over HTTP.

use drover_client::federation::{Edge, Entry, Error, Event, Outcome, Visibility};
use drover_wire::federation::json::{self, Value};
use drover_wire::federation::{Code, Uuid};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

pub(super) const BAD_COMMAND: &str = "BAD_COMMAND";
const ENTRIES_DEFAULT: u64 = 1000;
const WAIT_MS_MAX: u64 = 60_000;
const EVENTS_BYTES_MAX: usize = 8 << 20;

/// The latest events.
#[derive(Default)]
struct Events {
    lines: VecDeque<String>,
    bytes: usize,
    /// How many there have been since the start.
    count: u64,
    ended: bool,
}

pub(super) struct Api {
    edge_id: String,
    pub(super) edge: Edge,
    events: watch::Sender<Events>,
}

pub(super) fn refusal(code: &str) -> String {
    Value::object([("ok", false.into()), ("code", code.into())]).to_string()
}

pub(super) fn entry<'a>(entry: &'a Entry, event: Option<&'a str>) -> Value<'a> {
    let fields = [
        ("n", entry.n.into()),
        ("agents", entry.agents.iter().map(String::as_str).collect()),
        ("envelope", Value::Raw(&entry.envelope)),
    ];
    Value::object(
        fields
            .into_iter()
            .chain(event.map(|event| ("event", event.into()))),
    )
}

fn answer<'a>(
    command: &Value<'a>,
    ok: bool,
    fields: impl IntoIterator<Item = (&'a str, Value<'a>)>,
) -> String {
    let reference = command.get("ref").map(|value| ("ref", value.clone()));
    Value::object(fields.into_iter().chain([("ok", ok.into())]).chain(reference)).to_string()
}

fn code(error: Error) -> &'static str {
    match error {
        Error::Refused(code) => code.as_str(),
        _ => Code::Unavailable.as_str(),
    }
}

impl Api {
    pub(super) fn new(edge_id: String, edge: Edge) -> Self {
        Self {
            edge_id,
            edge,
            events: watch::Sender::default(),
        }
    }

    /// The answer to a command, or `None` if it is not JSON.
    pub(super) async fn execute(&self, bytes: &[u8]) -> Option<String> {
        let command = json::parse_except(str::from_utf8(bytes).ok()?, "body")?;
        Some(
            self.run(&command)
                .await
                .unwrap_or_else(|code| answer(&command, false, [("code", code.into())])),
        )
    }

    async fn run(&self, command: &Value<'_>) -> Result<String, &'static str> {
        let string = |key| command.get(key).and_then(Value::as_str).ok_or(BAD_COMMAND);
        let number_or = |key, default| {
            command
                .get(key)
                .map_or(Ok(default), |_| command.unsigned(key).ok_or(BAD_COMMAND))
        };
        let after = number_or("after", 0)?;
        let wait = Duration::from_millis(number_or("wait_ms", 0)?.min(WAIT_MS_MAX));
        Ok(match string("op")? {
            "agent" => {
                let visibility = match string("visibility") {
                    Ok("federated") => Some(Visibility::Federated),
                    Ok("local") => Some(Visibility::Local),
                    _ if command.get("visibility") == Some(&Value::Null) => None,
                    _ => return Err(BAD_COMMAND),
                };
                self.edge
                    .set_agent(string("name")?, visibility)
                    .await
                    .map_err(code)?;
                answer(command, true, [])
            }
            "send" => {
                let ids = |refs: &Value| {
                    refs.as_array()?
                        .iter()
                        .map(|id| Uuid::parse(id.as_str()?))
                        .collect::<Option<_>>()
                };
                let refs = command
                    .get("causal_refs")
                    .map(|refs| ids(refs).ok_or(Code::BadField.as_str()))
                    .transpose()?;
                let body = command.get("body").ok_or(BAD_COMMAND)?;
                let sent = self
                    .edge
                    .send(string("from")?, string("to")?, string("type")?, body, refs)
                    .await;
                answer(
                    command,
                    true,
                    [("event_id", sent.map_err(code)?.to_string().into())],
                )
            }
            "inbox" => {
                let limit = number_or("limit", ENTRIES_DEFAULT)? as usize;
                _ = timeout(wait, self.edge.receive(after, 0)).await;
                let entries = self.edge.inbox(after, limit).await.map_err(code)?;
                answer(
                    command,
                    true,
                    [("entries", entries.iter().map(|it| entry(it, None)).collect())],
                )
            }
            "done" => {
                self.edge
                    .done(command.unsigned("up_to").ok_or(BAD_COMMAND)?)
                    .await
                    .map_err(code)?;
                answer(command, true, [])
            }
            "events" => {
                // A position beyond the end is from before a restart.
                let after = if after > self.events.borrow().count {
                    0
                } else {
                    after
                };
                let (last, lines) = timeout(wait, self.events(after))
                    .await
                    .ok()
                    .flatten()
                    .unwrap_or((after, Vec::new()));
                answer(
                    command,
                    true,
                    [
                        ("last", last.into()),
                        ("events", lines.iter().map(|line| Value::Raw(line)).collect()),
                    ],
                )
            }
            "status" => {
                let status = self.edge.status();
                let fields = [
                    ("edge_id", self.edge_id.as_str().into()),
                    ("connected", status.connected.into()),
                    ("pending", (status.pending as u64).into()),
                    ("inbox", (status.inbox as u64).into()),
                    ("cursor", status.cursor.as_ref().map_or(Value::Null, Value::from)),
                ];
                answer(command, true, fields)
            }
            _ => return Err(BAD_COMMAND),
        })
    }

    /// Waits for events after position `after`, and returns them with the last one's position. `None` at the end.
    pub(super) async fn events(&self, after: u64) -> Option<(u64, Vec<String>)> {
        let mut watched = self.events.subscribe();
        let events = watched
            .wait_for(|events| events.count > after || events.ended)
            .await
            .ok()?;
        let new = events.lines.len().min((events.count - after) as usize);
        (new > 0).then(|| {
            (
                events.count,
                events.lines.range(events.lines.len() - new..).cloned().collect(),
            )
        })
    }

    pub(super) fn end_events(&self) {
        self.events.send_modify(|events| events.ended = true);
    }

    pub(super) fn record(&self, event: &Event) {
        let (name, mut fields) = match event {
            Event::Connected => ("connected", Vec::new()),
            Event::Disconnected(reason) => ("disconnected", vec![("reason", reason.as_str().into())]),
            Event::Hub(envelope) => ("hub", vec![("envelope", Value::Raw(envelope))]),
            Event::Rejected(seq, code) => (
                "rejected",
                vec![("seq", (*seq).into()), ("code", code.as_str().into())],
            ),
            Event::Outcome(id, outcome) => {
                let (status, code) = match outcome {
                    Outcome::Accepted => ("accepted", None),
                    Outcome::Duplicate => ("duplicate", None),
                    Outcome::Refused(code) => ("refused", Some(("code", code.as_str().into()))),
                };
                let fields = [("event_id", id.to_string().into()), ("status", status.into())];
                ("outcome", fields.into_iter().chain(code).collect())
            }
            _ => return,
        };
        fields.push(("event", name.into()));
        let line = Value::object(fields).to_string();
        self.events.send_modify(|events| {
            while events.bytes > EVENTS_BYTES_MAX {
                events.bytes -= events
                    .lines
                    .pop_front()
                    .map_or(events.bytes, |oldest| oldest.len());
            }
            (events.bytes, events.count) = (events.bytes + line.len(), events.count + 1);
            events.lines.push_back(line);
        });
    }
}
