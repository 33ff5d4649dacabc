//! One connection of a script, in one wire form, with a timeout for each message. Whatever the script expects, a
//! received message fails it if it is text, is not canonical CBOR, or is a PUSH whose hash does not match its content.
//! A JOIN that reserves a seat is retried up to 40 times while the relay answers `retry/backpressure`.

use crate::cbor::Item;
use crate::frames::{Fields, Form, Refusal, Schema};
use crate::run::RunState;
use crate::values::Bad;
use bytes::Bytes;
use drover_client::Endpoint;
use drover_client::raw::{Outgoing, RawConnection, Received};
use std::time::Duration;

/// Why a script ended early.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Stop {
    /// The script is invalid.
    #[error("the script is wrong: {0}")]
    Script(#[from] Bad),
    /// The relay did not do what the rule says.
    #[error("{0}")]
    Failed(String),
    /// The relay is at its connection limit, which breaks no rule.
    #[error("{0}")]
    Full(String),
    /// The relay refused a request that the rule requires it to accept.
    #[error("{why}")]
    Refused {
        /// The refusal's `class/code`.
        code: String,
        /// What was expected, and in which step.
        why: String,
    },
}

/// The message of [`Stop::Full`]. A rule that meets the relay's connection limit is reported as cut off, not as failed.
pub(crate) const FULL: &str = "the relay is full, stopping, or down behind its proxy (HTTP 503); check it and its connection limit, which in Drover is WEALD_RELAY_MAX_CONNECTIONS";

pub(crate) fn fail<T>(why: impl Into<String>) -> Result<T, Stop> {
    Err(Stop::Failed(why.into()))
}

/// The relay under test, and the timeout for it.
#[derive(Clone, Debug)]
pub struct Target {
    /// The relay.
    pub endpoint: Endpoint,
    /// The timeout for one answer. Only a failing relay makes the runner wait this long.
    pub timeout: Duration,
}

/// The next event on a connection.
pub(crate) enum Next {
    Message(Item),
    Pong,
    Closed(Option<u16>),
}

/// A script's connection to the relay.
pub(crate) struct ScriptConnection {
    raw: RawConnection,
    timeout: Duration,
    /// The form of the connection's CONNECT, and therefore the form expected from the relay.
    pub(crate) form: Form,
    /// Whether the relay has answered CONNECT. Until then, a refusal may be encoded as a CBOR array or as a map.
    pub(crate) negotiated: bool,
    /// Whether AUTH succeeded.
    pub(crate) ready: bool,
    pub(crate) closed: bool,
    /// The encoded JOIN_RESERVE frame that awaits its answer, and how many times it was retried.
    reserve: Option<(Bytes, u32)>,
}

/// The base delay before a JOIN is retried; it is multiplied by the retry's number, up to 10. Relays hash only a few
/// invite codes at once, and refuse the rest with `retry/backpressure`.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRIES_MAX: u32 = 40;

impl ScriptConnection {
    pub(crate) async fn open(target: &Target, form: Form) -> Result<Self, Stop> {
        match RawConnection::open_explained(&target.endpoint).await {
            Ok(raw) => Ok(Self {
                raw,
                timeout: target.timeout,
                form,
                negotiated: false,
                ready: false,
                closed: false,
                reserve: None,
            }),
            Err((drover_client::Error::Unavailable { status: 503, .. }, _)) => Err(Stop::Full(FULL.into())),
            Err((_, reason)) => fail(format!("no connection: {reason}")),
        }
    }

    /// Sends a JOIN, which [`Self::message`] retries on `retry/backpressure`, as any client would.
    pub(crate) async fn send_with_retries(&mut self, bytes: Bytes) -> Result<(), Stop> {
        self.reserve = Some((bytes.clone(), 0));
        self.write(Outgoing::Binary(bytes)).await
    }

    pub(crate) async fn send(&mut self, message: Outgoing) -> Result<(), Stop> {
        self.reserve = None;
        self.write(message).await
    }

    async fn write(&mut self, message: Outgoing) -> Result<(), Stop> {
        match tokio::time::timeout(self.timeout, self.raw.send(message)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => fail(format!("could not send: {error}")),
            Err(_) => fail("the relay does not read"),
        }
    }

    pub(crate) async fn send_frame(&mut self, name: &str, fields: &Fields, form: Form) -> Result<(), Stop> {
        let bytes = Schema::get().encode(name, fields, form)?;
        self.send(Outgoing::Binary(Bytes::from(bytes))).await
    }

    /// Checks liveness with a request that every relay answers. Any response counts, even closing the connection.
    pub(crate) async fn check_alive(&mut self) -> Result<(), Stop> {
        let token = Fields::from([("token".into(), Item::Bytes(vec![0; 16]))]);
        self.send_frame("JOIN_RECORD", &token, self.form).await?;
        match tokio::time::timeout(self.timeout, self.raw.receive()).await {
            Ok(_) => Ok(()),
            Err(_) => fail("it takes connections and answers nothing"),
        }
    }

    /// Receives the next event. `what` describes the expected one, for error messages.
    pub(crate) async fn next(&mut self, what: &str) -> Result<Next, Stop> {
        let received = match tokio::time::timeout(self.timeout, self.raw.receive()).await {
            Ok(Ok(received)) => received,
            Ok(Err(error)) => return fail(format!("{error} instead of {what}")),
            Err(_) => return fail(format!("nothing came instead of {what}")),
        };
        Ok(match received {
            Received::Binary(bytes) => match Item::decode(&bytes) {
                Ok(item) => {
                    // An envelope's hash is its content address. `address` returns `None` for any frame but a PUSH.
                    if let Some((computed_hash, stated_hash)) = Schema::get().address(self.form, &item)
                        && computed_hash != stated_hash
                    {
                        return fail(format!("a PUSH whose hash is not its content's: {item}"));
                    }
                    Next::Message(item)
                }
                Err(fault) => {
                    return fail(format!(
                        "a message that is not canonical ({fault}) instead of {what}"
                    ));
                }
            },
            Received::Text => return fail(format!("a text message instead of {what}")),
            Received::Pong(_) => Next::Pong,
            Received::Closed(status) => {
                self.closed = true;
                Next::Closed(status)
            }
        })
    }

    /// Receives the next binary message. Skips pongs, and fails if the connection closes.
    pub(crate) async fn message(&mut self, what: &str) -> Result<Item, Stop> {
        loop {
            match self.next(what).await? {
                Next::Message(item) => match self.retry_for(&item) {
                    None => return Ok(item),
                    Some((bytes, times)) => {
                        tokio::time::sleep(RETRY_DELAY * times.min(10)).await;
                        self.write(Outgoing::Binary(bytes)).await?;
                    }
                },
                Next::Pong => {}
                Next::Closed(_) => return fail(format!("the connection ended instead of {what}")),
            }
        }
    }

    /// If `item` asks to retry the unanswered JOIN and retries are left, returns the JOIN and the retry's number.
    fn retry_for(&mut self, item: &Item) -> Option<(Bytes, u32)> {
        let mut refusals = Form::ALL.into_iter().filter_map(|form| Refusal::of(item, form));
        let told = refusals.any(|refusal| refusal.code == "retry/backpressure");
        match &mut self.reserve {
            Some((bytes, times)) if told && *times < RETRIES_MAX => {
                *times += 1;
                Some((bytes.clone(), *times))
            }
            _ => {
                self.reserve = None;
                None
            }
        }
    }

    /// Receives the next message, which must be an ERROR.
    pub(crate) async fn refusal(&mut self, what: &str, run: &RunState) -> Result<Refusal, Stop> {
        let item = self.message(what).await?;
        let either = Form::ALL
            .into_iter()
            .filter(|form| *form == self.form || !self.negotiated);
        match either.into_iter().find_map(|form| Refusal::of(&item, form)) {
            Some(refusal) => Ok(refusal),
            None => fail(format!(
                "{} instead of {what}",
                Schema::get().describe(self.form, &item, run)
            )),
        }
    }

    /// Expects the connection to close with no further message, and returns the close status; `None` if the close was
    /// read earlier.
    pub(crate) async fn end(&mut self, run: &RunState) -> Result<Option<u16>, Stop> {
        if self.closed {
            return Ok(None);
        }
        loop {
            match self.next("the connection's end").await? {
                Next::Message(item) => {
                    let what = Schema::get().describe(self.form, &item, run);
                    return fail(format!("{what} instead of the connection's end"));
                }
                Next::Pong => {}
                Next::Closed(status) => return Ok(status),
            }
        }
    }
}
