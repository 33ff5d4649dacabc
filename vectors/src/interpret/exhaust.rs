//! The `exhausts` step, which tests a rate limit by repeating one frame, in batches, until the relay refuses it. It fails
//! if the relay accepts more than 20 times the specified limit without a refusal, unless the step has a bound of its own.

use super::Interpreter;
use crate::cbor::Item;
use crate::connection::{Stop, fail};
use crate::frames::{Fields, Form, Refusal, Schema};
use crate::script::Exhausts;
use serde_json::Map;
use std::time::{Duration, Instant};

/// The most frames sent before their answers are read, if they have answers. It is less than a relay's queue holds.
const PIPELINED: u64 = 100;

impl Interpreter<'_> {
    /// Sends a frame repeatedly until the relay refuses it. The relay's limit may differ from the specification's, but
    /// it must accept exactly as many frames as its own limit, or that many in each minute of the clock if the limit
    /// resets at those (`aligned`). A refusal that is encoded as a CBOR array must state the limit; one encoded as a
    /// map cannot.
    pub(super) async fn exhaust(&mut self, who: &str, exhausts: &Exhausts) -> Result<(), Stop> {
        let mut sent = 0;
        let mut refused = 0;
        let mut limit = None;
        // The relay answers in the connection's wire form (arrays or maps), which its CONNECT chose and which may
        // differ from the script's. Some answers, such as SUB_ACK, exist in one form only.
        let form = self.connection(who)?.form;
        let answered = match &exhausts.answer {
            Some(frame) => Schema::get().is_sent(&frame.name, form)?,
            None => false,
        };

        let started = Instant::now();
        let specified_limit = exhausts.figure;
        let most = 20 * specified_limit;
        while refused == 0 {
            if exhausts.most == Some(sent) {
                self.skipped = Some(format!("the relay's limit is not reached with {sent} frames"));
                return Ok(());
            }
            if exhausts.most.is_none() && sent > most {
                return fail(format!("{sent} were accepted and none refused"));
            }
            // Frames without answers fill no queue at the relay, so large batches are safe. Each such batch ends with
            // an ACCESS_QUERY, so doubling the total with each batch keeps those queries few.
            let batch = if answered {
                PIPELINED.min(specified_limit + 1)
            } else {
                (specified_limit + 1).max(sent)
            };
            let batch = exhausts.most.map_or(batch, |most| batch.min(most - sent));
            for n in sent..sent + batch {
                // The script refers to the frame's number as `$n`.
                self.scope.saved.insert("n".into(), Item::Uint(n));
                self.send(who, &exhausts.message, self.form).await?;
            }

            if !answered {
                // Accepted frames get no answer, so end the batch with a request that is always answered. Every message
                // before its answer must be a refusal.
                self.connection(who)?
                    .send_frame("ACCESS_QUERY", &Fields::new(), form)
                    .await?;
                let answer = "ACCESS_STATE";
                loop {
                    let item = self.connection(who)?.message(answer).await?;
                    if Schema::get()
                        .matches(answer, &Map::new(), form, &item, &mut self.scope)?
                        .is_ok()
                    {
                        break;
                    }
                    self.over_budget(form, &item, exhausts, &mut limit)?;
                    refused += 1;
                }
            } else {
                for n in sent..sent + batch {
                    let item = self.connection(who)?.message("an answer").await?;
                    self.scope.saved.insert("n".into(), Item::Uint(n));
                    let frame = exhausts.answer.as_ref().expect("it is answered");
                    match Schema::get().matches(&frame.name, &frame.fields, form, &item, &mut self.scope)? {
                        Ok(()) if refused > 0 && !exhausts.aligned => {
                            return fail("accepted again after a refusal");
                        }
                        Ok(()) => {}
                        Err(_) => {
                            self.over_budget(form, &item, exhausts, &mut limit)?;
                            refused += 1;
                        }
                    }
                }
            }
            sent += batch;
        }

        let accepted = sent - refused;
        if let Some(limit) = limit {
            self.scope.run.learn_limit(self.rule, limit);
        }
        // An ERROR in the map form states no limit. Use the limit that the array form reported, or else the
        // specification's.
        let limit = limit.or_else(|| self.scope.run.known_limit(self.rule));
        let limit = match (limit, exhausts.share) {
            (Some(whole), Some(share)) => (whole / share).max(1),
            (Some(limit), None) => limit,
            // The operator chooses the whole, so any share may be right if the relay has not stated it.
            (None, Some(_)) => accepted.max(1),
            (None, None) => specified_limit,
        };

        let fits = if exhausts.aligned {
            (limit..=minutes_touched(started.elapsed()) * limit).contains(&accepted)
        } else {
            accepted == limit
        };
        if !fits {
            return fail(format!("{accepted} were accepted, the limit is {limit}"));
        }
        Ok(())
    }

    /// Checks that `item` is the expected refusal, and puts the limit that it states into `limit`.
    fn over_budget(
        &self,
        form: Form,
        item: &Item,
        exhausts: &Exhausts,
        limit: &mut Option<u64>,
    ) -> Result<(), Stop> {
        let due = &exhausts.code;
        let Some(refusal) = Refusal::of(item, form) else {
            let got = Schema::get().describe(form, item, self.scope.run);
            return fail(format!("{got} instead of an answer or {due}"));
        };
        if refusal.code != *due || refusal.retry_after_s != exhausts.retry_after {
            return fail(format!(
                "{refusal} instead of {due}, retry after {} s",
                exhausts.retry_after
            ));
        }

        match (refusal.limit(), form) {
            (Some(named), _) if limit.is_none_or(|limit| limit == named) => {
                *limit = Some(named);
                Ok(())
            }
            // An ERROR in the map form has no field for a limit.
            (None, Form::Map) => Ok(()),
            // The limit is missing, or differs from the one that an earlier refusal stated.
            _ => fail(format!("{refusal}: the limit is not named")),
        }
    }
}

/// The most minutes of the clock that a span of this length can lie in. A slow relay or path needs more than two.
fn minutes_touched(span: Duration) -> u64 {
    span.as_secs() / 60 + 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_touches_a_third_minute_only_if_it_lasts_a_whole_one() {
        let touched = [0, 59, 60, 119, 120].map(|seconds| minutes_touched(Duration::from_secs(seconds)));
        assert_eq!(touched, [2, 2, 3, 3, 4]);
    }
}
