//! The version that a store reports. [`crate::internal::formats`] has the rules, and exports the type to our other crates.

/// The version of a store, and how far it can rise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The version that the store has.
    pub current: u32,
    /// The newest version that this release knows for this kind of store.
    pub newest: u32,
}
