//! Tests of a whole store that need its internals.

mod damage;
mod erasure;
mod neighbours;
mod reserve;
mod timelines;
