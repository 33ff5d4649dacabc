//! What the options know of their scenario: the flags that it takes, and its traits.
//!
//! A flag under the heading "Workload" that a scenario's declaration leaves out is reset to its default before the
//! scenario runs, so the scenario cannot depend on it unnoticed. A test compares the declarations with the flags that the
//! scenario's source files read.

use super::Options;
use super::heading::{CALLS, LINK, REPORT};
use clap::Arg;

/// The name of a flag's field, and its help text in one scenario. An empty text keeps the flag's own help.
pub(crate) type Flag = (&'static str, &'static str);

/// The scenario that the command line has selected, as far as the options need to know it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Selected {
    pub(crate) name: &'static str,
    /// The headings whose flags the scenario takes, besides [`REPORT`].
    pub(crate) headings: &'static [&'static str],
    /// The flags that the scenario takes besides those under `headings`.
    pub(crate) flags: &'static [Flag],
    pub(crate) traits: Traits,
    /// The other server whose settings the relay has been given, if any.
    pub(crate) beside: Option<&'static str>,
}

/// What the link, the servers and the runner do differently for some scenarios. They ask these fields, and never for a
/// scenario's name.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traits {
    /// The emulated link itself is measured, so there always is one, and no relay.
    pub(crate) measures_link: bool,
    /// The scenario sets up emulated links of its own, for which it needs privileges.
    pub(crate) makes_own_links: bool,
    /// The clients can change their network, as the link's `handover` demands.
    pub(crate) follows_handover: bool,
    /// Unless `--replay-mb` adds a log, the load writes nothing to the relay's disk.
    pub(crate) stores_nothing: bool,
    /// Without `--workspaces`, a spawned relay gets a workspace on each shard.
    pub(crate) fills_every_shard: bool,
    /// A spawned server of one shard gets a core to itself.
    pub(crate) pins_cores: bool,
}

impl Traits {
    /// The traits of most scenarios.
    pub(crate) const NONE: Self = Self {
        measures_link: false,
        makes_own_links: false,
        follows_handover: false,
        stores_nothing: false,
        fills_every_shard: false,
        pins_cores: false,
    };
}

impl Selected {
    pub(crate) fn has_heading(&self, heading: &str) -> bool {
        heading == REPORT || self.headings.contains(&heading)
    }

    /// Returns this scenario's help text for the flag with this field name, which is empty if the flag's own help
    /// applies. `None` if [`Self::flags`] does not list the flag.
    pub(crate) fn meaning(&self, field: &str) -> Option<&'static str> {
        let found = self.flags.iter().find(|(name, _)| *name == field);
        found.map(|(_, meaning)| *meaning)
    }

    /// Whether the flag has an effect on the scenario.
    pub(crate) fn takes(&self, flag: &Arg) -> bool {
        // `--seed` matters only where something is random: on the emulated link and in the traffic of calls. The
        // traffic of `hosted` is random too, but that scenario is covered because it takes the link's flags.
        if flag.get_id() == "seed" {
            return self.has_heading(LINK) || self.has_heading(CALLS);
        }

        let is_named = self.meaning(flag.get_id().as_str()).is_some();
        is_named
            || flag
                .get_help_heading()
                .is_some_and(|heading| self.has_heading(heading))
    }
}

impl Options {
    /// Returns a copy of these options in which the "Workload" flags that the scenario does not take have their
    /// defaults. A few such flags, such as `--lease`, are not reset, because [`Self::check`] refuses them.
    pub(crate) fn without_ignored(&self) -> Self {
        let mut args = self.clone();
        macro_rules! reset {
            ($($field:ident = $default:expr;)*) => {$(
                if self.scenario.meaning(stringify!($field)).is_none() {
                    args.$field = $default;
                }
            )*};
        }

        reset! {
            attacks = Vec::new();
            seconds = super::SECONDS;
            connections = None;
            groups = None;
            size = Vec::new();
            window = super::WINDOW;
            rate = None;
            until_p99 = None;
            replay_mb = None;
            generators = Vec::new();
            envelopes = None;
            workspaces = Vec::new();
            shards = Vec::new();
            missing = super::MISSING;
        }
        args
    }
}
