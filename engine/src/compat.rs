//! Paths and constructors of release 0.1, when Weald was the only protocol, and the promised `Rules` of Drover's own
//! protocols.

pub use crate::core::{effects, event, outbox};
pub use crate::weald::{bootstrap, code, collector, config, directory, inspect, metrics, wake};

use crate::core::compat::rules::implement_released_rules;
use crate::federation::Hub;
use crate::skald::Skald;
use crate::trueseal::TrueSeal;
use crate::weald::{Challenges, Weald};
use crate::{Config, Directory, Shard};
use drover_storage::RealmId;
use std::sync::Arc;

implement_released_rules!(Hub, Skald, TrueSeal, Weald);

pub(crate) mod shard {
    pub use crate::core::{Mail as ShardMessage, Migration as Session};
    pub use crate::weald::{Challenges, MintOutcome, Operator, Reply, reapply_drops as delete_again};
}

impl Shard {
    /// A shard that serves [`Weald`].
    pub fn new(
        index: usize,
        config: Arc<Config>,
        directory: Arc<Directory>,
        metrics: Arc<metrics::Metrics>,
        challenges: Arc<Challenges>,
    ) -> Self {
        let mut shard = Self::default();
        shard.add(Box::new(Weald::new(
            index, config, directory, metrics, challenges,
        )));
        shard
    }
}

impl Directory {
    #[doc(hidden)]
    pub fn shard_of(realm: &RealmId, shards: usize) -> usize {
        crate::core::shard_of(realm, shards)
    }
}
