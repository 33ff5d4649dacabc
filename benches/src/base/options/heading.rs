//! The headings under which the help lists the flags. A scenario takes the flags of most headings all together, so a new flag
//! needs only its heading. See [`crate::base::options::usage`].

/// The heading of the flags whose meaning depends on the scenario. A scenario does not take them as a group: its
/// declaration names each one that it takes.
pub(crate) const WORKLOAD: &str = "Workload";
pub(crate) const CALLS: &str = "Calls";
pub(crate) const SPAWNED: &str = "A temporary relay";
pub(crate) const RUNNING: &str = "A running relay";
pub(crate) const LINK: &str = "The emulated link";
pub(crate) const TRANSPORTS: &str = "Transports";
/// The heading of the flags that every scenario takes.
pub(crate) const REPORT: &str = "Runs and reports";

/// All headings, in the order of a scenario's help.
pub(crate) const ALL: [&str; 7] = [WORKLOAD, CALLS, TRANSPORTS, SPAWNED, RUNNING, LINK, REPORT];
