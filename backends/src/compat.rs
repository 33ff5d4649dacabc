//! Implements the older traits `LogStore` and `ControlStore` for the ScyllaDB store. Old callers use them, and so does
//! `drover_storage::contract::Subject`, through which the stores' shared tests run.

use crate::scylla::Scylla;
use drover_storage::Store;

impl drover_storage::compat::AsStore for Scylla {
    fn as_store(&self) -> &dyn Store {
        self
    }
}
