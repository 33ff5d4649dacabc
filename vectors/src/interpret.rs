//! Runs one script against a relay, step by step. Each message must be the next expected one, so an extra message fails
//! like a missing one. An expected frame that the connection's wire form lacks is skipped. At the end a fence (a
//! request that is always answered) on each open connection shows that nothing else was sent, without waiting for a
//! timeout.

mod exhaust;
mod publish;

pub(crate) use publish::{digest, sign};

use crate::cbor::Item;
use crate::connection::{Next, ScriptConnection, Stop, Target, fail};
use crate::frames::{Fields, Form, Refusal, Schema, detail_in};
use crate::report::Verdict;
use crate::script::{Frame, Message, NEWEST_VERSION, Script, Step, Until, What};
use crate::values::{Bad, Scope, uint};
use bytes::Bytes;
use drover_client::raw::Outgoing;
use serde_json::{Map, Value as Json, json};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// The time that is assumed to suffice for a script that uses up a per-minute rate limit.
const MINUTE_LEFT_MS_MIN: u64 = 10_000;

/// The state of a running script.
pub(crate) struct Interpreter<'r> {
    target: &'r Target,
    scope: Scope<'r>,
    rule: &'r str,
    form: Form,
    connections: BTreeMap<String, ScriptConnection>,
    /// Why the script cannot show whether this relay keeps the rule, if a step has found that.
    skipped: Option<String>,
}

/// Runs a script in one wire form. Its rule is then kept or skipped.
///
/// # Errors
/// Which step failed and how.
pub(crate) async fn run(
    script: &Script,
    form: Form,
    target: &Target,
    run: &crate::run::RunState,
) -> Result<Verdict, Stop> {
    // Some rate limits reset at each full minute, which must not happen while the script uses one up. If the minute is
    // nearly over, wait for the next, and a second more, since the relay's clock is known only to within a second.
    let minute_left_ms = 60_000 - run.now_ms() % 60_000;
    if script.fills_a_minute_budget() && minute_left_ms < MINUTE_LEFT_MS_MIN {
        tokio::time::sleep(std::time::Duration::from_millis(minute_left_ms + 1000)).await;
    }

    let scope = Scope::new(run, script.scope_name(form), &script.outsiders);
    let mut interpreter = Interpreter::new(target, &script.rule, scope, form);
    interpreter.steps(&script.steps).await?;

    let open: Vec<String> = interpreter.connections.keys().cloned().collect();
    for who in open {
        if !interpreter.connection(&who)?.closed {
            interpreter
                .fence(&who)
                .await
                .map_err(|stop| with_location(stop, &format!("at the end, {who} is fenced")))?;
        }
    }
    Ok(interpreter.skipped.map_or(Verdict::Kept, Verdict::Skipped))
}

fn with_location(stop: Stop, place: &str) -> Stop {
    match stop {
        Stop::Failed(why) => Stop::Failed(format!("{place}: {why}")),
        Stop::Full(why) => Stop::Full(format!("{place}: {why}")),
        Stop::Refused { code, why } => Stop::Refused {
            code,
            why: format!("{place}: {why}"),
        },
        Stop::Script(Bad(why)) => Stop::Script(Bad(format!("{place}: {why}"))),
    }
}

impl<'r> Interpreter<'r> {
    pub(crate) fn new(target: &'r Target, rule: &'r str, scope: Scope<'r>, form: Form) -> Self {
        Self {
            target,
            scope,
            rule,
            form,
            connections: BTreeMap::new(),
            skipped: None,
        }
    }

    /// The values that the steps saved.
    pub(crate) fn into_saved(self) -> HashMap<String, Item> {
        self.scope.saved
    }

    pub(crate) async fn steps(&mut self, steps: &[Step]) -> Result<(), Stop> {
        for (index, step) in steps.iter().enumerate() {
            let verb = verb(&step.what);
            Box::pin(self.step(step))
                .await
                .map_err(|stop| with_location(stop, &format!("step {}, {} {verb}", index + 1, step.who)))?;
        }
        Ok(())
    }

    fn connection(&mut self, who: &str) -> Result<&mut ScriptConnection, Stop> {
        match self.connections.get_mut(who) {
            Some(connection) => Ok(connection),
            None => Err(Bad(format!("{who} never opened a connection")).into()),
        }
    }

    /// Runs one step on the connection named `step.who`. The part of that name before any dot is the actor, who may
    /// have several connections.
    async fn step(&mut self, step: &Step) -> Result<(), Stop> {
        let who = step.who.as_str();
        match &step.what {
            What::Opens {
                groups,
                version,
                until: last_stage,
                form,
            } => {
                let form = form.unwrap_or(self.form);
                let connection = ScriptConnection::open(self.target, form).await?;
                self.connections.insert(who.to_owned(), connection);

                // By default an actor names the script's group `main` and the root group of its own workspace. That is
                // `root2` for an outsider, who belongs to the second workspace.
                let groups = match groups {
                    Some(groups) => groups.clone(),
                    None if self.scope.is_outsider(step.actor()) => json!(["group(main)", "group(root2)"]),
                    None => json!(["group(main)", "group(root)"]),
                };
                self.open(who, step.actor(), &groups, *version, *last_stage).await
            }
            What::Sends { message, form } => self.send(who, message, form.unwrap_or(self.form)).await,
            What::Gets { frame } => self.expect_frame(who, frame).await,
            What::GetsAll { frames } => self.expect_all(who, frames).await,
            What::Refused {
                code,
                retry_after,
                detail,
                closes,
            } => {
                self.refused(who, code, retry_after, detail).await?;
                if *closes {
                    self.expect_close(who, None).await
                } else {
                    self.fence(who).await
                }
            }
            What::Closed { status } => self.expect_close(who, *status).await,
            What::Fences => self.fence(who).await,
            What::Closes => {
                self.connection(who)?.send(Outgoing::Close).await?;
                self.expect_close(who, None).await
            }
            What::Exhausts(exhausts) => self.exhaust(who, exhausts).await,
            What::Publishes { change, refused } => {
                self.publish(who, step.actor(), change, refused.as_ref()).await
            }
            What::Lets { values } => {
                for (name, json) in values {
                    let item = self.scope.item(json)?;
                    self.scope.saved.insert(name.clone(), item);
                }
                Ok(())
            }
            What::Repeats { times, steps } => {
                let times = uint(&self.scope.item(times)?)?;
                for n in 0..times {
                    self.scope.saved.insert("n".into(), Item::Uint(n));
                    self.steps(steps)
                        .await
                        .map_err(|stop| with_location(stop, &format!("round {}", n + 1)))?;
                }
                Ok(())
            }
            What::Waits { seconds } => {
                tokio::time::sleep(Duration::from_secs(*seconds)).await;
                Ok(())
            }
        }
    }

    /// Performs CONNECT and AUTH, up to the state `until`.
    async fn open(
        &mut self,
        who: &str,
        actor: &str,
        groups: &Json,
        version: u64,
        until: Until,
    ) -> Result<(), Stop> {
        if until == Until::Fresh {
            return Ok(());
        }

        let form = self.connection(who)?.form;
        let current_time = json!({"now": 0});
        let connect = frame(
            "CONNECT",
            json!({"version": version, "groups": groups, "sent_at": current_time}),
        );
        self.send(who, &Message::Frame(connect), form).await?;
        let selected = version.min(NEWEST_VERSION);
        self.expect_frame(who, &frame("CONNECT_ACK", json!({"version": selected})))
            .await?;
        self.expect_frame(
            who,
            &frame("AUTH_CHALLENGE", json!({"challenge": {"save": "challenge"}})),
        )
        .await?;
        if until == Until::Challenged {
            return Ok(());
        }

        let key = format!("key({actor})");
        let auth = frame("AUTH", json!({"device_key": key, "challenge": "$challenge"}));
        self.send(who, &Message::Frame(auth), form).await?;
        let ack = match form {
            Form::Array => json!({}),
            Form::Map => json!({"device_key": key}),
        };
        self.expect_frame(who, &frame("AUTH_ACK", ack)).await
    }

    fn encode(&self, frame: &Frame, form: Form) -> Result<Vec<u8>, Bad> {
        let fields = Schema::get().fields(&frame.name, &frame.fields, &self.scope)?;
        Schema::get().encode(&frame.name, &fields, form)
    }

    async fn send(&mut self, who: &str, message: &Message, form: Form) -> Result<(), Stop> {
        let outgoing = match message {
            Message::Frame(frame) => Outgoing::Binary(self.encode(frame, form)?.into()),
            Message::Raw(expression) => Outgoing::Binary(self.scope.bytes(expression)?.into()),
            Message::Text(text) => Outgoing::Text(text.clone()),
            Message::Ping => Outgoing::Ping(Bytes::from_static(b"conform")),
        };

        // The CONNECT that the relay accepts fixes the form of its answers for the rest of the connection.
        let connection = self.connection(who)?;
        if matches!(message, Message::Frame(frame) if frame.name == "CONNECT") && !connection.negotiated {
            connection.form = form;
        }
        match (message, outgoing) {
            // Relays hash only a few invite codes at once, and refuse further reservations with `retry/backpressure`.
            (Message::Frame(frame), Outgoing::Binary(bytes)) if frame.name == "JOIN_RESERVE" => {
                connection.send_with_retries(bytes).await?;
            }
            (_, outgoing) => connection.send(outgoing).await?,
        }

        if matches!(message, Message::Ping) {
            return match connection.next("the answer to a ping").await? {
                Next::Pong => Ok(()),
                _ => fail("something else than the answer to a ping"),
            };
        }
        Ok(())
    }

    async fn expect_frame(&mut self, who: &str, frame: &Frame) -> Result<(), Stop> {
        let form = self.connection(who)?.form;
        if !Schema::get().is_sent(&frame.name, form)? {
            return Ok(());
        }

        let item = self.connection(who)?.message(&frame.name).await?;
        if let Err(mismatch) =
            Schema::get().matches(&frame.name, &frame.fields, form, &item, &mut self.scope)?
        {
            let got = Schema::get().describe(form, &item, self.scope.run);
            let why = format!("{got} instead of {}: {mismatch}", frame.name);
            return Err(match Refusal::of(&item, form) {
                Some(Refusal { code, .. }) => Stop::Refused { code, why },
                None => Stop::Failed(why),
            });
        }

        let connection = self.connection(who)?;
        match frame.name.as_str() {
            "CONNECT_ACK" => connection.negotiated = true,
            "AUTH_ACK" => connection.ready = true,
            _ => {}
        }
        Ok(())
    }

    /// Expects each of `frames` once, in any order.
    async fn expect_all(&mut self, who: &str, frames: &[Frame]) -> Result<(), Stop> {
        let form = self.connection(who)?.form;
        let mut due: Vec<&Frame> = Vec::new();
        for frame in frames {
            if Schema::get().is_sent(&frame.name, form)? {
                due.push(frame);
            }
        }

        while !due.is_empty() {
            let item = self.connection(who)?.message("one of several messages").await?;
            let mut found = None;
            for (index, frame) in due.iter().enumerate() {
                // An invalid pattern ends the script, while a mismatch only rules out this frame. Values that the
                // pattern saved before the mismatch stay in the scope.
                let comparison =
                    Schema::get().matches(&frame.name, &frame.fields, form, &item, &mut self.scope)?;
                if comparison.is_ok() {
                    found = Some(index);
                    break;
                }
            }

            let Some(index) = found else {
                let got = Schema::get().describe(form, &item, self.scope.run);
                return fail(format!("{got} is none of the {} messages still due", due.len()));
            };
            due.remove(index);
        }
        Ok(())
    }

    /// Expects an ERROR with this code. `retry_after` is a pattern, and `detail` is a pattern or a value.
    async fn refused(
        &mut self,
        who: &str,
        code: &str,
        retry_after: &Json,
        detail: &Json,
    ) -> Result<(), Stop> {
        // `ScriptConnection::refusal` accepts any ERROR. It needs `code` and `run` only to word the failure if none
        // comes.
        let run = self.scope.run;
        let refusal = self.connection(who)?.refusal(code, run).await?;
        if refusal.code != code {
            return fail(format!("{refusal} instead of {code}"));
        }
        if let Err(mismatch) = self
            .scope
            .matches(retry_after, &Item::Uint(refusal.retry_after_s))?
        {
            return fail(format!("{refusal}: retry_after is {mismatch}"));
        }

        // If the script gives `detail` as a JSON object, it is a pattern. The map form omits every detail but a 32-byte
        // hash, so there the pattern is not checked against an empty detail.
        if let Json::Object(_) = detail {
            let lost = refusal.form == Form::Map && refusal.detail.is_empty();
            if !lost
                && let Err(mismatch) = self.scope.matches(detail, &Item::Bytes(refusal.detail.clone()))?
            {
                return fail(format!("{refusal}: detail is {mismatch}"));
            }
            return Ok(());
        }

        // Otherwise the script's value must be a byte string. It is expected exactly, unless the wire form omits it.
        let expected = match self.scope.item(detail)? {
            Item::Bytes(bytes) => detail_in(refusal.form, bytes),
            other => return Err(Bad(format!("no detail: {other}")).into()),
        };
        if refusal.detail != expected {
            return fail(format!("{refusal}: detail {} is due", Item::Bytes(expected)));
        }
        Ok(())
    }

    async fn expect_close(&mut self, who: &str, status: Option<u16>) -> Result<(), Stop> {
        let run = self.scope.run;
        let got = self.connection(who)?.end(run).await?;
        match status {
            Some(due) if got != Some(due) => fail(format!("closed with status {got:?}, not {due}")),
            _ => Ok(()),
        }
    }

    /// Sends a request that is always answered. Its answer must be the next message, which shows that nothing else was
    /// pending.
    async fn fence(&mut self, who: &str) -> Result<(), Stop> {
        // The state of the whole test run is needed only to describe an unexpected message.
        let run = self.scope.run;
        let connection = self.connection(who)?;
        let (ask, fields, answer) = if connection.ready {
            ("ACCESS_QUERY", Fields::new(), "ACCESS_STATE")
        } else {
            // JOIN_RECORD needs no authentication, and is answered even if no invite has the token.
            let fields = Fields::from([("token".into(), Item::Bytes(vec![0; 16]))]);
            ("JOIN_RECORD", fields, "JOIN_RECORD_ANSWER")
        };
        let form = connection.form;
        connection.send_frame(ask, &fields, form).await?;

        let what = format!("the answer to a fence ({answer})");
        let item = connection.message(&what).await?;
        let no_field_patterns = Map::new();
        if Schema::get()
            .matches(answer, &no_field_patterns, form, &item, &mut self.scope)?
            .is_ok()
        {
            return Ok(());
        }

        // The script may have used up the per-minute rate limit on the request above, whose refusal states a delay of
        // 60 s. That refusal serves as the answer, because it too comes after everything that was pending. It may have
        // either wire form, since the connection may not have negotiated one yet.
        match Form::ALL.into_iter().find_map(|form| Refusal::of(&item, form)) {
            Some(refusal) if refusal.code == "quota/rate_limited" && refusal.retry_after_s == 60 => Ok(()),
            _ => fail(format!(
                "{} instead of {what}",
                Schema::get().describe(form, &item, run)
            )),
        }
    }
}

fn frame(name: &str, fields: Json) -> Frame {
    Frame {
        name: name.to_owned(),
        fields: fields.as_object().cloned().unwrap_or_default(),
    }
}

fn verb(what: &What) -> String {
    match what {
        What::Opens { .. } => "opens".into(),
        What::Sends { message, .. } => match message {
            Message::Frame(frame) => format!("sends {}", frame.name),
            _ => "sends".into(),
        },
        What::Gets { frame } => format!("gets {}", frame.name),
        What::GetsAll { .. } => "gets in any order".into(),
        What::Refused { code, .. } => format!("refused {code}"),
        What::Closed { .. } => "closed".into(),
        What::Fences => "fences".into(),
        What::Closes => "closes".into(),
        What::Exhausts(_) => "exhausts".into(),
        What::Publishes { .. } => "publishes".into(),
        What::Lets { .. } => "lets".into(),
        What::Repeats { .. } => "repeats".into(),
        What::Waits { .. } => "waits".into(),
    }
}
