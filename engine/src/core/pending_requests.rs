//! Outstanding requests. A request id's top byte names the protocol, so that the shard can route the answer.

use super::{Effects, Protocol, Request, RequestId};
use hashbrown::HashMap;

const PROTOCOL_SHIFT: u32 = 56;
/// The bit that marks the request ids of a table made by [`PendingRequests::second`], so that a protocol with two tables
/// can tell which one issued an id.
const SECOND: u64 = 1 << (PROTOCOL_SHIFT - 1);

impl RequestId {
    /// The protocol that issued this id.
    pub fn protocol(self) -> Protocol {
        Protocol((self.0 >> PROTOCOL_SHIFT) as u8)
    }

    /// Whether a table made by [`PendingRequests::second`] issued this id.
    pub(crate) fn is_of_second(self) -> bool {
        self.0 & SECOND != 0
    }
}

/// The purpose of each outstanding request of one protocol, by its id.
#[derive(Debug)]
pub struct PendingRequests<P> {
    pending: HashMap<RequestId, P>,
    next: u64,
}

impl<P> PendingRequests<P> {
    /// An empty table.
    pub fn new(protocol: Protocol) -> Self {
        Self {
            pending: HashMap::new(),
            next: u64::from(protocol.0) << PROTOCOL_SHIFT,
        }
    }

    /// An empty table for a protocol that also has one from `new`. The two tables never issue the same request id.
    pub(crate) fn second(protocol: Protocol) -> Self {
        let mut pending_requests = Self::new(protocol);
        pending_requests.next |= SECOND;
        pending_requests
    }

    /// Issues the id for a new request, and keeps `purpose` under it.
    pub fn issue(&mut self, purpose: P) -> RequestId {
        let request_id = RequestId(self.next);
        self.next += 1;
        self.pending.insert(request_id, purpose);
        request_id
    }

    /// Sends a request to the store under a new id, as [`Self::ask`] does for another program's protocol.
    pub(crate) fn request(&mut self, purpose: P, request: Request, fx: &mut dyn Effects) -> RequestId {
        let request_id = self.issue(purpose);
        fx.request(request_id, request);
        request_id
    }

    /// Sends a request to the store under a new id.
    pub fn ask(&mut self, purpose: P, request: Request, fx: &mut dyn Effects) -> RequestId {
        let request_id = self.issue(purpose);
        fx.request(request_id, request);
        request_id
    }

    /// Removes an answered request, and returns its purpose.
    pub fn redeem(&mut self, request_id: RequestId) -> Option<P> {
        self.pending.remove(&request_id)
    }

    /// The purposes of the outstanding requests, in no order.
    pub fn values(&self) -> impl Iterator<Item = &P> {
        self.pending.values()
    }

    /// The id and the purpose of every outstanding request, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, &P)> {
        self.pending
            .iter()
            .map(|(request_id, purpose)| (*request_id, purpose))
    }

    /// Whether every request has been answered.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_names_its_protocol_and_is_answered_once() {
        let mut pending_requests = PendingRequests::new(Protocol(7));
        let [a, b] = ['a', 'b'].map(|purpose| pending_requests.issue(purpose));
        assert_eq!(b.protocol(), Protocol(7));
        assert_eq!(
            [b, b, a].map(|t| pending_requests.redeem(t)),
            [Some('b'), None, Some('a')]
        );
        assert!(pending_requests.is_empty());

        let c = PendingRequests::second(Protocol(7)).issue('c');
        assert_eq!(c.protocol(), Protocol(7));
        assert_eq!([a, c].map(RequestId::is_of_second), [false, true]);
    }
}
