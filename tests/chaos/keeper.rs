//! An authorizer who may delete: a workspace with a retention chain, and DROPs below its newest envelope.

use crate::ledger::Ledger;
use drover_client::wire::drop::{Request, Response};
use drover_client::wire::id::{PublicKey, Signature};
use drover_client::wire::retention::{Control, Policy};
use drover_client::{Connection, Identity, retention};
use drover_test_support::relay::Relay;
use ed25519_dalek::SigningKey;
use std::assert_matches;

pub(crate) struct Keeper {
    connection: Connection,
    key: SigningKey,
}

impl Keeper {
    /// Founds the relay's workspace, with a policy that is due already.
    pub(crate) async fn open(relay: &Relay) -> (Ledger, Self) {
        let (mut workspace, founder) = relay.found(&[]).await;
        let key = SigningKey::from_bytes(&founder.seed());
        let ledger = Ledger::of(workspace.root(), founder.clone());
        let mut connection = ledger.connect(relay).await.unwrap();
        let control = Control {
            group: ledger.root,
            epoch: 0,
            verifier: PublicKey(key.verifying_key().to_bytes()),
            prev: None,
            sig: Signature([0; 64]),
        }
        .signed(&key);
        retention::publish_control(&mut connection, &control)
            .await
            .unwrap();
        // Two authorizers need no delay.
        let second = Identity::generate();
        let mut draft = workspace.draft();
        draft.add_authorizer(&second.public());
        let set = draft.sign(&founder).unwrap();
        workspace.publish(&mut connection, set).await.unwrap();
        let policy = Policy {
            group: ledger.root,
            version: 1,
            media_after_days: 30,
            text_after_days: 0,
            not_before_s: 1,
            authorizers: vec![control.verifier, second.public()],
            sigs: vec![],
        }
        .signed(&key)
        .signed(&SigningKey::from_bytes(&second.seed()));
        retention::publish_policy(&mut connection, &policy).await.unwrap();
        (ledger, Self { connection, key })
    }

    /// Has everything deleted but the newest envelope that was acknowledged.
    pub(crate) async fn drop_all_but_newest(&mut self, ledger: &mut Ledger) {
        let instruction = Request {
            group: ledger.root,
            checkpoint: ledger.newest().unwrap().hash(),
            snapshots: vec![],
            epoch: 0,
            policy_version: Some(1),
            destruction_digest: None,
            sig: Signature([0; 64]),
        }
        .signed(&self.key);
        let answer = retention::drop_before(&mut self.connection, &instruction)
            .await
            .unwrap();
        let expected = ledger.keep_newest();
        assert_matches!(answer, Response::Ran { deleted, kept: 0, .. } if deleted == expected,
            "{answer:?}, {expected} were acknowledged"
        );
    }
}
