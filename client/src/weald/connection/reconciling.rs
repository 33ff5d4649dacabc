//! The rounds of [`Connection::reconcile`].

use std::time::Duration;

use bytes::Bytes;
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use futures_util::SinkExt;

use super::{Awaited, Connection, Incoming, encode};
use crate::error::Error;
use crate::weald::envelope::SealedEnvelope;
use crate::weald::recon::{Next, Reconciled, Reconciler, Reconciliation};
use crate::weald::store::Store;

impl Connection {
    pub(super) async fn run_reconciliation(
        &mut self,
        group: GroupId,
        store: &dyn Store,
    ) -> Result<Reconciled, Error> {
        self.finish_cancelled_round(group, store).await?;

        let lowest_seq = 0;
        let (mut reconciliation, mut payload) = Reconciliation::open(lowest_seq, &store.items(group));
        let lost = loop {
            let reconciler = &mut reconciliation.reconciler;
            let answer = self.run_round(group, &payload, store, reconciler).await?;
            let ranges = drover_wire::weald::recon::decode(&answer)
                .map_err(|_| Error::Protocol("undecodable RECON"))?;
            match reconciliation.answered(store.items(group), ranges) {
                Next::Round(next) => payload = next,
                Next::Offer(lost) => break lost,
                Next::Done => break Vec::new(),
                Next::GiveUp => return Err(Error::Protocol("reconciliation does not end")),
            }
        };

        // Put back what the relay has lost.
        let mut summary = reconciliation.reconciler.summary();
        for hash in lost {
            if let Some(envelope) = store.envelope(group, &hash) {
                let ack = self.send_envelope(&envelope).await?;
                summary.sent += 1;
                store.put(envelope.with_seq(ack.seq)).map_err(Error::Store)?;
            }
        }
        Ok(summary)
    }

    /// Waits for the end of a round whose caller was cancelled, and stores its envelopes. Otherwise each new attempt would
    /// add them to the inbox.
    async fn finish_cancelled_round(&mut self, group: GroupId, store: &dyn Store) -> Result<(), Error> {
        if self.awaited != Some(Awaited::Recon(group)) {
            return Ok(());
        }

        self.socket.flush().await?;
        let mut reconciler = Reconciler::default();
        match self.await_recon_answer(group, store, &mut reconciler).await {
            Ok(_) | Err(Error::Refused(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sends one round and returns the payload of its answer. A round that meets a rate limit is sent again, after the
    /// wait that the relay asks for.
    async fn run_round(
        &mut self,
        group: GroupId,
        payload: &[u8],
        store: &dyn Store,
        reconciler: &mut Reconciler,
    ) -> Result<Bytes, Error> {
        loop {
            let round = encode(&Frame::Recon { group, payload });
            self.send_request(round, Awaited::Recon(group)).await?;
            let wait_s = match self.await_recon_answer(group, store, reconciler).await {
                Err(Error::Refused(refusal))
                    if refusal.code == Code::RateLimited && refusal.retry_after_s > 0 =>
                {
                    refusal.retry_after_s
                }
                answer => return answer,
            };

            // The socket is read meanwhile, so that pings are answered and live envelopes are stored.
            let until = tokio::time::Instant::now() + Duration::from_secs(wait_s.into());
            while let Ok(incoming) = tokio::time::timeout_at(until, self.next()).await {
                self.store_or_keep(incoming?, group, store, reconciler)?;
            }
        }
    }

    /// Waits for the payload of the relay's next RECON frame about `group`, and stores the group's envelopes that the relay
    /// pushes before it.
    async fn await_recon_answer(
        &mut self,
        group: GroupId,
        store: &dyn Store,
        reconciler: &mut Reconciler,
    ) -> Result<Bytes, Error> {
        loop {
            let incoming = self.answer().await?;
            match incoming.frame()? {
                Frame::Recon { group: g, payload } if g == group => return Ok(incoming.share(payload)),
                _ => self.store_or_keep(incoming, group, store, reconciler)?,
            }
        }
    }

    /// Stores an envelope of `group` that arrives during its reconciliation. All other frames go to the inbox.
    fn store_or_keep(
        &mut self,
        incoming: Incoming,
        group: GroupId,
        store: &dyn Store,
        reconciler: &mut Reconciler,
    ) -> Result<(), Error> {
        let Frame::Push { envelope } = incoming.frame()? else {
            return self.keep(incoming);
        };
        let envelope = SealedEnvelope::from_push(&incoming.share(envelope))?;
        if envelope.group() != group {
            return self.keep(incoming);
        }

        if !store.contains(group, &envelope.hash()) {
            reconciler.received += 1;
        }
        store.put(envelope).map_err(Error::Store)
    }
}
