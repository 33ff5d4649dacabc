//! Which bottleneck each client is behind, as `each` and `only` of `--link` decide.

use super::packet::{Access, COMPETITOR_PORTS};
use super::shape::Shapes;
use crate::base::error::Error;
use crate::base::options::Options;
use crate::base::options::heading::CALLS;
use std::collections::HashMap;

/// The access of each connection on a link.
pub(super) struct Clients {
    has_own_bottlenecks: bool,
    /// Whether only the participants that [`Self::place`] has named are impaired.
    is_selective: bool,
    trace_length_ms: u64,
    known: HashMap<u32, Access>,
}

impl Clients {
    pub(super) fn new(shapes: &Shapes) -> Self {
        Self {
            has_own_bottlenecks: shapes.up.is_per_client,
            is_selective: shapes.only.is_some(),
            trace_length_ms: shapes.trace_length_ms(),
            known: HashMap::new(),
        }
    }

    /// Notes that `connection` is the participant with this number. The number gives it the same point of a trace with
    /// every server, in whichever order the clients have connected.
    pub(super) fn place(&mut self, connection: u32, number: usize, is_impaired: bool) {
        let access = if self.is_selective && !is_impaired {
            Access::Clear
        } else {
            self.impaired(number)
        };
        self.known.insert(connection, access);
    }

    /// The access of a connection. One that was not placed is numbered by the time of its first packet.
    pub(super) fn access(&mut self, connection: u32) -> Access {
        let has_same_for_all = !self.has_own_bottlenecks && !self.is_selective;
        if has_same_for_all || COMPETITOR_PORTS.contains(&(connection as u16)) {
            return Access::Shared;
        }
        if !self.known.contains_key(&connection) {
            self.place(connection, self.known.len(), false);
        }
        self.known[&connection]
    }

    /// Whether `only` has left a connection out, so that it meets nothing but the delay.
    pub(super) fn is_spared(&self, connection: u32) -> bool {
        let access = self.known.get(&connection);
        self.is_selective && access.is_none_or(|access| *access == Access::Clear)
    }

    fn impaired(&self, number: usize) -> Access {
        if !self.has_own_bottlenecks {
            return Access::Shared;
        }
        Access::Own {
            trace_shift_ms: (self.trace_length_ms as f64 * scattered(number as u64)) as u64,
        }
    }
}

/// Multiplies `number` by the golden ratio modulo 1, so that consecutive numbers give shares that lie far apart.
pub(super) fn scattered(number: u64) -> f64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) as f64 / u64::MAX as f64
}

/// Checks that the scenario has the participants that `only` chooses from.
pub(crate) fn check_only(args: &Options, shapes: &Shapes) -> Result<(), Error> {
    if shapes.only.is_some() && !args.scenario.has_heading(CALLS) {
        return Err(Error::Usage(format!(
            "only chooses participants of calls, and {} has none",
            args.scenario.name
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::shape::tests::{parse, with_trace};
    use super::*;

    #[test]
    fn only_spares_all_but_the_chosen_participants_and_the_competing_flows() {
        let mut clients = Clients::new(&parse("rate=100,only=1,compete=tcp").expect("a link"));
        clients.place(1, 0, false);
        clients.place(2, 1, true);

        let connections = [1, 2, 3, COMPETITOR_PORTS.start.into()];
        assert_eq!(
            connections.map(|connection| clients.access(connection)),
            [Access::Clear, Access::Shared, Access::Clear, Access::Shared]
        );
    }

    #[test]
    fn a_participant_has_its_own_point_of_the_trace_whenever_it_has_connected() {
        let mut clients = Clients::new(&with_trace("1\n1000\n", "each=on").expect("a link"));
        let connections = [7, 8, 9];
        for connection in connections.into_iter().rev() {
            clients.access(connection);
        }
        for (number, connection) in connections.into_iter().enumerate() {
            clients.place(connection, number, false);
        }

        assert_eq!(
            connections.map(|connection| clients.access(connection)),
            [0, 618, 236].map(|trace_shift_ms| Access::Own { trace_shift_ms })
        );
    }
}
