//! What every layer needs: the options with the files that they name, errors, and small tools.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`options`] | the options of all scenarios |
//! | [`traffic`] | what participants of calls send: voice, video, recordings |
//! | [`adapt`] | the controllers by which a video's sender chooses its rate |
//! | [`columns`] | numbers from text files, as editors and spreadsheets save them |
//! | [`error`] | errors, each with advice for the user |
//! | [`interruption`] | ending a measurement early |
//! | [`children`] | cleanup of child processes, their folders and keyspaces |
//! | [`keys`] | random keys and names |
//! | [`threads`] | work on several threads |
//! | [`wait`] | polling with a timeout |

pub mod adapt;
pub(crate) mod children;
pub(crate) mod columns;
pub(crate) mod error;
pub(crate) mod interruption;
pub(crate) mod keys;
pub(crate) mod options;
pub(crate) mod threads;
pub(crate) mod traffic;
pub(crate) mod wait;
