//! Tries every short sequence of starts, stops, moves, snapshots and deletions on one data folder, and checks after each
//! which store the commands take, and which starts are refused.
//!
//! The choice looks only at a store's `FORMAT` and its lock, so the folders here have nothing else. `tests/import/moves.rs`
//! runs each command on whole stores.

use super::*;
use std::assert_matches;
use std::collections::{BTreeSet, HashSet};
use std::fs::File;

const STEPS_MAX: usize = 7;
const DEFAULT: &str = "store";
const PLACES: [&str; 3] = [DEFAULT, "one", "two"];

type Place = &'static str;

#[derive(Clone, Copy, Debug)]
enum Step {
    Start(Place),
    Stop(Place),
    Snapshot(Place),
    Delete(Place),
    Move(Place, Place),
}

/// What has happened to a store.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Store {
    is_held: bool,
    /// Whether it has been served since a relay last started alone, by that relay or beside it.
    is_current: bool,
    /// Whether it lay in the default place when a relay last started alone elsewhere, and has not been served since.
    is_abandoned: bool,
    files: BTreeSet<PathBuf>,
}

/// Everything that a sequence of steps has left. Sequences that leave the same are continued only once.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct World {
    stores: BTreeMap<Place, Store>,
    record: Vec<u8>,
    /// The place of the last start.
    last_started: Option<Place>,
    /// Whether the last start was beside another relay.
    is_shared: bool,
    /// Whether the operator has made or moved a store since a relay last started alone.
    has_rearranged: bool,
}

impl World {
    fn relays(&self) -> usize {
        self.stores.values().filter(|store| store.is_held).count()
    }

    fn steps(&self) -> Vec<Step> {
        let free = || {
            PLACES
                .into_iter()
                .filter(|place| !self.stores.contains_key(place))
        };
        let mut steps = Vec::from_iter(free().map(Step::Snapshot));
        for (&place, store) in &self.stores {
            if store.is_held {
                steps.push(Step::Stop(place));
            } else {
                steps.extend([Step::Start(place), Step::Delete(place)]);
                steps.extend(free().map(|to| Step::Move(place, to)));
            }
        }
        steps
    }
}

struct Machine {
    data: tempfile::TempDir,
    /// The settings for each place. Those for the default one name no store.
    configs: BTreeMap<Place, Config>,
}

impl Machine {
    fn new() -> Self {
        // Each start syncs its record, which is slow on a disk.
        let data = tempfile::tempdir_in(drover_test_support::folders::quickest()).unwrap();
        let config = |place: Place| {
            let mut variables: Environment = vec![(Key::DataDir.name.into(), data.path().into())];
            if place != DEFAULT {
                let url = format!("file://{}", data.path().join(place).display());
                variables.push((Key::DatabaseUrl.name.into(), url.into()));
            }
            (
                place,
                Config::parse(&variables, FileSettings::default(), SecretFiles::Skip).unwrap(),
            )
        };
        let configs = PLACES.map(config).into();
        Self { data, configs }
    }

    /// Makes the data folder look like `world`. Returns the locks of its relays.
    fn arrange(&self, world: &World) -> Vec<File> {
        fs::write(self.data.path().join(FILE), &world.record).unwrap();
        let mut locks = Vec::new();
        for place in PLACES {
            let folder = self.data.path().join(place);
            let _ = fs::remove_dir_all(&folder);
            let Some(store) = world.stores.get(place) else {
                continue;
            };

            fs::create_dir(&folder).unwrap();
            for name in &store.files {
                File::create(folder.join(name)).unwrap();
            }
            if store.is_held {
                let lock = File::open(folder.join("LOCK")).unwrap();
                lock.lock().unwrap();
                locks.push(lock);
            }
        }
        locks
    }

    fn apply(&self, mut world: World, step: Step) -> World {
        world.has_rearranged |= matches!(step, Step::Snapshot(_) | Step::Move(..));
        match step {
            Step::Start(place) => self.start(&mut world, place),
            Step::Stop(place) => world.stores.get_mut(place).unwrap().is_held = false,
            Step::Snapshot(to) => {
                world.stores.entry(to).or_default().files = ["FORMAT", "LOCK"].map(PathBuf::from).into()
            }
            Step::Delete(place) => _ = world.stores.remove(place),
            Step::Move(from, to) => {
                let store = world.stores.remove(from).unwrap();
                world.stores.insert(to, store);
            }
        }
        world
    }

    fn start(&self, world: &mut World, place: Place) {
        world.last_started = Some(place);
        world.is_shared = world.relays() > 0;
        world.has_rearranged &= world.is_shared;
        for (&other, store) in &mut world.stores {
            if other == place {
                store.is_held = true;
                store.is_current = true;
                store.is_abandoned = false;
            } else if !world.is_shared {
                store.is_current = false;
                store.is_abandoned = other == DEFAULT;
            }
        }

        let _locks = self.arrange(world);
        self.configs[place].record_start(world.is_shared).unwrap();
        world.record = fs::read(self.data.path().join(FILE)).unwrap();
        for (place, store) in &mut world.stores {
            let entries = fs::read_dir(self.data.path().join(place)).unwrap();
            store.files = entries.map(|entry| entry.unwrap().file_name().into()).collect();
        }
    }

    fn check(&self, world: &World, steps: &[Step]) {
        let _locks = self.arrange(world);
        let unnamed = &self.configs[DEFAULT];
        let takes_default = unnamed.refuse_former_store().is_ok();
        let export = unnamed.with_store_of_relay();
        assert_eq!(takes_default, matches!(export, Ok(None)), "{steps:?}");
        self.check_start(world, steps);

        for (&place, store) in &world.stores {
            let config = &self.configs[place];
            let is_silent = config.former_store_warning().is_none();
            let is_last_served = store.is_current && !world.is_shared;
            let is_exported = export
                .as_ref()
                .is_ok_and(|other| other.as_ref().unwrap_or(unnamed).store_dir() == config.store_dir());

            if store.is_held {
                assert!(is_silent, "{place} is held after {steps:?}");
            }
            if place == DEFAULT && (store.is_held || is_last_served) {
                assert!(takes_default, "the relay's store is refused after {steps:?}");
            }
            if place == DEFAULT && store.is_abandoned {
                assert!(!takes_default, "the abandoned store is taken after {steps:?}");
            }
            if is_last_served && (store.is_held || !world.has_rearranged) {
                assert!(is_exported, "{place} is not exported after {steps:?}");
            }
            if !store.is_current && !world.has_rearranged {
                assert!(
                    !is_exported && !is_silent,
                    "{place} counts as served after {steps:?}"
                );
            }
            if place != DEFAULT {
                assert!(
                    config.refuse_former_store().is_ok(),
                    "{place} is named after {steps:?}"
                );
            }
        }
    }

    fn check_start(&self, world: &World, steps: &[Step]) {
        for (&place, config) in &self.configs {
            let is_vacant = !world.stores.contains_key(place);
            let is_last_started = world.last_started == Some(place);
            if is_vacant && is_last_started {
                let started = config.check_for_dropped_settings();
                assert!(started.is_err(), "{place} is created anew after {steps:?}");
            } else if !is_vacant || !world.is_shared {
                let checked = config.refuse_missing_store();
                assert!(checked.is_ok(), "{place} counts as missing after {steps:?}");
            }
        }

        let unnamed = &self.configs[DEFAULT];
        if unnamed.refuse_missing_store().is_err() {
            return;
        }
        let starts = unnamed.check_for_dropped_settings().is_ok();
        if unnamed.refuse_former_store().is_ok() {
            assert!(starts, "only the start is refused after {steps:?}");
        }

        // Unless stores were moved or relays ran side by side, the relay has one store, and that alone decides.
        if !world.has_rearranged && !world.is_shared {
            let mut stores = world.stores.iter();
            let has_moved = stores.any(|(&place, store)| place != DEFAULT && store.is_current);
            assert_eq!(starts, !has_moved, "{steps:?}");
        }
    }

    fn after(&self, steps: &[Step]) -> World {
        steps
            .iter()
            .fold(World::default(), |world, step| self.apply(world, *step))
    }
}

#[test]
fn what_is_there_outranks_the_record_after_every_short_sequence() {
    let machine = Machine::new();
    let first = vec![Step::Snapshot(DEFAULT), Step::Start(DEFAULT)];
    let mut newest = vec![(machine.after(&first), first)];
    let mut seen = HashSet::new();
    for _ in 0..STEPS_MAX {
        for (before, steps) in std::mem::take(&mut newest) {
            for step in before.steps() {
                let world = machine.apply(before.clone(), step);
                if seen.insert(world.clone()) {
                    let steps = [&steps[..], &[step]].concat();
                    machine.check(&world, &steps);
                    newest.push((world, steps));
                }
            }
        }
    }
}

#[test]
fn a_move_is_noticed_without_the_mark_that_earlier_releases_do_not_leave() {
    let machine = Machine::new();
    let unnamed = &machine.configs[DEFAULT];
    machine.arrange(&machine.after(&[Step::Snapshot(DEFAULT), Step::Snapshot("one")]));
    LastStart::of(&machine.configs["one"])
        .unwrap()
        .write(unnamed)
        .unwrap();
    assert!(unnamed.refuse_former_store().is_err());
    assert!(unnamed.check_for_dropped_settings().is_err());

    fs::remove_dir_all(unnamed.default_store_dir()).unwrap();
    fs::rename(
        machine.configs["one"].store_dir().unwrap(),
        unnamed.default_store_dir(),
    )
    .unwrap();
    assert!(unnamed.refuse_former_store().is_ok());
    assert!(unnamed.check_for_dropped_settings().is_ok());
    assert!(unnamed.former_store_warning().is_some());
    assert!(unnamed.of_relay().is_some());
}

#[test]
fn the_log_may_show_the_store_of_a_second_relay() {
    let machine = Machine::new();
    let steps = [
        Step::Snapshot(DEFAULT),
        Step::Snapshot("one"),
        Step::Start(DEFAULT),
        Step::Start("one"),
    ];
    machine.arrange(&machine.after(&steps));

    let shown = machine.configs[DEFAULT].paths_of_last_start();
    assert!(shown.contains(&"folder one".to_owned()), "{shown:?}");
}

#[test]
fn a_trial_that_was_started_first_and_reloaded_does_not_displace_the_default_store() {
    let machine = Machine::new();
    let steps = [
        Step::Snapshot(DEFAULT),
        Step::Snapshot("one"),
        Step::Start("one"),
        Step::Start(DEFAULT),
    ];
    let relays = machine.arrange(&machine.after(&steps));
    machine.configs["one"].record_start(false).unwrap();
    for lock in relays {
        lock.unlock().unwrap();
    }

    let unnamed = &machine.configs[DEFAULT];
    assert_matches!(unnamed.with_store_of_relay(), Ok(None));
    assert!(unnamed.of_relay().is_none(), "the settings are the trial's");
}
