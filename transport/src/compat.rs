//! The constructors of release 0.1, which take the store as a pair of traits.

use crate::config::{BindError, RelayOptions, TlsSource, WakeSink};
use crate::driver::choice::Io;
use crate::front_end::bound::Bound;
use crate::front_end::ws::Codec;
use crate::front_end::ws_listener::PublicListener;
use crate::pages::PublicPages;
use crate::relay::Relay;
use bytes::BytesMut;
use drover_engine::effects::Stores;
use drover_engine::{Config, Directory};
use drover_storage::compat::Joined;
use std::sync::Arc;

/// Release 0.1's form of [`RelayOptions`], which also holds the address of the public listener.
#[derive(Clone)]
pub struct RelayConfig {
    /// See [`PublicListener::new`].
    pub listen: String,
    /// The number of shards. Must equal `engine.shards`.
    pub shards: usize,
    /// See [`RelayOptions::turn_us_max`].
    pub turn_us_max: u64,
    /// See [`RelayOptions::io`].
    pub io: Io,
    /// See [`RelayOptions::copy_below`].
    pub copy_below: usize,
    /// See [`RelayOptions::tls`].
    pub tls: TlsSource,
    /// See [`RelayOptions::max_connections`].
    pub max_connections: Option<u64>,
    /// See [`RelayOptions::trusted_proxy_hops`].
    pub trusted_proxy_hops: usize,
    /// See [`RelayOptions::pages`].
    pub public: Option<Arc<dyn PublicPages>>,
    /// See [`RelayOptions::engine`].
    pub engine: Arc<Config>,
    /// The log store and the control store, which together form [`RelayOptions::store`].
    pub stores: Stores,
    /// See [`RelayOptions::directory`].
    pub directory: Arc<Directory>,
    /// See [`RelayOptions::wakes`].
    pub wakes: Option<WakeSink>,
}

impl Relay {
    /// Calls [`Bound::new`], and adds a [`PublicListener`] on the address `config.listen`.
    ///
    /// # Errors
    /// The address, the certificate or the driver cannot be used.
    pub fn bind(config: RelayConfig) -> Result<Bound, BindError> {
        let public = PublicListener::new(&config.listen);
        let mut bound = Self::unbound(config)?;
        bound.listen(public)?;
        Ok(bound)
    }

    /// The earlier form of [`Bound::new`].
    ///
    /// # Errors
    /// The certificate or the driver cannot be used.
    pub fn unbound(config: RelayConfig) -> Result<Bound, BindError> {
        debug_assert_eq!(
            config.shards.max(1),
            config.engine.shards,
            "the engine must know how many shards there are"
        );
        Bound::new(RelayOptions {
            store: Arc::new(Joined(config.stores.log, config.stores.control)),
            directory: config.directory,
            engine: config.engine,
            turn_us_max: config.turn_us_max,
            io: config.io,
            copy_below: config.copy_below,
            tls: config.tls,
            max_connections: config.max_connections,
            trusted_proxy_hops: config.trusted_proxy_hops,
            pages: config.public,
            wakes: config.wakes,
        })
    }
}

impl Codec {
    /// The earlier name of [`Self::take_buffered`].
    pub fn take_kept(&mut self) -> BytesMut {
        self.take_buffered()
    }

    /// The earlier name of [`Self::buffered_bytes`].
    pub fn kept_bytes(&self) -> usize {
        self.buffered_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_storage::embedded::Embedded;
    use drover_test_features::http;

    #[test]
    fn the_earlier_configuration_still_serves() {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(Embedded::open(dir.path()).unwrap());
        let config = RelayConfig {
            listen: "127.0.0.1:0".into(),
            shards: 1,
            turn_us_max: 0,
            io: Io::Auto,
            copy_below: 0,
            tls: TlsSource::Off,
            max_connections: None,
            trusted_proxy_hops: 0,
            public: None,
            engine: Arc::default(),
            stores: Stores {
                log: store.clone(),
                control: store,
            },
            directory: Arc::default(),
            wakes: None,
        };
        let relay = Relay::bind(config).unwrap().start().unwrap();
        assert_eq!(
            http::ask(relay.local_addr(), "GET /healthz", "", "")
                .unwrap()
                .status,
            200
        );
    }
}
