//! Saboteurs: deliberate faults at the engine's boundaries, which the simulator must detect. To add one, implement
//! `Saboteur` in a file of its own and list it in [`ALL`].

mod store;

mod dropped_media;
mod dropped_push;
mod dropped_wake;
mod hidden_close;
mod lingering_call;
mod list_with_a_hole;
mod logged_token;
mod lost_notice;
mod media_after_eviction;
mod media_in_durable_queue;
mod miscounted;
mod newest_first;
mod nothing_shed;
mod overtaking;
mod push_after_eviction;
mod renumbered_duplicate;
mod reused_key_package;
mod skipped_item;

use crate::harness::{Line, messages};
use crate::rng::Rng;
use crate::store::Image;
use crate::weald::{tag, tag_of};
use bytes::Bytes;
use drover_engine::core::outbox::{Outbound, cost};
use drover_engine::core::{Answer, CloseHow, Request};
use drover_engine::weald::wake::{Category, Wake};
use drover_wire::ws;

/// A deliberate fault that imitates a bug in the engine or the store. Each method intercepts one kind of input or
/// output, and by default changes nothing.
pub trait Saboteur {
    /// Intercepts a request on its way to the store. An answer returned here goes to the engine at once, in place of
    /// the store's.
    fn requests(&mut self, _request: &mut Request) -> Option<Answer> {
        None
    }

    /// Called each time the relay process starts. The saboteur may alter the stored data first.
    fn restarts(&mut self, _disk: &mut Image, _rng: &mut Rng) {}

    /// Observes a client's message just before the engine gets it.
    fn reads(&mut self, _line: Line, _message: &[u8]) {}

    /// Returns the message that the engine gets in place of this one.
    fn rewrites(&mut self, _line: Line, message: Bytes) -> Bytes {
        message
    }

    /// A connection has ended. Returns whether the engine is told.
    fn reports_end(&mut self, _line: Line) -> bool {
        true
    }

    /// Returns the messages to queue in place of `run`, each batch with its connection. The engine learns only whether
    /// those for `line` fit into that connection's outbox.
    fn sends(&mut self, line: Line, run: Outbound, _rng: &mut Rng) -> Vec<(Line, Outbound)> {
        vec![(line, run)]
    }

    /// Returns the connections and queues in which a MEDIA message for `line` is queued.
    fn routes_media(&mut self, line: Line, _message: &Bytes) -> Vec<(Line, MediaRoute)> {
        vec![(line, MediaRoute::MediaQueue)]
    }

    /// Returns the time that the media queue sees in place of `mono_ms`.
    fn queue_time(&mut self, mono_ms: u64) -> u64 {
        mono_ms
    }

    /// Returns the wakes that are sent in place of these.
    fn wakes(&mut self, wakes: Vec<Wake>) -> Vec<Wake> {
        wakes
    }

    /// The engine closes a connection. Returns whether that takes effect.
    fn closes(&mut self, _line: Line, _how: CloseHow) -> bool {
        true
    }
}

/// Where a MEDIA message is queued.
pub enum MediaRoute {
    /// In the media queue.
    MediaQueue,
    /// The MEDIA message is queued as this batch in the outbox's durable queue, behind the messages that wait there.
    Behind(Outbound),
}

/// Creates a saboteur.
pub type NewSaboteur = fn() -> Box<dyn Saboteur>;

/// Every saboteur, with its name on the command line.
pub const ALL: &[(&str, NewSaboteur)] = &[
    // A store that acknowledges appends before they are durable.
    ("early-append", || Box::<store::EarlyAppend>::default()),
    // A store that acknowledges control records before they are durable, so that a crash undoes a removal.
    ("early-commit", || Box::<store::EarlyCommit>::default()),
    // A store that lacks one record when it is opened again.
    ("forgotten-record", || Box::<store::Forgotten>::default()),
    // A store that keeps only the first half of each batch of appends.
    ("half-batch", || Box::<store::HalfBatch>::default()),
    // An engine that lets one PUSH overtake another.
    ("overtaking", || Box::<overtaking::Overtaking>::default()),
    // An engine that goes on delivering to a removed device.
    ("revoked-delivery", || {
        Box::<push_after_eviction::PushAfterEviction>::default()
    }),
    // An engine that answers a duplicate with another number.
    ("new-number", || {
        Box::<renumbered_duplicate::RenumberedDuplicate>::default()
    }),
    // An engine that drops a PUSH without telling the subscriber that it has missed an envelope.
    ("dropped-push", || Box::<dropped_push::DroppedPush>::default()),
    // An engine that drops the frame which tells a subscriber that it has missed envelopes.
    ("lost-notice", || Box::<lost_notice::LostNotice>::default()),
    // An engine that skips an item of a RECON answer.
    ("skipped-item", || Box::<skipped_item::SkippedItem>::default()),
    // An engine that leaves a range out of a RECON list.
    ("list-with-a-hole", || {
        Box::<list_with_a_hole::ListWithAHole>::default()
    }),
    // An engine that lets a removed device listen to its calls.
    ("revoked-ear", || {
        Box::<media_after_eviction::MediaAfterEviction>::default()
    }),
    // An engine that forwards no media to one participant.
    ("deaf-ear", || Box::<dropped_media::DroppedMedia>::default()),
    // An engine that keeps a call open after the only remaining participant has left it.
    ("lingering-call", || {
        Box::<lingering_call::LingeringCall>::default()
    }),
    // An engine that keeps closed connections in their calls.
    ("seat-kept", || Box::<hidden_close::HiddenClose>::default()),
    // An engine that queues audio behind the outbox's other messages, in the queue that never drops anything.
    ("audio-in-line", || {
        Box::<media_in_durable_queue::MediaInDurableQueue>::default()
    }),
    // An engine that never drops media for its age.
    ("nothing-shed", || Box::<nothing_shed::NothingShed>::default()),
    // An engine that hands key packages out twice.
    ("second-hand", || {
        Box::<reused_key_package::ReusedKeyPackage>::default()
    }),
    // An engine that hands out the newest key packages first.
    ("newest-first", || Box::<newest_first::NewestFirst>::default()),
    // An engine that counts one key package too few.
    ("miscounted", || Box::<miscounted::Miscounted>::default()),
    // An engine whose calls wake nobody.
    ("sound-sleep", || {
        Box::new(dropped_wake::DroppedWake(Category::Call))
    }),
    // An engine whose messages wake nobody.
    ("drowsy", || {
        Box::new(dropped_wake::DroppedWake(Category::Message))
    }),
    // An engine that logs an invite token.
    ("talkative", || Box::<logged_token::LoggedToken>::default()),
];

/// The names in [`ALL`].
pub(super) const NAMES: [&str; ALL.len()] = {
    let mut names = [""; ALL.len()];
    let mut at = 0;
    while at < ALL.len() {
        let (name, _) = ALL[at];
        names[at] = name;
        at += 1;
    }
    names
};

/// Frames these payloads as WebSocket messages.
fn run_of<'a>(payloads: impl Iterator<Item = &'a [u8]>) -> Outbound {
    let mut bytes = Vec::new();
    let mut count = 0;
    let mut total = 0;
    for payload in payloads {
        ws::binary_head(payload.len(), &mut bytes);
        bytes.extend_from_slice(payload);
        count += 1;
        total += cost(payload.len()) as u32;
    }
    Outbound {
        bytes: Bytes::from(bytes),
        messages: count,
        cost: total,
    }
}

/// The messages without the one at this index; `None` if it was the only one.
fn without(run: &Outbound, at: usize) -> Option<Outbound> {
    let kept = messages(&run.bytes).enumerate().filter(|(n, _)| *n != at);
    let rest = run_of(kept.map(|(_, message)| message));
    (rest.messages > 0).then_some(rest)
}

/// Whether every message in this batch of outgoing messages is a PUSH.
fn is_pushes(run: &Outbound) -> bool {
    messages(&run.bytes).all(|message| tag_of(message) == tag::PUSH)
}
