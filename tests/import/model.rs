//! A seeded model of scheduled backups, with real processes: timers that race or are killed, crashes, full disks, lost volumes
//! and damaged archives. There is one rule: after exit 0 the newest point restores everything acknowledged before it, and no run
//! removes the last point that does.
//!
//! A changed byte inside an archive is the exception to the first half, since an increment does not read it. The import must then
//! refuse the point, and name the last good one.

use crate::tenants::*;
use drover_storage::embedded::Embedded;
use drover_storage::stream::{Kind, Stream};
use drover_storage::{Store as _, wait};
use drover_test_support::faults::Faults;
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::Wait;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// `MODEL_SEED` chooses another.
const SEED: u64 = 1;

/// What the relay has acknowledged: the numbers of its envelopes, and the bytes of its objects.
#[derive(Clone, Debug, Default, PartialEq)]
struct Data {
    envelopes: BTreeSet<u64>,
    objects: BTreeMap<String, Vec<u8>>,
}

/// What a file holds. Points are numbered in the order of their exports.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Content {
    Point(usize),
    /// Only reading all of it shows that it is damaged.
    Rotten(usize),
    Broken,
}

/// A chain, and a position in it.
type Number = (u32, u32);

struct Model {
    site: Site,
    team: Team,
    random: fastrand::Rng,
    place: tempfile::TempDir,
    data: Data,
    /// For each restore point, its data and the point that it follows.
    points: Vec<(Data, Option<usize>)>,
    files: BTreeMap<Number, Content>,
    /// The archives that exports have deleted.
    pruned: usize,
}

fn said(done: &Output) -> String {
    String::from_utf8_lossy(&done.stderr).into()
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(folder).into_iter().flatten();
    all.map(|entry| entry.unwrap().path()).collect()
}

impl Model {
    fn path(&self, (chain, position): Number) -> PathBuf {
        self.place.path().join(format!("{chain:06}/{position:04}.tar"))
    }

    fn command(&self, verb: &str, options: &[&str]) -> Command {
        let mut command = self.site.relay.prepare(&[verb, "--chain"]);
        command.arg(self.place.path()).args(options);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn timer(&mut self) -> Command {
        let keep = ["1", "2", "3", "3"][self.random.usize(..4)];
        self.command("export", &["--increments", "2", "--keep", keep])
    }

    /// The point that this file restores, if it does.
    fn restores(&self, (chain, position): Number) -> Option<usize> {
        let Content::Point(point) = *self.files.get(&(chain, position))? else {
            return None;
        };
        let before = match position {
            0 => None,
            _ => Some(self.restores((chain, position - 1))?),
        };
        (self.points[point].1 == before).then_some(point)
    }

    fn best(&self) -> Option<usize> {
        self.files.keys().filter_map(|file| self.restores(*file)).max()
    }

    async fn work(&mut self) {
        self.data
            .envelopes
            .insert(self.team.say(&self.site, &self.random.u64(..).to_string()).await);
        // An object is new, stored again with other bytes, or deleted.
        let name = put_object(&self.site, "a", self.random.u8(..4));
        let (path, bytes) = (self.site.path(&name), self.random.u64(..).to_be_bytes().to_vec());
        if self.random.u8(..4) == 0 {
            fs::remove_file(path).unwrap();
            self.data.objects.remove(&name);
        } else {
            fs::write(path, &bytes).unwrap();
            self.data.objects.insert(name, bytes);
        }
    }

    /// Learns what these runs have written and deleted, and checks the rule.
    fn judge(&mut self, runs: &[Output]) {
        let number = |path: &Path| path.file_stem()?.to_str()?.parse::<u32>().ok();
        let files = entries(self.place.path())
            .into_iter()
            .flat_map(|chain| entries(&chain));
        let found = BTreeSet::from_iter(files.filter_map(|file| number(file.parent()?).zip(number(&file))));
        let best = self.best();
        for &(chain, position) in &found {
            if !self.files.contains_key(&(chain, position)) {
                let follows = position
                    .checked_sub(1)
                    .map(|before| match self.files[&(chain, before)] {
                        Content::Point(point) | Content::Rotten(point) => point,
                        Content::Broken => panic!("an increment follows a broken archive"),
                    });
                self.files
                    .insert((chain, position), Content::Point(self.points.len()));
                self.points.push((self.data.clone(), follows));
            }
        }
        self.pruned += self.files.len() - found.len();
        self.files.retain(|file, _| found.contains(file));
        assert!(self.best() >= best, "the last good point was removed: {runs:?}");
        if !runs.iter().any(|run| run.status.success()) {
            return;
        }
        let newest = *found.last().unwrap();
        let mut chain = self.files.range((newest.0, 0)..);
        if chain.any(|(_, content)| matches!(content, Content::Rotten(_))) {
            return drop(self.last_good());
        }
        let new = tempfile::tempdir().unwrap();
        let (mut import, store) = (self.command("import", &[]), new.path().join("store"));
        import.env("DROVER_DATA_DIR", new.path());
        import.env("WEALD_RELAY_DATABASE_URL", format!("file://{}", store.display()));
        let done = import.output().unwrap();
        assert!(done.status.success(), "{done:?} after {runs:?}");
        assert_eq!(self.read(&store, new.path()), self.data);
    }

    /// What a stopped relay holds.
    fn read(&self, store: &Path, data_dir: &Path) -> Data {
        let (store, kind, key) = (Embedded::open(store).unwrap(), Kind::ENVELOPES, self.team.group.0);
        let index = wait(|done| store.index(Stream { kind, key }, 0, 10_000, done)).unwrap();
        let groups = entries(&data_dir.join("blobs/ws:a")).into_iter();
        let object = |file: PathBuf| {
            let name = file.strip_prefix(data_dir).unwrap().display().to_string();
            (name, fs::read(file).unwrap())
        };
        Data {
            envelopes: index.iter().map(|entry| entry.seq).collect(),
            objects: groups.flat_map(|group| entries(&group)).map(object).collect(),
        }
    }

    /// The last good point as `import --check` tells it, and the options that restore it.
    fn last_good(&self) -> Option<(usize, Vec<String>)> {
        let good = (self.files.keys().rev()).find_map(|file| Some((*file, self.restores(*file)?)));
        let done = self.command("import", &["--check"]).output().unwrap();
        let Some((file, point)) = good else {
            assert_eq!(done.status.code(), Some(65), "{done:?}");
            return None;
        };
        if Some(&file) == self.files.keys().last() {
            assert!(done.status.success(), "{done:?}");
            return Some((point, Vec::new()));
        }
        let named = format!("The last good point is {}", self.path(file).display());
        assert!(
            done.status.code() == Some(65) && said(&done).contains(&named),
            "{done:?}"
        );
        let time = said(&done).split_whitespace().last().unwrap().into();
        Some((point, vec!["--at".into(), time]))
    }

    fn back_up(&mut self) {
        let done = self.timer().output().unwrap();
        // An export may fail only because of a damaged archive that it finds before it prunes.
        let is_rotten = self.files.values().any(|it| matches!(it, Content::Rotten(_)));
        assert!(
            done.status.success() || (is_rotten && done.status.code() == Some(65)),
            "{done:?}"
        );
        self.judge(&[done]);
    }

    fn race(&mut self) {
        // Neither export prunes, so the model still finds every archive that they write.
        let runs = [(); 2].map(|()| {
            self.command("export", &["--increments", "2", "--keep", "99"])
                .spawn()
                .unwrap()
        });
        let runs = runs.map(|run| run.wait_with_output().unwrap());
        assert!(runs.iter().any(|run| run.status.success()), "{runs:?}");
        self.judge(&runs);
    }

    /// Kills the export, or the relay under it, once the archive is begun.
    fn crash(&mut self) {
        let partials = |place: &Path| {
            let files = entries(place).into_iter().flat_map(|chain| entries(&chain));
            files
                .filter(|file| file.extension().is_some_and(|it| it == "partial"))
                .count()
        };
        let (before, mut export) = (partials(self.place.path()), self.timer().spawn().unwrap());
        let is_due = || partials(self.place.path()) > before || export.try_wait().unwrap().is_some();
        Wait::USUAL.every_ms(1).until(is_due);
        if self.random.bool() {
            export.kill().unwrap()
        } else {
            self.site.relay.kill()
        }
        let done = export.wait_with_output().unwrap();
        self.site.relay.kill_and_restart();
        self.judge(&[done]);
    }

    /// The disk stays full, or has room after the first attempt.
    fn fill_disk(&mut self) {
        let (faults, times) = (Faults::new(), ["", "times 1"][self.random.usize(..2)]);
        let call = ["write", "sync"][self.random.usize(..2)];
        faults.begin(&format!("{call} ENOSPC {times} in .tar.partial"));
        let done = self.timer().envs(faults.environment()).output().unwrap();
        assert!(
            faults.has_hit() && (!times.is_empty() || !done.status.success()),
            "{done:?}"
        );
        self.judge(&[done]);
    }

    fn damage(&mut self) {
        let intact = self
            .files
            .iter()
            .filter(|(_, content)| matches!(content, Content::Point(_)));
        let intact = Vec::from_iter(intact.map(|(file, _)| *file));
        let Some(&file) = self.random.choice(&intact[intact.len().saturating_sub(3)..]) else {
            return;
        };
        let other = intact[self.random.usize(..intact.len())];
        let mut bytes = fs::read(self.path(file)).unwrap();
        let content = match (self.random.u8(..5), self.files[&file]) {
            (0, _) => {
                self.files.remove(&file);
                return fs::remove_file(self.path(file)).unwrap();
            }
            (1, _) => {
                bytes = fs::read(self.path(other)).unwrap();
                self.files[&other]
            }
            (2, Content::Point(point)) => {
                bytes[513] ^= 1;
                Content::Rotten(point)
            }
            _ => {
                bytes.truncate(self.random.usize(..bytes.len()) * self.random.usize(..2));
                Content::Broken
            }
        };
        fs::write(self.path(file), bytes).unwrap();
        self.files.insert(file, content);
    }

    /// The relay starts empty, the timer goes on, and the operator restores the last good point.
    fn lose_volume(&mut self) {
        let Some((point, options)) = self.last_good() else {
            return;
        };
        self.site.relay.kill();
        for folder in [self.site.store(), self.site.path("blobs").as_ref()] {
            fs::remove_dir_all(folder).unwrap();
        }
        fs::remove_file(self.site.relay.data.path().join("last-start.json")).unwrap();
        self.site.relay.restart();
        let (done, before) = (self.timer().output().unwrap(), self.files.clone());
        assert_eq!(done.status.code(), Some(64), "{done:?}");
        self.judge(&[done]);
        assert_eq!(self.files, before);
        self.site.relay.kill();
        let done = self
            .command("import", &["--replace"])
            .args(options)
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        self.data = self.points[point].0.clone();
        assert_eq!(
            self.read(self.site.store(), self.site.relay.data.path()),
            self.data
        );
        self.site.relay.restart();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_point_restores_all_that_was_acknowledged_and_is_never_removed() {
    let seed = std::env::var("MODEL_SEED").map_or(SEED, |seed| seed.parse().unwrap());
    let site = Site::embedded();
    let mut model = Model {
        team: Team::found(&site, "a").await,
        site,
        random: fastrand::Rng::with_seed(seed),
        place: tempfile::tempdir().unwrap(),
        data: Data::default(),
        points: Vec::new(),
        files: BTreeMap::new(),
        pruned: 0,
    };
    // Each seed has every kind of step, in an order of its own.
    let mut steps = Vec::from_iter((0..12).cycle().take(usual_or_long(12, 60)));
    model.random.shuffle(&mut steps);
    for step in steps {
        println!("seed {seed}, step {step}: {:?}", model.files);
        model.work().await;
        match step {
            0 => model.race(),
            1 => model.crash(),
            2 => model.lose_volume(),
            3 | 4 => model.fill_disk(),
            5 | 6 => model.damage(),
            _ => model.back_up(),
        }
    }

    // A short run may end before it has more chains than it keeps.
    for _ in 0..12 {
        if model.pruned > 0 {
            break;
        }
        model.work().await;
        model.back_up();
    }
    assert!(model.pruned > 0, "nothing was pruned");
}
