//! The far side of the link that the script `benches/link` sets up and describes in the environment. Without it, a
//! spawned relay is on this network's loopback address.

use crate::error::{Doing, Error};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::os::fd::AsFd;
use std::{env, fs, io, thread};

/// The link's impairments, in words.
pub(crate) fn description() -> Option<String> {
    env::var("LINK_DESCRIPTION").ok()
}

/// The IP address on which a spawned relay listens.
pub(crate) fn relay_host() -> String {
    env::var("LINK_RELAY_ADDRESS").unwrap_or_else(|_| "127.0.0.1".to_owned())
}

/// Runs `work` in the relay's network namespace. The sockets and processes that it creates stay there.
pub(crate) fn at_relay<T: Send>(work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
    let Ok(name) = env::var("LINK_RELAY_NETNS") else {
        return work();
    };
    let enter = || -> io::Result<()> {
        let namespace = fs::File::open(format!("/run/netns/{name}"))?;
        Ok(move_into_link_name_space(
            namespace.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    };
    thread::scope(|scope| {
        crate::scenario::joined(scope.spawn(|| {
            enter()
                .doing("enter the relay's network namespace")
                .and_then(|()| work())
        }))
    })
}
