//! The client library, through its public interface.
#![expect(clippy::unwrap_used)]

mod calls;
mod common;
mod dialing;
mod networks;
mod payload;
mod payload_properties;
mod services;
mod sessions;
mod tls;
