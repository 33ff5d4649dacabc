//! The TrueSeal relay through real sockets. Apart from `library` and `vectors`, the devices here share no code with the
//! relay: they have their own frames and their own Noise implementation.

mod device;
mod durability;
pub(crate) mod fixture;
mod handshake;
mod key;
mod library;
mod noise;
mod operator;
mod push;
mod quotas;
mod receive;
mod settings;
mod vectors;
