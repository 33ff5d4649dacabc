//! The protocols besides Weald. Each runs inside `drover serve` when its on/off setting is on, or alone under its own
//! command. To add a protocol, implement [`Service`] and add an entry to [`SERVICES`].

use super::running::Running;
use crate::config::sections::federation::check_files as check_federation_files;
use crate::config::{Config, ConfigError, Environment, Key};
use crate::failure::Failure;
use crate::protocols::service::{Service, Setup};
use crate::protocols::weald::blob::Media;
use crate::protocols::{federation, skald, trueseal, weald};
use std::path::Path;

struct Protocol {
    /// The setting that turns the protocol on.
    switch: Key,
    /// Checks the files that the protocol's settings name, such as keys.
    check_files: fn(&Config) -> Result<(), ConfigError>,
    attach: Attach,
}

/// Adds a protocol's message handling (its `Rules`) and its listeners to the relay. Runs on the tokio runtime, with the
/// store open, before the shards start.
type Attach = fn(&mut Setup<'_>) -> Result<Box<dyn Service>, Failure>;

#[rustfmt::skip]
const SERVICES: &[Protocol] = &[
    Protocol { switch: Key::TrueSeal, check_files: trueseal::check_files, attach: trueseal::attach },
    Protocol { switch: Key::Federation, check_files: check_federation_files, attach: federation::hub::attach },
    Protocol { switch: Key::Skald, check_files: skald::check_files, attach: skald::attach },
];

/// As [`Config::load`], and then checks the files of every protocol that is on.
pub(crate) fn load_config(environment: &Environment, file: Option<&Path>) -> Result<Config, ConfigError> {
    let config = Config::load(environment, file)?;
    for protocol in SERVICES.iter().filter(|protocol| config.on(protocol.switch)) {
        (protocol.check_files)(&config)?;
    }
    Ok(config)
}

/// Attaches every protocol that is to be served.
pub(super) fn attach(running: &Running, mut setup: Setup<'_>) -> Result<Vec<Box<dyn Service>>, Failure> {
    let mut services: Vec<Box<dyn Service>> = Vec::new();
    let alone = setup.alone;
    if alone.is_none() {
        weald::quic::attach(&mut setup)?;
        weald::app::attach(&mut setup);
        let media = Media::attach(&mut setup, &running.directory, running.may_delete_objects())?;
        weald::disk::watch(&setup, &media, &running.directory)?;
        services.push(Box::new(running.media.get_or_init(|| media).clone()));
    }
    for protocol in SERVICES {
        if alone.map_or(running.config.on(protocol.switch), |only| only == protocol.switch) {
            services.push((protocol.attach)(&mut setup)?);
        }
    }
    Ok(services)
}
