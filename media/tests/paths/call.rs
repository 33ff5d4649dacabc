//! A call in virtual time, whose sender follows [`Unconfirmed`] as the relay or a client library does.

use crate::way::{HEADER_BYTES, Shape, Way};
use drover_media::Unconfirmed;
use drover_media::limits::QUEUE_AGE_MS_MAX;
use drover_media::time::MonoTime;
use std::collections::VecDeque;
use std::ops::Range;

pub(crate) const FRAME_BYTES: u64 = 191;
const PING_BYTES: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Sender {
    /// The relay, which keeps a frame for up to [`QUEUE_AGE_MS_MAX`] and acts whenever it can.
    Relay { speakers: u64 },
    /// A client library, which keeps frames only during a pause and acts when it is given a frame.
    Client,
}

impl Sender {
    pub(crate) fn frame_gap_ms(self) -> u64 {
        match self {
            Self::Relay { speakers } => 20 / speakers,
            Self::Client => 20,
        }
    }

    /// The call's rate if each frame has a packet of its own.
    pub(crate) fn kbit_per_s(self) -> u64 {
        (FRAME_BYTES + HEADER_BYTES) * 8 / self.frame_gap_ms()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) sender: Sender,
    /// The way of the frames.
    pub(crate) there: Shape,
    /// The way of the answers.
    pub(crate) back: Shape,
    pub(crate) length_ms: u64,
    pub(crate) seed: u64,
}

#[derive(Default)]
pub(crate) struct Outcome {
    frame_gap_ms: u64,
    /// When each frame that arrived was spoken, and its age.
    frames_ms: Vec<(u64, u64)>,
    /// When each ping's answer arrives.
    pub(crate) answers_ms: Vec<u64>,
    /// How long the sender has paused for checks.
    pub(crate) paused_ms: u64,
    /// A letter for what happened to each frame when it was spoken, as `uplink-cases.txt` explains.
    pub(crate) decisions: String,
}

impl Outcome {
    fn ages_ms(&self, spoken_ms: &Range<u64>) -> Vec<u64> {
        let frames = self
            .frames_ms
            .iter()
            .filter(|(at_ms, _)| spoken_ms.contains(at_ms));
        frames.map(|(_, age_ms)| *age_ms).collect()
    }

    pub(crate) fn heard_percent(&self, spoken_ms: Range<u64>) -> f64 {
        let spoken = (spoken_ms.end - spoken_ms.start) / self.frame_gap_ms;
        100.0 * self.ages_ms(&spoken_ms).len() as f64 / spoken as f64
    }

    pub(crate) fn median_age_ms(&self, spoken_ms: Range<u64>) -> u64 {
        let mut ages_ms = self.ages_ms(&spoken_ms);
        ages_ms.sort_unstable();
        ages_ms.get(ages_ms.len() / 2).copied().unwrap_or(u64::MAX)
    }
}

fn letter(unconfirmed: &Unconfirmed, has_ping: bool) -> char {
    let letter = match unconfirmed.budget() {
        0 if unconfirmed.is_pausing() => 'h',
        0 => 'x',
        _ => 's',
    };
    if has_ping {
        letter.to_ascii_uppercase()
    } else {
        letter
    }
}

impl Call {
    pub(crate) fn run(&self) -> Outcome {
        let is_client = self.sender == Sender::Client;
        let mut unconfirmed = if is_client {
            Unconfirmed::for_uplink()
        } else {
            Unconfirmed::default()
        };
        let mut there = Way::new(&self.there, self.seed);
        let mut back = Way::new(&self.back, !self.seed);
        let mut outcome = Outcome {
            frame_gap_ms: self.sender.frame_gap_ms(),
            ..Outcome::default()
        };
        let mut waiting_ms = VecDeque::new();
        let mut ping_arrivals_ms = VecDeque::new();
        let mut answered = 0;

        // The call goes on for a second, so that no frame that counts is still waiting at the end.
        for now_ms in 0..self.length_ms + 1000 {
            let now = MonoTime::from_ms(now_ms);
            there.carry_file(now_ms);
            back.carry_file(now_ms);
            while ping_arrivals_ms.pop_front_if(|at_ms| *at_ms <= now_ms).is_some() {
                outcome.answers_ms.push(back.write(PING_BYTES, now_ms));
            }
            while outcome
                .answers_ms
                .get(answered)
                .is_some_and(|at_ms| *at_ms <= now_ms)
            {
                unconfirmed.answer_oldest(now);
                answered += 1;
            }
            outcome.paused_ms += u64::from(unconfirmed.is_pausing());

            let has_new_frame = now_ms.is_multiple_of(outcome.frame_gap_ms);
            if has_new_frame {
                waiting_ms.push_back(now_ms);
                unconfirmed.note_media(now);
            } else if is_client || waiting_ms.is_empty() {
                continue;
            }
            waiting_ms.retain(|at_ms| now_ms <= at_ms + QUEUE_AGE_MS_MAX);
            unconfirmed.advance(now);

            let has_ping = unconfirmed.wants_ping(now);
            if has_ping {
                unconfirmed.pinged(0, now);
            }
            if has_new_frame {
                outcome.decisions.push(letter(&unconfirmed, has_ping));
            }

            // A client sends the frames that it has kept even if the limit has begun meanwhile.
            let frames = if is_client && !unconfirmed.is_pausing() {
                waiting_ms.len() - usize::from(unconfirmed.is_holding())
            } else {
                unconfirmed
                    .budget()
                    .div_ceil(FRAME_BYTES as usize)
                    .min(waiting_ms.len())
            };
            let frame_bytes = frames as u64 * FRAME_BYTES;
            unconfirmed.sent(frame_bytes as usize);

            let arrival_ms = there.write(frame_bytes + u64::from(has_ping) * PING_BYTES, now_ms);
            if has_ping {
                ping_arrivals_ms.push_back(arrival_ms);
            }
            let sent = waiting_ms.drain(..frames);
            outcome
                .frames_ms
                .extend(sent.map(|at_ms| (at_ms, arrival_ms - at_ms)));
            if is_client && !unconfirmed.is_pausing() {
                waiting_ms.clear();
            }
        }
        outcome
    }
}
