//! What a scenario declares about its rows: the figures that answer its question, and the performance targets.

use crate::base::options::Transport;
use crate::figure::Figure;
use std::fmt;

/// The rows with certain names, and how reports treat them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowKind {
    pub(crate) names: &'static [&'static str],
    /// The figures that are shown in place of the general ones, with the main result first.
    pub(crate) figures: &'static [Figure],
    pub(super) targets: &'static [Target],
    /// The name of another of Drover's rows, to which the ratio is reported. The comparisons with other servers follow
    /// from [`crate::server::table`].
    pub(super) compared_with: Option<&'static str>,
}

impl RowKind {
    /// Rows that show the general figures, and have no target.
    pub(crate) const fn named(names: &'static [&'static str]) -> Self {
        Self {
            names,
            figures: &[],
            targets: &[],
            compared_with: None,
        }
    }

    /// Sets the figures that are shown. The first is the main result.
    pub(crate) const fn showing(self, figures: &'static [Figure]) -> Self {
        Self { figures, ..self }
    }

    /// Sets the performance targets.
    pub(crate) const fn reaching(self, targets: &'static [Target]) -> Self {
        Self { targets, ..self }
    }

    /// Has the ratio to Drover's rows with this name reported.
    pub(crate) const fn compared_with(self, name: &'static str) -> Self {
        Self {
            compared_with: Some(name),
            ..self
        }
    }
}

/// The figures that one of `kinds` lists for the rows with this name. The list is empty if none does.
pub(crate) fn figures_of(name: &str, kinds: &[RowKind]) -> &'static [Figure] {
    let kind = kinds.iter().find(|kind| kind.names.contains(&name));
    kind.map_or(&[], |kind| kind.figures)
}

/// A target that a release must meet with the default settings, on two cores shared with the generator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target {
    pub(super) figure: Figure,
    pub(super) bound: Bound,
    /// What is bounded, in words.
    pub(super) what: &'static str,
    /// The only transport for which the target is stated.
    pub(super) transport: Transport,
    pub(super) drivers: Drivers,
}

/// The relay's I/O drivers for which a target is stated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Drivers {
    All,
    Uring,
    /// All but io_uring.
    Others,
}

/// The target that `figure` is at most `bound` over plain WebSocket.
pub(crate) const fn at_most(bound: f64, figure: Figure, what: &'static str) -> Target {
    Target {
        figure,
        bound: Bound::AtMost(bound),
        what,
        transport: Transport::Ws,
        drivers: Drivers::All,
    }
}

/// The target that `figure` is at least `bound` over plain WebSocket.
pub(crate) const fn at_least(bound: f64, figure: Figure, what: &'static str) -> Target {
    Target {
        bound: Bound::AtLeast(bound),
        ..at_most(bound, figure, what)
    }
}

impl Target {
    /// States the target for another transport.
    pub(crate) const fn over(self, transport: Transport) -> Self {
        Self { transport, ..self }
    }

    /// States the target only for these drivers.
    pub(crate) const fn on(self, drivers: Drivers) -> Self {
        Self { drivers, ..self }
    }
}

/// The limit of a [`Target`], which the figure may equal.
#[derive(Clone, Copy, Debug)]
pub(super) enum Bound {
    AtMost(f64),
    AtLeast(f64),
}

impl Bound {
    pub(super) fn met(self, value: f64) -> bool {
        match self {
            Bound::AtMost(bound) => value <= bound,
            Bound::AtLeast(bound) => value >= bound,
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bound::AtMost(bound) => write!(out, "<= {bound}"),
            Bound::AtLeast(bound) => write!(out, ">= {bound}"),
        }
    }
}
