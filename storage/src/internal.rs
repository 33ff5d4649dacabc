//! Plumbing between Drover's own crates. It is not part of the public interface, and can change in any release.

pub mod formats;
pub mod frames;
pub mod pace;
pub mod priority;
pub mod workspaces;
