//! A load test in virtual time: 80 calls of five participants, who send normally, flood, read slowly, leave and rejoin,
//! driven by a seeded generator. It checks throughout that no sender exceeds its limits; that no frame reaches the wrong
//! call or arrives twice, late or out of order; that shed frames are counted; and that slow or flooding participants do
//! not affect the others.

#![expect(clippy::unwrap_used)]

use bytes::Bytes;
use drover_media::limits::{
    BYTES_PER_WINDOW, FRAMES_PER_STREAM, IDLE_MS, PARTICIPANTS_MAX, QUEUE_AGE_MS_MAX, QUEUE_FRAMES_MAX,
    STREAMS_MAX,
};
use drover_media::time::{MonoTime, WallTime};
use drover_media::{CallTable, Calls, MediaFrame, MediaQueue, Participant, Sender};
use drover_test_features::runs::usual_or_long;
use drover_wire::id::{CallId, GroupId};
use drover_wire::weald::frame::Frame;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

const CALLS: usize = 80;
const PEOPLE: usize = CALLS * PARTICIPANTS_MAX;
/// The offset of the wall clock from the monotonic clock.
const WALL_START: WallTime = WallTime::from_ms(1_700_000_000_000);

/// A small deterministic generator (splitmix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.next().is_multiple_of(n)
    }

    fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }
}

/// A participant's behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// 50 frames a second of 160 bytes, reads everything.
    Good,
    /// Reads nothing for seconds at a time.
    Slow,
    /// 600 frames a second on one stream.
    Loud,
    /// 100 frames a second of 1500 bytes, on two streams.
    Wide,
    /// Sends on more streams than the limit allows.
    Scattered,
}

/// What a recipient was sent.
#[derive(Clone, Copy, Debug)]
struct Heard {
    from: usize,
    stream: u8,
    seq: u64,
    sent_at: MonoTime,
}

#[derive(Default)]
struct Person {
    sender: Sender,
    queue: MediaQueue,
    /// The sequence number of each of its streams.
    seqs: HashMap<u8, u64>,
    /// The time, stream and size of its recently accepted frames.
    accepted: VecDeque<(MonoTime, u8, usize)>,
    accepted_total: u64,
    refused: u64,
    /// Frames sent while it was in no call. They still count against its limits.
    denied: u64,
    complaints: VecDeque<MonoTime>,
    /// Frames that were queued for it, sent to it, shed for it.
    queued: u64,
    heard: u64,
    shed: u64,
    /// The last frame of each stream it heard.
    last: HashMap<(usize, u8), u64>,
    asleep_until: MonoTime,
}

struct World {
    random: Random,
    kinds: Vec<Kind>,
    people: Vec<Person>,
    /// The test's own record of each call's participants.
    rooms: Vec<Vec<usize>>,
    calls: Calls<usize>,
    table: Arc<CallTable>,
    now: MonoTime,
}

fn call_id(room: usize) -> CallId {
    CallId([room as u8; 16])
}

fn group(room: usize) -> GroupId {
    GroupId([room as u8; 32])
}

/// A MEDIA frame whose payload records who sent it and when.
fn frame(room: usize, heard: Heard, ct_bytes: usize) -> Bytes {
    let mut ct = vec![0; ct_bytes.max(17)];
    ct[0] = heard.stream;
    ct[1..9].copy_from_slice(&(heard.from as u64).to_be_bytes());
    ct[9..17].copy_from_slice(&heard.sent_at.as_ms().to_be_bytes());
    let mut out = Vec::new();
    Frame::Media {
        call_id: call_id(room),
        stream: [0, 0, 0, heard.stream],
        seq: heard.seq,
        ct: &ct,
    }
    .encode(&mut out);
    out.into()
}

fn read(bytes: &[u8]) -> (CallId, Heard) {
    let Ok(Frame::Media { call_id, seq, ct, .. }) = Frame::decode(bytes) else {
        panic!("what is forwarded is a MEDIA frame")
    };
    let heard = Heard {
        from: u64::from_be_bytes(ct[1..9].try_into().unwrap()) as usize,
        stream: ct[0],
        seq,
        sent_at: MonoTime::from_ms(u64::from_be_bytes(ct[9..17].try_into().unwrap())),
    };
    (call_id, heard)
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let table = Arc::<CallTable>::default();
        // The first participant of each call is `Good`, as are all participants of the first forty calls.
        let kinds = (0..PEOPLE)
            .map(|n| match random.below(8) {
                _ if n % PARTICIPANTS_MAX == 0 || n < PEOPLE / 2 => Kind::Good,
                0 => Kind::Slow,
                1 => Kind::Loud,
                2 => Kind::Wide,
                3 => Kind::Scattered,
                _ => Kind::Good,
            })
            .collect();
        let mut world = Self {
            random,
            kinds,
            people: (0..PEOPLE).map(|_| Person::default()).collect(),
            rooms: vec![Vec::new(); CALLS],
            calls: Calls::new(table.clone()),
            table,
            now: MonoTime::from_ms(1_000),
        };
        for who in 0..PEOPLE {
            world.join(who);
        }
        assert_eq!(world.table.open(), CALLS);
        world
    }

    fn room_of(who: usize) -> usize {
        who / PARTICIPANTS_MAX
    }

    fn join(&mut self, who: usize) {
        let room = Self::room_of(who);
        let participant = Participant { id: who, hears: true };
        let joined = self
            .calls
            .join(self.now, call_id(room), group(room), participant, CALLS);
        joined.expect("there is a place");
        if !self.rooms[room].contains(&who) {
            self.rooms[room].push(who);
        }
    }

    fn leave(&mut self, who: usize) {
        let room = Self::room_of(who);
        if self.random.one_in(2) {
            self.calls.gone(who);
        } else {
            self.calls
                .leave(self.now, call_id(room), group(room), who)
                .expect("its own call");
        }
        self.rooms[room].retain(|other| *other != who);
    }

    /// Handles one frame from a participant, as a relay would.
    fn send(&mut self, who: usize, stream: u8, ct_bytes: usize) {
        let room = Self::room_of(who);
        let seq = {
            let seq = self.people[who].seqs.entry(stream).or_default();
            *seq += 1;
            *seq
        };
        let heard = Heard {
            from: who,
            stream,
            seq,
            sent_at: self.now,
        };
        let bytes = frame(room, heard, ct_bytes);
        let frame = MediaFrame::parse(&bytes).expect("the fixed layout");
        let wall = WALL_START + (self.now - MonoTime::ZERO);
        if self.people[who].sender.charge(wall, &frame).is_err() {
            self.people[who].refused += 1;
            self.complain(who);
            return;
        }
        assert!(self.people[who].sender.streams() <= STREAMS_MAX);
        let mut to = Vec::new();
        let count = self
            .calls
            .forward(self.now, call_id(room), who, |recipient| to.push(recipient));
        if !self.rooms[room].contains(&who) {
            assert_eq!(
                (count, to.len()),
                (None, 0),
                "media of a non-participant reaches nobody"
            );
            self.people[who].denied += 1;
            self.complain(who);
            return;
        }
        let others: Vec<usize> = self.rooms[room]
            .iter()
            .copied()
            .filter(|other| *other != who)
            .collect();
        assert_eq!(count, Some(to.len()));
        assert_eq!(to, others, "everybody else, once, in the order they joined");
        let (now, person) = (self.now, &mut self.people[who]);
        person.accepted.push_back((now, stream, frame.ct_bytes));
        person.accepted_total += 1;
        for recipient in to {
            let recipient = &mut self.people[recipient];
            recipient.shed += recipient.queue.push(now, bytes.clone()).total() as u64;
            recipient.queued += 1;
            assert!(recipient.queue.len() <= QUEUE_FRAMES_MAX);
        }
    }

    fn complain(&mut self, who: usize) {
        let now = self.now;
        let person = &mut self.people[who];
        if person.sender.may_complain(WALL_START + (now - MonoTime::ZERO)) {
            assert!(
                person.complaints.back().is_none_or(|at| now - *at >= 1_000),
                "one a second"
            );
            person.complaints.push_back(now);
        }
    }

    /// Checks the rate limits against the test's own count.
    fn check_budgets(&mut self, who: usize) {
        let now = self.now;
        let accepted = &mut self.people[who].accepted;
        while accepted.front().is_some_and(|(at, ..)| now - *at >= 60_000) {
            accepted.pop_front();
        }
        // Windows are fixed rather than sliding, so an interval of one window's length can overlap two.
        let bytes: usize = accepted.iter().map(|(_, _, bytes)| bytes).sum();
        assert!(bytes as u64 <= 2 * BYTES_PER_WINDOW, "{who}");
        let mut second: HashMap<u8, u32> = HashMap::new();
        for (_, stream, _) in accepted.iter().rev().take_while(|(at, ..)| now - *at < 1_000) {
            *second.entry(*stream).or_default() += 1;
        }
        assert!(second.len() <= 2 * STREAMS_MAX, "{who}");
        assert!(
            second.values().all(|count| *count <= 2 * FRAMES_PER_STREAM),
            "{who}"
        );
    }

    /// Writes the queued frames of every participant that is reading, some of them only in part.
    fn write(&mut self) {
        for who in 0..PEOPLE {
            let now = self.now;
            if now < self.people[who].asleep_until {
                continue;
            }
            let person = &mut self.people[who];
            person.shed += person.queue.expire(now).total() as u64;
            let begun = person.queue.is_begun();
            let whole: Vec<Vec<u8>> = person.queue.pieces().map(<[u8]>::to_vec).collect();
            let is_full = self.kinds[who] == Kind::Slow && !begun && self.random.one_in(3);
            for (at, bytes) in whole.iter().enumerate() {
                if at == 0 && begun {
                    person.heard += 1; // checked when its first half was written
                    continue;
                }
                let (call, heard) = read(bytes);
                assert_eq!(call, call_id(Self::room_of(who)), "its own call");
                assert_ne!(heard.from, who, "never an echo");
                assert!(now - heard.sent_at <= QUEUE_AGE_MS_MAX, "never late");
                let last = person.last.insert((heard.from, heard.stream), heard.seq);
                assert!(last.is_none_or(|last| last < heard.seq), "in order, once");
                if is_full {
                    // The socket takes the first half of the first frame.
                    person.queue.advance(bytes.len() / 2);
                    break;
                }
                person.heard += 1;
            }
            if !is_full {
                let all = whole.iter().map(Vec::len).sum();
                assert_eq!(person.queue.advance(all), 0);
            }
        }
    }

    /// Simulates one millisecond.
    fn step(&mut self) {
        let now = self.now;
        for who in 0..PEOPLE {
            let phase = (now.as_ms() + who as u64 * 7) % 1_000;
            match self.kinds[who] {
                Kind::Good | Kind::Slow if phase.is_multiple_of(20) => self.send(who, 1, 160),
                Kind::Loud => {
                    for _ in 0..usize::from(phase % 5 < 3) {
                        self.send(who, 1, 80);
                    }
                }
                Kind::Wide if phase.is_multiple_of(10) => self.send(who, (phase / 10 % 2) as u8, 1500),
                Kind::Scattered if phase.is_multiple_of(10) => self.send(who, (phase / 10) as u8, 40),
                _ => {}
            }
            if self.kinds[who] == Kind::Slow
                && self.people[who].asleep_until <= now
                && self.random.one_in(2_000)
            {
                self.people[who].asleep_until = now + 100 + self.random.next() % 3_000;
            }
        }
        self.write();
        self.now += 1;
    }
}

/// Runs the simulation. Also returns all its counters, for comparing two runs.
fn run(seed: u64, seconds: u64) -> (World, Vec<u64>) {
    let mut world = World::new(seed);
    for _ in 0..seconds {
        for _ in 0..1_000 {
            world.step();
        }
        for who in 0..PEOPLE {
            world.check_budgets(who);
        }
        // A participant in the last forty calls leaves, and rejoins a second later.
        for who in PEOPLE / 2..PEOPLE {
            if !world.rooms[World::room_of(who)].contains(&who) {
                world.join(who);
            } else if who % PARTICIPANTS_MAX != 0 && world.random.one_in(50) {
                world.leave(who);
            }
        }
    }
    let counts = world
        .people
        .iter()
        .flat_map(|p| {
            [
                p.accepted_total,
                p.refused,
                p.queued,
                p.heard,
                p.shed,
                p.queue.len() as u64,
            ]
        })
        .collect();
    (world, counts)
}

/// Checks rate limits, shedding and fairness together, for long enough that the widest senders use up their bytes.
#[test]
fn four_hundred_participants() {
    let seconds = usual_or_long(8, 20);
    let (world, _) = run(7, seconds);
    let kinds = &world.kinds;
    let of = |kind| (0..PEOPLE).filter(move |who| kinds[*who] == kind);
    for who in of(Kind::Good) {
        let person = &world.people[who];
        assert_eq!(person.refused, 0, "{who} keeps its budgets");
        assert_eq!(
            person.shed, 0,
            "{who} reads, so nothing is shed for it, whatever its neighbours do"
        );
        assert_eq!(person.heard, person.queued, "{who}");
        if who < PEOPLE / 2 {
            // Four others, 50 a second each, and not one frame lost.
            assert_eq!(person.accepted_total, 50 * seconds);
            assert_eq!(person.heard, 4 * 50 * seconds);
        }
    }
    for who in of(Kind::Loud) {
        let person = &world.people[who];
        let windows = seconds + 2; // one cut short when the clock was set back
        assert!(
            person.accepted_total <= u64::from(FRAMES_PER_STREAM) * windows,
            "{who}"
        );
        assert!(person.refused > 500 * (seconds - 2), "{who}");
        assert!(person.complaints.len() as u64 <= seconds, "{who}");
    }
    for who in of(Kind::Wide) {
        let person = &world.people[who];
        let bytes = (person.accepted_total + person.denied) * 1500;
        assert!(
            bytes <= BYTES_PER_WINDOW && bytes + 3000 > BYTES_PER_WINDOW,
            "{who}: {bytes}"
        );
    }
    for who in of(Kind::Scattered) {
        // Of the hundred streams that it tries, 32 per second are accepted.
        let person = &world.people[who];
        assert!(
            person.accepted_total + person.denied >= 32 * (seconds - 2),
            "{who}"
        );
        assert!(
            person.accepted_total <= (STREAMS_MAX as u64) * 2 * (seconds + 2),
            "{who}"
        );
    }
    let shed: u64 = of(Kind::Slow).map(|who| world.people[who].shed).sum();
    assert!(shed > 0, "somebody slept");
    for person in &world.people {
        let waiting = person.queue.len() as u64;
        assert_eq!(
            person.heard + person.shed + waiting,
            person.queued,
            "every frame is accounted for"
        );
    }
    assert!(
        world.people.iter().any(|p| p.denied > 0),
        "a participant sent media after leaving"
    );
}

/// The same seed gives the same run.
#[test]
fn a_run_repeats() {
    let [first, same, other] = [3, 3, 4].map(|seed| run(seed, usual_or_long(1, 4)).1);
    assert_eq!(first, same);
    assert_ne!(first, other);
}

/// When all calls are idle, the next join clears the table. When all participants leave, the table is empty.
#[test]
fn silence_and_departure_empty_the_table() {
    let (mut world, _) = run(11, 2);
    world.now += IDLE_MS;
    let stranger = Participant {
        id: PEOPLE,
        hears: true,
    };
    world
        .calls
        .join(world.now, CallId([200; 16]), group(200), stranger, CALLS)
        .expect("room for one");
    assert_eq!(world.table.open(), 1);
    world.calls.gone(PEOPLE);
    assert_eq!(world.table.open(), 0);
    let mut world = World::new(12);
    for who in 0..PEOPLE {
        world.leave(who);
    }
    assert_eq!(world.table.open(), 0);
}
