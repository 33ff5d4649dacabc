//! What a scenario declares: its help, its flags, how it is measured, and its kinds of row.

use crate::base::error::Error;
use crate::base::options::part::Part;
use crate::base::options::usage::{Flag, Selected, Traits};
use crate::base::options::{Options, Transport};
use crate::report::Report;
use crate::report::kind::RowKind;
use crate::server::measure::Row;
use crate::server::operator::limits::Needs;
use crate::server::resources::Demand;

/// A function that performs a measurement. It returns rows for the report, each with `args.runs` runs.
pub(crate) type Measure = fn(&Options) -> Result<Vec<Row>, Error>;

/// A workload that `drover bench` can run. Each is a constant in its own file, which takes the fields that it does not
/// need from [`Self::DEFAULT`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// One line for `--help`.
    pub(crate) about: &'static str,
    /// The flags of a typical command.
    pub(crate) example: &'static str,
    /// The headings of the help whose flags the scenario takes, besides that of the reports.
    pub(crate) headings: &'static [&'static str],
    /// The flags that the scenario takes besides those under `headings`.
    pub(crate) flags: &'static [Flag],
    /// The values that `--parts` can have.
    pub(crate) parts: &'static [Part],
    /// The paragraphs of the help below the example, with the rules that no flag explains.
    pub(crate) notes: &'static [&'static str],
    pub(crate) traits: Traits,
    /// Sets the defaults that are particular to the scenario, before the options are checked.
    pub(crate) presets: fn(&mut Options),
    /// Refuses options that the scenario cannot follow, before anything is started.
    pub(crate) check: fn(&Options) -> Result<(), Error>,

    /// The transports that the scenario supports. Others are reported as skipped.
    pub(crate) transports: &'static [Transport],
    /// The transports to measure on a spawned relay if `--transports` is not given. If this is empty, only ws is
    /// measured.
    pub(crate) default_transports: &'static [Transport],
    /// Whether the relay runs over the `default_transports` whatever `--transports` says.
    pub(crate) ignores_transports: bool,

    /// Measures one variant of the relay: `args.transport()`, started with `args.env`.
    pub(crate) run: Measure,
    /// Lists the measurements of a scenario that has several, such as those that `--parts` selects. They are run in
    /// its place, in this order.
    pub(crate) expand: Option<fn(&Options) -> Vec<Scenario>>,
    /// Whether the function `run` alternates between the transports itself. If so, the runner calls it only once, for all
    /// transports and all `--runs` repetitions.
    pub(crate) interleaves: bool,
    /// Whether the function `run` alternates between its measurements itself. If so, and if there is only one relay
    /// configuration, the runner calls it once for all `--runs` repetitions, so that the setup is not repeated.
    pub(crate) alternates: bool,
    /// Whether the function `run` handles `--against` itself. Otherwise the runner calls it once for each build.
    pub(crate) compares_builds: bool,
    /// Whether a variant can be measured. If it cannot, the function may report it as skipped.
    pub(crate) is_possible: fn(&Options, &mut Report) -> bool,
    /// How many windows one run measures, given the number of combinations of call options. It serves the forecast.
    pub(crate) windows: fn(&Options, usize) -> usize,
    /// Returns how many client connections `run` has open at once, so that the bench can check the machine's limits.
    pub(crate) demand: fn(&Options) -> Demand,
    /// Adds what `run` needs of a running relay's limits.
    pub(crate) needs: fn(&Options, &mut Needs) -> Result<(), Error>,

    /// Measures the same work without the relay, once per round.
    pub(crate) baselines: Measure,
    /// Whether the baselines are what the scenario is for, so that only the emulated link leaves them out.
    pub(crate) needs_baselines: bool,
    /// The other servers that are measured once per round, each with its name. On the emulated link, each gets a link of
    /// its own for every combination of `--vary`.
    pub(crate) peers: &'static [(&'static str, Measure)],
    /// Whether the relay and the `peers` are given the same settings. If so, the peers follow `--vary` even without a link.
    pub(crate) is_matched: bool,

    /// The kinds of row that have figures, targets or a comparison of their own. Other rows need no entry.
    pub(crate) rows: &'static [RowKind],
}

impl Scenario {
    /// A scenario for every transport, which takes no flags and measures nothing.
    pub(crate) const DEFAULT: Self = Self {
        name: "",
        about: "",
        example: "",
        headings: &[],
        flags: &[],
        parts: &[],
        notes: &[],
        traits: Traits::NONE,
        presets: |_| (),
        check: |_| Ok(()),
        transports: Transport::ALL,
        default_transports: &[],
        ignores_transports: false,
        run: nothing,
        expand: None,
        interleaves: false,
        alternates: false,
        compares_builds: false,
        is_possible: |_, _| true,
        windows: |_, calls| calls,
        demand: Demand::stated,
        needs: |_, _| Ok(()),
        baselines: nothing,
        needs_baselines: false,
        peers: &[],
        is_matched: false,
        rows: &[],
    };

    /// What the options carry of this scenario, for the folders below this one.
    pub(crate) fn as_selected(&self) -> Selected {
        Selected {
            name: self.name,
            headings: self.headings,
            flags: self.flags,
            traits: self.traits,
            beside: None,
        }
    }

    /// The scenarios that are run for this one, in order. Most stand only for themselves.
    pub(crate) fn measurements(&self, args: &Options) -> Vec<Self> {
        match self.expand {
            Some(expand) => expand(args),
            None => vec![*self],
        }
    }
}

/// The measurement that yields no rows.
pub(super) fn nothing(_: &Options) -> Result<Vec<Row>, Error> {
    Ok(Vec::new())
}
