//! One direction of the link, without I/O or a clock. A packet meets loss, then the bottleneck's queue, then the delay.
//!
//! Each connection has its own random numbers and loss state, as clients on separate access networks do. With one state
//! for all, a burst would be spread over many connections, and each would see independent losses. The outages and
//! pauses are shared, and so is the bottleneck, unless a connection's [`Access`] says otherwise.

use super::bottleneck::{Bottleneck, DEAD_NS};
use super::conditions::{Conditions, Phase};
use super::packet::{Access, Counts, Packet, Passage};
use super::shape::Shape;
use fastrand::Rng;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

/// The model of one direction of the link.
pub(super) struct Model {
    pub(super) conditions: Conditions,
    /// Provides the seed of each connection's random numbers, in the order of the connections' first packets.
    seeds: Rng,
    flows: HashMap<u32, Flow>,
    /// When each connection's latest packet arrives.
    last_arrivals_ns: HashMap<u32, u64>,
    /// The bottlenecks by the connection that owns them. The shared one has no owner.
    bottlenecks: BTreeMap<Option<u32>, Bottleneck>,
    /// The counts since `counted_ns`.
    counts: Counts,
    counted_ns: u64,
}

/// The random numbers and the loss state of one connection.
struct Flow {
    rng: Rng,
    /// Whether the connection is in the bad state of the Gilbert-Elliott model.
    is_bad: bool,
}

impl Model {
    pub(super) fn new(shape: Shape, seeds: Rng) -> Self {
        let mut bottlenecks = BTreeMap::new();
        if !shape.is_per_client {
            bottlenecks.insert(None, Bottleneck::default());
        }
        Self {
            conditions: Conditions {
                shape,
                phase: Phase::Setup,
                origin_ns: 0,
                trace_moment_ms: 0,
            },
            seeds,
            flows: HashMap::new(),
            last_arrivals_ns: HashMap::new(),
            bottlenecks,
            counts: Counts::default(),
            counted_ns: 0,
        }
    }

    /// Begins the cycle of outages and the steps again, and moves the bandwidth trace to where it is after
    /// `moment_ms`. Queued packets keep their departure times, and the link counts as fully used until they have left.
    pub(super) fn restart(&mut self, now_ns: u64, moment_ms: u64) {
        self.conditions.origin_ns = now_ns;
        self.conditions.trace_moment_ms = moment_ms;

        // The bottlenecks of clients that have gone would count as capacity. The others return with their next packet.
        self.bottlenecks
            .retain(|owner, bottleneck| owner.is_none() || !bottleneck.is_idle(now_ns));
        self.bottlenecks.values_mut().for_each(Bottleneck::restart);
    }

    /// Becomes another path, whose queue is empty and whose trace and periods begin now.
    pub(super) fn change_path(&mut self, now_ns: u64, shape: Shape) {
        let phase = self.conditions.phase;
        *self = Self {
            counts: self.take_counts(now_ns),
            counted_ns: now_ns,
            ..Self::new(shape, self.seeds.fork())
        };
        self.conditions.phase = phase;
        self.conditions.origin_ns = now_ns;
    }

    /// Whether a packet that enters some bottleneck now has to wait for longer than the bench's shortest timeout.
    pub(super) fn is_clogged(&self, now_ns: u64) -> bool {
        self.bottlenecks
            .values()
            .any(|bottleneck| !bottleneck.is_idle(now_ns + DEAD_NS))
    }

    /// Forgets the packets that are under way, so that later ones do not wait for them.
    pub(super) fn discard_packets(&mut self) {
        self.bottlenecks
            .values_mut()
            .for_each(|bottleneck| *bottleneck = Bottleneck::default());
        self.last_arrivals_ns.clear();
    }

    /// Returns what this direction has carried, dropped and lost since the last call, and resets the counts.
    pub(super) fn take_counts(&mut self, now_ns: u64) -> Counts {
        let from_ns = std::mem::replace(&mut self.counted_ns, now_ns);
        for (owner, bottleneck) in &mut self.bottlenecks {
            bottleneck.release(&self.conditions, now_ns, &mut self.counts);
            let capacity_bytes = bottleneck.capacity_bytes(&self.conditions, from_ns..now_ns);
            self.counts.add_capacity(*owner, capacity_bytes);
        }
        std::mem::take(&mut self.counts)
    }

    /// The [dead stretch](Bottleneck::dead_stretch) of any bottleneck.
    pub(super) fn dead_stretch(&self, now_ns: u64) -> Option<Range<u64>> {
        let mut bottlenecks = self.bottlenecks.values();
        bottlenecks.find_map(|bottleneck| bottleneck.dead_stretch(now_ns))
    }

    /// Sends a packet into the link, and returns when it arrives; `None` if it is lost. `now_ns` must not decrease.
    pub(super) fn send(&mut self, now_ns: u64, packet: Packet) -> Option<Passage> {
        let is_spared = packet.access == Access::Clear;
        let mut variation_ms = 0.0;
        let mut passage = Passage {
            at_ns: now_ns,
            is_marked: false,
        };
        if !is_spared {
            variation_ms = self.draw_variation_ms(now_ns, packet)?;
            passage = self.pass(now_ns, packet)?;
        }

        let shape = &self.conditions.shape;
        let delay_ms = self.conditions.value(&shape.delay_ms, passage.at_ns) + variation_ms;
        passage.at_ns += (delay_ms.max(0.0) * 1e6).round() as u64;

        // Only `reorder` lets a packet overtake another of its connection. Jitter and a delay that falls do not.
        if is_spared || shape.reorder_ms == 0.0 {
            let last_arrival_ns = self.last_arrivals_ns.entry(packet.connection).or_default();
            passage.at_ns = passage.at_ns.max(*last_arrival_ns);
            *last_arrival_ns = passage.at_ns;
        }
        Some(passage)
    }

    /// Counts a packet, and chooses by how much its delay differs from the link's; `None` if random loss or an outage
    /// takes it.
    fn draw_variation_ms(&mut self, now_ns: u64, packet: Packet) -> Option<f64> {
        let is_counted = packet.competitor().is_none();
        if is_counted {
            self.counts.packets += 1;
        }

        let shape = &self.conditions.shape;
        let mut loss_percent = self.conditions.value(&shape.loss_percent, now_ns);
        let flow = self.flows.entry(packet.connection).or_insert_with(|| {
            let mut rng = self.seeds.fork();
            let is_bad = rng.f64() < shape.bad_share(loss_percent);
            Flow { rng, is_bad }
        });
        if self.conditions.phase == Phase::Setup {
            return Some(0.0);
        }

        // Every packet draws all three random numbers, even those that it does not need. So setting a parameter such as
        // `reorder` does not change which later packets are lost.
        let [transition, loss, variation] = [(); 3].map(|()| flow.rng.f64());
        if shape.burst_packets > 0.0 {
            let (enter, leave) = shape.transitions(loss_percent);
            let change_probability = if flow.is_bad { leave } else { enter };
            if transition < change_probability {
                flow.is_bad = !flow.is_bad;
            }
            loss_percent = if flow.is_bad {
                shape.bad_percent
            } else {
                shape.good_percent
            };
        }

        let is_in_outage = self.conditions.after_interruption(now_ns, shape.outage_ms) > now_ns;
        if loss * 100.0 < loss_percent || is_in_outage {
            if is_counted {
                self.counts.lost += 1;
            }
            return None;
        }

        Some((2.0 * variation - 1.0) * shape.reorder_ms.max(shape.jitter_ms))
    }

    /// Takes a packet through its bottleneck, and returns when it leaves that; `None` if the queue drops it.
    fn pass(&mut self, now_ns: u64, packet: Packet) -> Option<Passage> {
        let conditions = &self.conditions;
        if !conditions.shape.has_bottleneck() {
            // A packet that goes through a queue is counted when it leaves.
            self.counts.carry(packet);
            return Some(Passage {
                at_ns: conditions.after_interruption(now_ns, conditions.shape.pause_ms),
                is_marked: false,
            });
        }

        let bottleneck = self.bottlenecks.entry(packet.owner()).or_default();
        if let Access::Own { trace_shift_ms } = packet.access {
            bottleneck.shift_trace(trace_shift_ms);
        }
        bottleneck.pass(conditions, now_ns, packet, &mut self.counts)
    }
}

#[cfg(test)]
mod tests {
    use super::super::packet::{MS, competitor_port};
    use super::super::shape::tests::{parse, with_trace};
    use super::*;
    use drover_test_features::runs::usual_or_long;
    use std::assert_matches;

    impl Model {
        /// When a packet without ECN arrives.
        fn arrival(&mut self, now_ns: u64, connection: u32, bytes: u64) -> Option<u64> {
            self.arrival_by(Access::Shared, now_ns, connection, bytes)
        }

        fn arrival_by(&mut self, access: Access, now_ns: u64, connection: u32, bytes: u64) -> Option<u64> {
            let packet = Packet {
                connection,
                access,
                bytes,
                is_ecn_capable: false,
            };
            Some(self.send(now_ns, packet)?.at_ns)
        }
    }

    fn model(list: &str, seed: u64) -> Model {
        let mut model = Model::new(parse(list).expect(list).up, Rng::with_seed(seed));
        model.conditions.phase = Phase::Measurement;
        model
    }

    /// Which of a connection's packets are lost, at one per ms.
    fn losses(mut model: Model, packets: u64) -> Vec<bool> {
        (0..packets)
            .map(|at| model.arrival(at * MS, 0, 100).is_none())
            .collect()
    }

    /// The loss in per cent, and the mean length of a run of losses.
    fn statistics(lost: &[bool]) -> (f64, f64) {
        let count = lost.iter().filter(|lost| **lost).count() as f64;
        let bursts = lost.chunk_by(|a, b| a == b).filter(|run| run[0]).count() as f64;
        (100.0 * count / lost.len() as f64, count / bursts)
    }

    #[test]
    fn the_delay_is_exact_and_reordering_stays_within_its_bounds() {
        assert_eq!(model("delay=40.5", 1).arrival(7, 0, 1500), Some(40_500_007));
        let mut varied = model("delay=10,reorder=4", 1);
        let delays: Vec<u64> = (0..5000).filter_map(|_| varied.arrival(0, 0, 100)).collect();
        let tenths = |ns: Option<&u64>| ns.map(|ns| ns / (MS / 10));
        assert_eq!(
            (tenths(delays.iter().min()), tenths(delays.iter().max())),
            (Some(60), Some(139))
        );
    }

    #[test]
    fn jitter_varies_the_delay_and_keeps_the_order() {
        let mut model = model("delay=10,jitter=4", 1);
        let arrivals = Vec::from_iter((0..5000).filter_map(|at| model.arrival(at * 3 * MS, 0, 100)));
        assert!(arrivals.len() == 5000 && arrivals.is_sorted());

        let delays_ms = || (0..).zip(&arrivals).map(|(at, ns)| ns / MS - at * 3);
        assert_eq!((delays_ms().min(), delays_ms().max()), (Some(6), Some(13)));
    }

    #[test]
    fn a_pause_holds_packets_until_its_period_ends() {
        // At the bottleneck, a packet takes 1 ms.
        for (rate, expected_ms) in [(0, [74, 105, 105, 106, 205]), (8192, [75, 106, 107, 108, 206])] {
            let mut model = model(&format!("delay=5,pause=30,period=100,rate={rate}"), 1);
            let arrivals = [69, 70, 99, 101, 170].map(|ms| model.arrival(ms * MS, 0, 1024));
            assert_eq!(arrivals, expected_ms.map(|ms| Some(ms * MS)));
        }
    }

    #[test]
    fn loss_and_bursts_have_the_means_that_were_asked() {
        // The means of fewer packets scatter more.
        let (packets, tolerance): (u64, f64) = usual_or_long((100_000, 0.2), (400_000, 0.08));
        // In the last, a run goes on if the state stays bad and the packet is lost: 0.9 * 0.5.
        for (list, percent, burst) in [
            ("loss=2", 2.0, 1.0 / 0.98),
            ("loss=2,burst=4", 2.0, 4.0),
            ("loss=5,burst=10,bad-loss=50", 5.0, 1.0 / 0.55),
        ] {
            let (found_percent, found_burst) = statistics(&losses(model(list, 1), packets));
            assert!(
                (found_percent / percent - 1.0).abs() < tolerance,
                "{list}: {found_percent}"
            );
            assert!(
                (found_burst / burst - 1.0).abs() < tolerance,
                "{list}: {found_burst}"
            );
        }
        let (percent, _) = statistics(&losses(model("loss=3,burst=5,good-loss=1", 1), packets));
        assert!((percent - 3.0).abs() < 2.5 * tolerance, "{percent}");
        assert!(!losses(model("loss=0,burst=4", 1), 10_000).contains(&true));
        assert!(!losses(model("loss=100", 1), 10_000).contains(&false));
    }

    #[test]
    fn a_seed_drops_the_same_packets_whatever_the_timing_ports_and_other_connections() {
        const LINK: &str = "loss=10,burst=3";
        let alone = losses(model(LINK, 7), 2000);
        let mut shared = model(&format!("{LINK},delay=9,reorder=3"), 7);
        let beside = (0..2000).map(|at| {
            let is_lost = shared.arrival(at * 17, 4711, 900).is_none();
            shared.arrival(at * 17, at as u32 % 3, 100);
            is_lost
        });
        assert_eq!(beside.collect::<Vec<_>>(), alone);
        assert_ne!(losses(model(LINK, 8), 2000), alone);
    }

    #[test]
    fn an_outage_ends_each_period_counted_from_the_restart() {
        let lost = losses(model("outage=30,period=100", 1), 300);
        assert!((0..300).all(|at| lost[at] == (at % 100 >= 70)));
        let mut restarted = model("outage=30,period=100", 1);
        restarted.restart(80 * MS, 0);
        assert!(restarted.arrival(149 * MS, 0, 1).is_some() && restarted.arrival(150 * MS, 0, 1).is_none());
    }

    #[test]
    fn an_overloaded_bottleneck_delivers_its_rate_and_delays_by_its_queue() {
        // Twice the rate is offered. A packet takes 1 ms, and ten fit the queue.
        let mut model = model("rate=8192,queue=10,delay=5", 1);
        let sent = (0..2000).map(|at| at * MS / 2);
        let passed: Vec<(u64, u64)> = sent
            .filter_map(|at| Some((at, model.arrival(at, 0, 1024)?)))
            .collect();
        assert!((6..).zip(&passed).all(|(ms, (_, arrived))| *arrived == ms * MS));
        assert_eq!(passed.len(), 1009);
        assert_eq!(
            passed.iter().map(|(sent, arrived)| arrived - sent).max(),
            Some(15 * MS)
        );
    }

    #[test]
    fn a_policer_passes_its_bucket_and_then_its_rate_without_any_wait() {
        // The bucket holds ten packets, and gains one each ms. Twice the rate is offered, and then a burst after a rest.
        let mut model = model("rate=8192,policer=10,delay=5", 1);
        let mut passed = |times_ns: Vec<u64>| {
            let delays = times_ns
                .iter()
                .filter_map(|at| Some(model.arrival(*at, 0, 1024)? - at));
            delays.inspect(|delay_ns| assert_eq!(*delay_ns, 5 * MS)).count()
        };
        assert_eq!(passed((0..2000).map(|at| at * MS / 2).collect()), 1009);
        assert_eq!(passed(vec![9000 * MS; 50]), 10);

        let counts = model.take_counts(9000 * MS);
        assert_eq!((counts.carried_bytes, counts.dropped), (1019 * 1024, 1031));
    }

    #[test]
    fn the_steps_of_a_rate_count_from_each_measurement() {
        // A packet takes 1 ms at first, and 4 ms after a second.
        let mut model = model("rate=8192+2048@1", 1);
        let taken_ms = |model: &mut Model, ms| model.arrival(ms * MS, 0, 1024).map(|ns| ns / MS - ms);
        assert_eq!([990, 1000].map(|ms| taken_ms(&mut model, ms)), [Some(1), Some(4)]);
        assert_eq!(model.take_counts(2000 * MS).capacity_bytes(), 1_280_000.0);

        model.conditions.phase = Phase::Ramp;
        assert_eq!(taken_ms(&mut model, 3000), Some(1));
        model.restart(5000 * MS, 0);
        model.conditions.phase = Phase::Measurement;
        assert_eq!(
            [5990, 6000].map(|ms| taken_ms(&mut model, ms)),
            [Some(1), Some(4)]
        );
    }

    #[test]
    fn the_delay_follows_its_steps_and_no_packet_overtakes_when_it_falls() {
        for access in [Access::Shared, Access::Clear] {
            let mut model = model("delay=10+50@1+5@2", 1);
            let arrivals = [999, 1000, 1999, 2000, 2100].map(|ms| model.arrival_by(access, ms * MS, 0, 100));
            assert_eq!(arrivals, [1009, 1050, 2049, 2049, 2105].map(|ms| Some(ms * MS)));
        }

        // The packet leaves the bottleneck after the step.
        let mut queued = model("rate=8192,delay=10+50@1", 1);
        assert_eq!(queued.arrival(999 * MS, 0, 2048), Some(1051 * MS));
    }

    #[test]
    fn the_loss_follows_its_steps_with_and_without_bursts() {
        for (list, burst) in [("loss=0+20@10+0@40", 1.25), ("loss=0+20@10+0@40,burst=4", 4.0)] {
            let lost = losses(model(list, 1), 50_000);
            // A burst that is under way runs its course.
            assert!(!lost[..10_000].contains(&true) && !lost[40_100..].contains(&true));

            let (found_percent, found_burst) = statistics(&lost[10_000..40_000]);
            assert!((found_percent - 20.0).abs() < 2.0, "{list}: {found_percent}");
            assert!((found_burst / burst - 1.0).abs() < 0.1, "{list}: {found_burst}");
        }
    }

    #[test]
    fn clients_with_bottlenecks_of_their_own_do_not_wait_for_each_other() {
        let shape = with_trace("10\n20\n100\n", "each=on").expect("a trace").up;
        let mut model = Model::new(shape, Rng::with_seed(1));
        let mut arrivals_ms = |connection, trace_shift_ms| {
            [(); 2].map(|()| {
                model
                    .arrival_by(Access::Own { trace_shift_ms }, 0, connection, 1500)
                    .map(|ns| ns / MS)
            })
        };
        assert_eq!(arrivals_ms(1, 0), [Some(10), Some(20)]);
        assert_eq!(arrivals_ms(2, 15), [Some(5), Some(85)]);
        assert_eq!(model.take_counts(100 * MS).capacity_bytes(), 2.0 * 4500.0);

        // A client that sends nothing in the next run has no part in its capacity.
        model.restart(100 * MS, 0);
        model.arrival_by(Access::Own { trace_shift_ms: 0 }, 100 * MS, 1, 1500);
        assert_eq!(model.take_counts(200 * MS).capacity_bytes(), 4500.0);
    }

    #[test]
    fn the_use_of_the_links_leaves_out_those_that_carry_only_acknowledgements() {
        // Each link can carry 1024 bytes in a ms.
        let used_percent = |sizes: &[u64]| {
            let mut model = model("rate=8192,each=on", 1);
            let mut counts = Counts::default();
            for ms in 0..10 {
                for (connection, bytes) in (1..).zip(sizes) {
                    model.arrival_by(Access::Own { trace_shift_ms: 0 }, ms * MS, connection, *bytes);
                }
                counts.add(&model.take_counts((ms + 1) * MS));
            }
            counts.used_percent()
        };
        assert_eq!(used_percent(&[1024, 52, 52, 52]), 100.0);
        assert_eq!(used_percent(&[1024, 512, 52]), 75.0);
        assert_eq!(used_percent(&[64, 64]), 6.25);
    }

    #[test]
    fn no_packet_waits_for_those_that_were_discarded() {
        let mut model = model("rate=1", 1);
        assert_eq!(model.arrival(0, 0, 1500), Some(12_000 * MS));
        assert!(model.is_clogged(6000 * MS) && !model.is_clogged(8000 * MS));
        model.discard_packets();
        assert_eq!(model.arrival(0, 0, 125), Some(1000 * MS));
    }

    #[test]
    fn a_spared_client_meets_only_the_delay_and_is_not_counted() {
        let mut model = model("delay=5,loss=100,rate=8", 1);
        assert_eq!(model.arrival_by(Access::Clear, 0, 1, 1500), Some(5 * MS));
        assert_eq!(model.take_counts(10 * MS).packets, 0);
    }

    #[test]
    fn a_gap_of_a_trace_explains_failures_only_after_a_long_wait_and_until_senders_recover() {
        let shape = with_trace("1\n4000\n60000\n", "queue=64").expect("a trace").up;
        let mut model = Model::new(shape, Rng::with_seed(1));
        model.arrival(2 * MS, 0, 100);
        assert_eq!(model.dead_stretch(9_000 * MS), None);

        model.arrival(10_000 * MS, 0, 100);
        assert_eq!(model.dead_stretch(11_000 * MS), None);
        assert_eq!(model.dead_stretch(20_000 * MS), Some(4000..60_000));
        assert_eq!(model.dead_stretch(70_000 * MS), Some(4000..60_000));
        assert_eq!(model.dead_stretch(110_000 * MS), None);
    }

    #[test]
    fn a_trace_repeats_shares_an_opportunity_by_bytes_and_saves_none_up() {
        let shape = with_trace("2\n2\n5\n10\n", "queue=64").expect("a trace").up;
        let mut model = Model::new(shape, Rng::with_seed(1));
        let send = |model: &mut Model, ms: u64, sizes: &[u64]| -> Vec<u64> {
            let arrivals = sizes.iter().filter_map(|bytes| model.arrival(ms * MS, 0, *bytes));
            arrivals.map(|ns| ns / MS).collect()
        };
        assert_eq!(send(&mut model, 0, &[1500; 6]), [2, 2, 5, 10, 12, 12]);
        assert_eq!(
            send(&mut model, 103, &[700, 700, 700, 900, 1]),
            [105, 105, 110, 110, 112]
        );
        assert_eq!(send(&mut model, 200, &[1500, 1500]), [200, 202]);
        model.restart(1003 * MS, 0);
        assert_eq!(send(&mut model, 1003, &[1500; 3]), [1005, 1005, 1008]);
        model.restart(2000 * MS, 14);
        model.take_counts(2000 * MS);
        assert_eq!(send(&mut model, 2000, &[1500; 3]), [2001, 2006, 2008]);
        let counts = model.take_counts(2008 * MS);
        assert_eq!((counts.carried_bytes, counts.capacity_bytes()), (4500, 6000.0));
    }

    #[test]
    fn codel_marks_the_packets_that_allow_it_and_drops_the_others() {
        // A packet takes 1 ms. After a first burst, packets come at that rate, so 19 stay in the queue.
        let run = |list: &str, is_ecn_capable| {
            let mut model = model(&format!("rate=8192,{list}"), 1);
            let packet = Packet {
                connection: 7,
                access: Access::Shared,
                bytes: 1024,
                is_ecn_capable,
            };
            let times_ms = [0; 19].into_iter().chain(0..2000);
            let passages = Vec::from_iter(times_ms.filter_map(|ms| model.send(ms * MS, packet)));
            // A dropped packet takes none of the link's time.
            assert!((1..).zip(&passages).all(|(ms, passage)| passage.at_ns == ms * MS));

            let counts = model.take_counts(3000 * MS);
            assert_eq!(counts.carried_bytes, 1024 * passages.len() as u64);
            assert_eq!(
                counts.marked,
                passages.iter().filter(|passage| passage.is_marked).count() as u64
            );
            (counts.dropped, counts.marked)
        };

        assert_eq!(run("aqm=none", true), (0, 0));
        // Fifteen drops bring the wait down to 4 ms. Marks shorten no queue unless the sender reacts.
        assert_eq!(run("aqm=codel", false), (15, 0));
        assert_eq!(run("aqm=codel,ecn=off", true), (15, 0));
        assert_matches!(run("aqm=codel", true), (0, 100..=110));
    }

    #[test]
    fn counts_show_the_queue_and_keep_a_competing_flow_apart() {
        // A packet takes 1 ms, and ten fit the queue.
        let mut model = model("rate=8192,queue=10", 1);
        let competitors = [0, 1].map(|index| u32::from(competitor_port(0, index)));
        for connection in competitors.into_iter().chain([7; 12]) {
            model.arrival(0, connection, 1024);
        }
        let counts = model.take_counts(5 * MS);
        assert_eq!(counts.competing_bytes[..3], [1024, 1024, 0]);
        assert_eq!(counts.carried_bytes, 3072);
        assert_eq!(
            (counts.capacity_bytes(), counts.packets, counts.dropped),
            (5120.0, 12, 4)
        );
        assert_eq!((counts.waits_ns.len(), counts.waits_ns.max() / MS), (8, 9));
    }
}
