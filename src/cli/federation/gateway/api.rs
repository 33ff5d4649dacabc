//! The edge gateway's commands and events, as JSON objects. They are the same on stdio and over HTTP.

use super::command::{self, Command, Refusal, Verdict, answer};
use crate::base::logging::Safe;
use axum::http::StatusCode;
use drover_client::federation::{Edge, Entry, Error, Event, Outcome, Visibility};
use drover_engine::core::budget::LogThrottle;
use drover_media::time::MonoTime;
use drover_wire::federation::json::{self, Value};
use drover_wire::federation::{Code, Fault, Uuid, body};
use futures_util::FutureExt as _;
use std::collections::VecDeque;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::timeout;

const TOO_MANY_POLLS: &str = "TOO_MANY_POLLS";
const ENTRIES_DEFAULT: u64 = 1000;
const WAIT_MS_MAX: f64 = 60_000.0;
const ADDRESS_RULE: &str = "must be agent@edge, with 1 to 128 bytes on each side";
const REFS_RULE: &str = "must be an array of at most 64 event ids";
const EVENTS_BYTES_MAX: usize = 8 << 20;

/// A bounded buffer of the edge's latest events, each as a line of JSON.
#[derive(Default)]
struct Events {
    lines: VecDeque<String>,
    bytes: usize,
    /// The number of events since the start.
    count: u64,
    ended: bool,
}

pub(super) struct Api {
    edge_id: String,
    pub(super) edge: Edge,
    events: watch::Sender<Events>,
    /// Limits the number of long polls. A command holds a permit while it waits for entries or events.
    polls: Semaphore,
    polls_max: usize,
    started: Instant,
    poll_warnings: Mutex<LogThrottle>,
    queue_warnings: Mutex<LogThrottle>,
}

/// Formats JSON text as a single line that is safe to print on a terminal. CR and LF are removed, and characters such
/// as U+0085, U+2028 and U+2029, which some readers take for a line end, are escaped. The JSON value is unchanged,
/// since the escaped characters occur only inside strings, and CR and LF only outside them.
pub(super) fn line(json: &str) -> String {
    drover_client::terminal::escape(&json.replace(['\r', '\n'], "")) + "\n"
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

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(code) => Self::new(code.as_str(), error.to_string()),
            _ => Self::new(Code::Unavailable.as_str(), error.to_string()),
        }
    }
}

impl Api {
    pub(super) fn new(edge_id: String, edge: Edge, polls_max: usize) -> Self {
        Self {
            edge_id,
            edge,
            events: watch::Sender::default(),
            polls: Semaphore::new(polls_max),
            polls_max,
            started: Instant::now(),
            poll_warnings: Mutex::default(),
            queue_warnings: Mutex::default(),
        }
    }

    /// Runs a command, and returns an HTTP status and the answer. The stdio interface ignores the status.
    pub(super) async fn execute(&self, bytes: &[u8]) -> (StatusCode, String) {
        let command = match Command::parse(bytes) {
            Ok(command) => command,
            Err(refusal) => {
                let is_json = str::from_utf8(bytes).is_ok_and(|text| json::parse(text).is_some());
                let status = if is_json {
                    StatusCode::OK
                } else {
                    StatusCode::BAD_REQUEST
                };
                return (status, refusal.answer(command::find_ref(bytes).as_deref()));
            }
        };
        match self.run(&command).await {
            Ok(answer) => (StatusCode::OK, answer),
            Err(refusal) if refusal.code == TOO_MANY_POLLS => (
                StatusCode::SERVICE_UNAVAILABLE,
                refusal.answer(command.raw("ref")),
            ),
            Err(refusal) => (StatusCode::OK, refusal.answer(command.raw("ref"))),
        }
    }

    async fn run(&self, command: &Command<'_>) -> Result<String, Refusal> {
        let reference = command.raw("ref");
        Ok(match &*command.string("op")? {
            "agent" => {
                self.set_agent(command).await?;
                answer(reference, Verdict::Ok, [])
            }
            "send" => answer(
                reference,
                Verdict::Ok,
                [("event_id", self.send(command).await?.to_string().into())],
            ),
            "inbox" => {
                let after = command.whole_number_or("after", Some(0))?;
                let limit = command.whole_number_or("limit", Some(ENTRIES_DEFAULT))? as usize;
                let arrival = self
                    .edge
                    .wait_for(|status| status.inbox > 0 && status.last_entry > after);
                self.poll(command, arrival).await?;
                let entries = self.edge.inbox(after, limit).await?;
                // An entry has an `event` field only when it is printed unasked on stdout.
                let event_name = None;
                answer(
                    reference,
                    Verdict::Ok,
                    [(
                        "entries",
                        entries.iter().map(|it| entry(it, event_name)).collect(),
                    )],
                )
            }
            "done" => {
                self.edge.done(command.whole_number_or("up_to", None)?).await?;
                answer(reference, Verdict::Ok, [])
            }
            "events" => {
                // Events are numbered anew at each start. A position beyond the last event must date from before a
                // restart, so begin again at 0.
                let after = command.whole_number_or("after", Some(0))?;
                let after = if after > self.events.borrow().count {
                    0
                } else {
                    after
                };
                let events = self.poll(command, self.events(after)).await?;
                // There are no events if the wait has timed out (outer `None`) or the edge has stopped (inner `None`).
                let (last, lines) = events.flatten().unwrap_or((after, Vec::new()));
                answer(
                    reference,
                    Verdict::Ok,
                    [
                        ("last", last.into()),
                        ("events", lines.iter().map(|line| Value::Raw(line)).collect()),
                    ],
                )
            }
            "status" => {
                let status = self.edge.status();
                let polls = self.polls_max - self.polls.available_permits();
                let fields = [
                    ("edge_id", self.edge_id.as_str().into()),
                    ("connected", status.connected.into()),
                    ("pending", (status.pending as u64).into()),
                    ("inbox", (status.inbox as u64).into()),
                    ("polls", (polls as u64).into()),
                    ("cursor", status.cursor.as_ref().map_or(Value::Null, Value::from)),
                ];
                answer(reference, Verdict::Ok, fields)
            }
            _ => {
                return Err(Refusal::of_field(
                    "op",
                    "must be one of agent, send, inbox, done, events, status",
                ));
            }
        })
    }

    /// Waits up to the command's `wait_ms` for `result`, and returns `None` if it is not ready by then. Only a command
    /// that really has to wait counts towards the limit on long polls, and may be refused because of it.
    async fn poll<T>(
        &self,
        command: &Command<'_>,
        result: impl Future<Output = T>,
    ) -> Result<Option<T>, Refusal> {
        let wait_ms = command.number("wait_ms")?.unwrap_or(0.0).min(WAIT_MS_MAX);
        let wait = Duration::from_millis(wait_ms.ceil() as u64);

        // Without `unconstrained`, Tokio's cooperative scheduling could make a ready future report that it is pending,
        // if this task has used up its budget.
        let mut result = pin!(tokio::task::unconstrained(result));
        let ready = result.as_mut().now_or_never();
        if ready.is_some() || wait.is_zero() {
            return Ok(ready);
        }

        let Ok(_permit) = self.polls.try_acquire() else {
            let limit = self.polls_max;
            if let Some(suppressed) = self
                .poll_warnings
                .lock()
                .await
                .due(MonoTime::from_ms(self.started.elapsed().as_millis() as u64))
            {
                tracing::warn!(
                    limit,
                    suppressed,
                    "refused a long poll; raise DROVER_FEDERATION_EDGE_MAX_POLLS"
                );
            }
            let message = format!(
                "{limit} commands are waiting already; retry, or raise DROVER_FEDERATION_EDGE_MAX_POLLS"
            );
            return Err(Refusal::new(TOO_MANY_POLLS, message));
        };
        Ok(timeout(wait, result).await.ok())
    }

    async fn set_agent(&self, command: &Command<'_>) -> Result<(), Refusal> {
        let visibility = match command.string("visibility").as_deref() {
            Ok("federated") => Some(Visibility::Federated),
            Ok("local") => Some(Visibility::Local),
            _ if command.raw("visibility") == Some("null") => None,
            _ => {
                return Err(Refusal::of_field(
                    "visibility",
                    "must be federated, local or null",
                ));
            }
        };

        let set = self.edge.set_agent(&command.string("name")?, visibility).await;
        set.map_err(|error| match error {
            Error::Refused(code) => {
                Fault::new(code, "name", "must be 1 to 64 characters of A-Z a-z 0-9 _ . -").into()
            }
            _ => error.into(),
        })
    }

    async fn send(&self, command: &Command<'_>) -> Result<Uuid, Refusal> {
        let ids = |text| {
            let ids = json::parse(text)?;
            ids.as_array()?
                .iter()
                .map(|id| Uuid::parse(id.as_str()?))
                .collect::<Option<Vec<_>>>()
        };
        let refs = command.given("causal_refs").map(ids);
        let refs = refs
            .map(|ids| ids.ok_or_else(|| Fault::new(Code::BadField, "causal_refs", REFS_RULE)))
            .transpose()?;
        let text = command
            .raw("body")
            .ok_or_else(|| Refusal::of_field("body", "must be an object"))?;
        let from = command.string("from")?;
        let to = command.string("to")?;
        let event_type = command.string("type")?;

        let refs_count = refs.as_ref().map_or(0, Vec::len);
        let code = match self
            .edge
            .send(&from, &to, &event_type, &Value::Raw(text), refs)
            .await
        {
            Err(Error::Refused(code)) => code,
            sent => return Ok(sent?),
        };

        // The edge reports only a code, so work out which field has broken which rule.
        let (field, rule) = match (code, json::parse(text)) {
            (Code::BadJson, None) => return Err(Fault::of_json(text).within("body").into()),
            (Code::BadJson, _) => ("body", "must not be nested more than 31 levels deep"),
            (Code::BadBody, Some(parsed)) => {
                body::check(&event_type, &parsed).map_err(|fault| fault.within("body"))?;
                ("body", "must match its type")
            }
            (Code::TooLarge, _) => (
                "body",
                "must fit an envelope of DROVER_FEDERATION_MAX_ENVELOPE_BYTES",
            ),
            (Code::UnknownSender, _) => (
                "from",
                "must be a federated agent; see --agent and the agent command",
            ),
            (Code::BadField, _) if !(1..=64).contains(&event_type.len()) => {
                ("type", "must be 1 to 64 bytes long")
            }
            (Code::BadField, _) if refs_count > 64 => ("causal_refs", REFS_RULE),
            (Code::BadField, _) => ("to", ADDRESS_RULE),
            (Code::QueueFull, _) => {
                self.log_full_queue(&to).await;
                return Err(Refusal::new(
                    code.as_str(),
                    "too much is waiting for the hub; retry later",
                ));
            }
            _ => return Err(Error::Refused(code).into()),
        };
        Err(Fault::new(code, field, rule).into())
    }

    /// Logs that the queue has no room for the edge in `address`.
    async fn log_full_queue(&self, address: &str) {
        let (_agent, edge) = address.split_once('@').unwrap_or_default();
        let now_ms = self.started.elapsed().as_millis() as u64;
        if let Some(suppressed) = self.queue_warnings.lock().await.due(MonoTime::from_ms(now_ms)) {
            tracing::warn!(edge = %Safe(edge.escape_debug()), suppressed,
                "refused a send: the queue has no room for this edge; see DROVER_FEDERATION_QUEUE_MAX_BYTES");
        }
    }

    /// Waits for events after position `after`, and returns the last one's position and the events. Returns `None` once
    /// the edge has stopped and no events are left.
    pub(super) async fn events(&self, after: u64) -> Option<(u64, Vec<String>)> {
        let mut watched = self.events.subscribe();
        let events = watched
            .wait_for(|events| events.count > after || events.ended)
            .await
            .ok()?;
        let new = events.lines.len().min((events.count - after) as usize);
        if new == 0 {
            return None;
        }

        let lines = events.lines.range(events.lines.len() - new..).cloned().collect();
        Some((events.count, lines))
    }

    pub(super) fn end_events(&self) {
        self.events.send_modify(|events| events.ended = true);
    }

    /// Appends an event to the buffer of recent events. The oldest events are first dropped until the buffer is within
    /// [`EVENTS_BYTES_MAX`], so it exceeds that size by the new event at most.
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
            // `Event::Ignored` and `Event::WaitingForAgent` are only logged, and are not passed on to the application.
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
            events.bytes += line.len();
            events.count += 1;
            events.lines.push_back(line);
        });
    }
}
