//! The command: a tool, or a scenario with its options.

use crate::base::options::Options;
use crate::base::options::tools::Tool;
use crate::scenario::Scenario;
use clap::Args;

/// `drover bench`: a measurement, or a subcommand for saved reports.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BenchCommand {
    #[command(flatten)]
    measurement: Option<Measurement>,
    #[command(subcommand)]
    pub(crate) tool: Option<Tool>,
}

#[derive(Clone, Debug, Args)]
struct Measurement {
    /// What to measure
    // clap fills an `Option<Measurement>` only if an argument of the group "Measurement" is present. It leaves that
    // group empty for a struct with flattened fields, so this argument joins the group explicitly.
    #[arg(value_enum, group = "Measurement")]
    scenario: Scenario,

    #[command(flatten)]
    options: Options,
}

impl BenchCommand {
    /// The options, if the command is a measurement.
    pub(crate) fn options(&self) -> Option<Options> {
        let Measurement { scenario, options } = self.measurement.clone()?;
        let scenario = scenario.as_selected();
        Some(Options { scenario, ..options })
    }
}
