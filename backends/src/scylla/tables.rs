//! What the rows of the tables mean, and how they are read. Nothing here knows which realms this node owns: the functions take
//! a [`Cql`](super::connection::Cql), and keep no state.
//!
//! | Module | Job |
//! | --- | --- |
//! | `index` | reads the ids and sizes of a stream's records |
//! | `layout` | `streams`: where a stream's records are |
//! | `packs`, `bucket` | `records`: the rows that repeat index entries; the partitions |
//! | `partition` | `control`: a partition's header and its records |
//! | `names` | `names`: the lists of workspaces and of their groups, and the notes |
//! | `origin`, `home` | `meta`: where sequence numbers start; where conditional writes are decided |
//! | `rounds` | reading several buckets in one round trip |
//! | `stamp` | the columns that name the last owner of a stream, a partition or a name |
//! | `listing`, `ranges` | read tables and partitions in ranges that have few tombstones |

pub(super) mod bucket;
pub(super) mod home;
pub(super) mod index;
pub(super) mod layout;
pub(super) mod listing;
pub(super) mod names;
pub(super) mod origin;
pub(super) mod packs;
pub(super) mod partition;
pub(super) mod ranges;
pub(super) mod rounds;
pub(super) mod stamp;

/// How many times a conditional write is attempted when its condition comes from a read just before it. One attempt is
/// not enough, because a delayed write, or one from another node, can change the row between the read and the write.
pub(super) const ATTEMPTS: usize = 4;
