//! What all parts of the program share of their process.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`threads`] | starting threads, and what the death of one means |
//! | [`pools`] | the sizes of the thread pools and queues |
//! | [`priority`] | how the kernel schedules a thread |
//! | [`resources`] | the cores, memory and tasks that the process may use |

pub mod pools;
pub mod priority;
pub mod resources;
pub mod threads;
