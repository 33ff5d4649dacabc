//! Gives a spawned server of one shard a core to itself, and the generator the others, so that a search finds the limit
//! of that core and not of the two together.

use crate::base::error::{Doing as _, Error};
use crate::base::options::Options;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::{fs, io};

/// The cores of each side.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Split {
    server: usize,
    generator: Vec<usize>,
}

impl Split {
    /// Divides the calling thread's cores, if there are at least two and the scenario pins them, for a spawned relay with
    /// one shard.
    pub(crate) fn of(args: &Options) -> Option<Self> {
        let shards = args
            .env
            .iter()
            .rev()
            .find_map(|pair| pair.strip_prefix("DROVER_SHARDS="));
        let is_one_shard = args.workspaces == [1] && shards == Some("1");
        if !args.scenario.traits.pins_cores || !args.is_spawned() || !is_one_shard {
            return None;
        }

        let allowed = sched_getaffinity(None).ok()?;
        let cores = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)));
        let siblings = |core| {
            fs::read_to_string(format!(
                "/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list"
            ))
        };
        Self::among(&cores, |core| siblings(core).unwrap_or_default())
    }

    /// The server gets the last of `cores`. The generator keeps off the other hardware threads of that physical core,
    /// unless it would have none left. `siblings` is equal for the threads of one physical core.
    fn among(cores: &[usize], siblings: impl Fn(usize) -> String) -> Option<Self> {
        let (&server, others) = cores.split_last()?;
        let mut generator = others.to_vec();
        generator.retain(|core| siblings(*core) != siblings(server));
        if generator.is_empty() {
            generator = others.to_vec();
        }
        (!generator.is_empty()).then_some(Self { server, generator })
    }

    /// A sentence for the report.
    pub(crate) fn description(&self) -> String {
        format!(
            "Each server runs on core {} alone, and the generator on {} other core(s).",
            self.server,
            self.generator.len()
        )
    }

    /// Keeps the calling thread on the generator's cores from now on.
    pub(crate) fn enter_as_generator(&self) -> Result<(), Error> {
        allow(&set_of(&self.generator))
    }
}

/// Runs `start`, which starts a server. If the cores are [split](Split::of), the server inherits its own.
pub(crate) fn start_server<T>(args: &Options, start: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    let Some(split) = Split::of(args) else {
        return start();
    };
    args.shared
        .conditions()
        .insert("Cores".into(), split.description());

    let before = sched_getaffinity(None)
        .map_err(io::Error::from)
        .doing("read the cores")?;
    allow(&set_of(&[split.server]))?;
    let started = start();
    allow(&before)?;
    started
}

fn set_of(cores: &[usize]) -> CpuSet {
    let mut set = CpuSet::new();
    for core in cores {
        set.set(*core);
    }
    set
}

fn allow(cores: &CpuSet) -> Result<(), Error> {
    sched_setaffinity(None, cores)
        .map_err(io::Error::from)
        .doing("choose the cores")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generator_avoids_the_servers_physical_core_if_it_can() {
        let split = |cores: &[usize]| {
            let split = Split::among(cores, |core| (core % 2).to_string())?;
            Some((split.server, split.generator))
        };
        assert_eq!(split(&[0, 1, 2, 3]), Some((3, vec![0, 2])));
        assert_eq!(split(&[1, 3]), Some((3, vec![1])));
        assert_eq!(split(&[1]), None);
    }
}
