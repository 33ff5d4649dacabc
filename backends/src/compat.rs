//! Gives the stores the earlier pair of traits, which old callers use and the contract's `Subject` still requires.

use crate::scylla::Scylla;
use drover_storage::Store;

impl drover_storage::compat::AsStore for Scylla {
    fn as_store(&self) -> &dyn Store {
        self
    }
}
