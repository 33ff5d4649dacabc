//! How a Weald run ends. Once faults stop, the run goes through the stages of [`Stage`] in order, each ending when every
//! client is idle and has read what was sent to it. After the last, the disk, the relay's counters and each member's
//! envelopes are compared with the model.

use super::Weald;
use super::client::Client;
use crate::harness::{Host, Violation};

/// Faults stop at the latest after this many events.
const FAULTY_EVENTS_MAX: u64 = 12_000;
/// Faults stop at the latest after this simulated time, which is two hours.
const FAULTY_US: u64 = 7_200_000_000;

/// How far a run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Faults strike.
    Faulty,
    /// Faults have stopped, and clients finish the operations that they have begun.
    Healed,
    /// Each member sends one more envelope in each group. Before the relay delivers it to a subscriber that has missed
    /// envelopes, it must tell that subscriber of the gap. After this stage, every subscriber therefore knows of its
    /// gaps.
    FinalSend,
    /// Each client reconciles.
    Reconciling,
    /// Clients may leave their calls.
    LeavingCalls,
    /// Each client that makes calls sends media to every call id, which shows who the relay thinks is in it.
    ProbingCalls,
}

impl Weald {
    /// Whether every workspace is founded and every member is idle, or faults have lasted long enough.
    pub(super) fn is_workload_done(&self, host: &Host) -> bool {
        if host.events > FAULTY_EVENTS_MAX || host.now_us() > FAULTY_US {
            return true;
        }

        let are_founded = self.model.access.iter().all(|access| access.head().is_some());
        are_founded
            && self
                .clients
                .iter()
                .all(|client| client.was_idle || !self.may_read(client))
    }

    /// Moves to the next stage if this one is over.
    ///
    /// # Errors
    /// Until the last stage is over, every call returns an error that says what the run still waits for. That is the
    /// normal result for a run in progress, and the harness fails the run with it only when it gives up waiting.
    pub(super) fn advance(&mut self, host: &mut Host) -> Result<(), Violation> {
        let stage = self.stage;
        let busy = self.clients.iter().filter(|client| !self.is_idle(client, host));
        let busy: Vec<_> = busy.map(|client| client.session.describe()).collect();

        if busy.is_empty() && host.net.is_read() && (stage < Stage::LeavingCalls || host.net.is_settled()) {
            if stage == Stage::ProbingCalls {
                return self.compare(host);
            }
            self.next_stage(host);
        }

        Err(Violation {
            rule: "the world becomes idle",
            what: format!("{stage:?}: {}", busy.join("; ")),
        })
    }

    fn is_idle(&self, client: &Client, host: &Host) -> bool {
        let is_connected = client
            .session
            .line
            .is_some_and(|line| host.net.conns[line].is_open());
        let is_whole = self.stage < Stage::Reconciling || client.session.held.values().all(|held| held.whole);
        client.was_idle && (!self.may_read(client) || (is_connected && is_whole))
    }

    /// Whether the newest access set lists the client.
    pub(super) fn may_read(&self, client: &Client) -> bool {
        self.model.access[client.session.workspace].lists(&client.device())
    }

    /// Begins the next stage, and gives every client something to do in it.
    pub(super) fn next_stage(&mut self, host: &mut Host) {
        let readers: Vec<usize> = (0..self.clients.len())
            .filter(|at| self.may_read(&self.clients[*at]))
            .collect();

        let stage = self.stage;
        let (clients, mut out) = self.split(host);
        for client in clients.iter_mut() {
            client.was_idle = false;
            client.schedule(0, out.host);
        }

        self.stage = match stage {
            Stage::Faulty => {
                for client in clients {
                    client.heal();
                }
                Stage::Healed
            }
            Stage::Healed => {
                for &at in &readers {
                    clients[at].final_send(&mut out);
                }
                Stage::FinalSend
            }
            Stage::FinalSend => {
                for &at in &readers {
                    // The relay may delay telling a subscriber of a gap until it has another envelope to push to that
                    // subscriber. It never pushes a client's own envelopes. So `settled` checks that a client's
                    // subscriptions have missed nothing only if another member has just sent an envelope.
                    let workspace = clients[at].session.workspace;
                    if readers
                        .iter()
                        .any(|&other| other != at && clients[other].session.workspace == workspace)
                    {
                        clients[at].session.settled(&mut out);
                    }
                }

                // `whole` says that a reconciliation of the group has completed. Clearing it keeps the next stage going
                // until every group has been reconciled once more.
                for client in clients {
                    client.needs_reconciliation = true;
                    for held in client.session.held.values_mut() {
                        held.whole = false;
                    }
                }
                Stage::Reconciling
            }
            Stage::Reconciling => {
                // Each client may now leave its calls.
                for client in clients {
                    client.part();
                }
                Stage::LeavingCalls
            }
            // Clients send media to every call id, so that the model can check whom the relay has in each call. No
            // stage follows `ProbingCalls`: `advance` ends the run instead of calling this function.
            Stage::LeavingCalls | Stage::ProbingCalls => {
                for client in clients {
                    client.probe_calls();
                }
                Stage::ProbingCalls
            }
        };
    }

    /// Compares what the relay counts, what is on disk and what each client holds with the model.
    fn compare(&mut self, host: &mut Host) -> Result<(), Violation> {
        let (clients, mut out) = self.split(host);
        out.check_call_counts();
        out.model.settle();
        for client in clients {
            if out.model.access[client.session.workspace].lists(&client.device()) {
                for (group, held) in &client.session.held {
                    out.model.compare(&client.session.name, *group, &held.envelopes);
                }
            }
        }

        out.collect_metrics();
        let totals = [
            ("key packages handed out", self.model.key_packages.handed),
            ("happenings", host.events),
            ("acknowledgements", self.model.acks),
        ];
        for (what, times) in self.model.calls.tally().into_iter().chain(totals) {
            host.coverage.add(what, times);
        }
        self.report(host);
        Ok(())
    }
}
