//! A panic inside the QUIC library. The relay runs in this process, and a trace event of the library triggers it.

use crate::quic::peer::*;
use drover_client::{Endpoint, Founding, Identity, Tls};
use drover_engine::weald::bootstrap;
use drover_engine::{Config, Directory};
use drover_media::time::WallTime;
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, RealmId, Store};
use drover_transport::quic::{Application, QuicListener};
use drover_transport::{Bound, PublicListener, RelayOptions, TlsSource};
use drover_wire::id::GroupId;
use drover_wire::quic::Features;
use std::sync::Arc;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Panics when a shard's QUIC library reads a datagram.
struct Tripwire;

impl<S: tracing::Subscriber> Layer<S> for Tripwire {
    fn register_callsite(&self, _: &'static tracing::Metadata<'static>) -> tracing::subscriber::Interest {
        tracing::subscriber::Interest::sometimes()
    }

    fn enabled(&self, _: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        std::thread::current().name() == Some("drover-shard-0")
    }

    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        assert!(!format!("{event:?}").contains("got datagram frame"), "injected");
    }
}

#[tokio::test]
async fn a_panic_in_the_library_ends_one_connection() {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Tripwire)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Embedded::open(&dir.path().join("store")).unwrap());
    let (realm, now) = (
        RealmId("ws:localhost".into()),
        std::time::UNIX_EPOCH.elapsed().unwrap(),
    );
    let minted = bootstrap::mint(&realm, WallTime::from_ms(now.as_millis() as u64), true).unwrap();
    let (banner, (done, committed)) = (minted.banner.clone(), std::sync::mpsc::channel());
    store.commit(
        Partition::main(realm),
        Generation::FIRST,
        minted.into_batch(),
        Box::new(move |outcome| done.send(outcome).unwrap()),
    );
    committed.recv().unwrap().unwrap();
    let tls = TlsSource::Dev {
        dir: dir.path().into(),
    };
    let directory = Arc::new(Directory::load(&*store).unwrap());
    let mut bound = Bound::new(RelayOptions::new(store, directory, Config::default())).unwrap();
    bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
    let address = bound
        .listen(QuicListener::new("127.0.0.1:0", tls, Application::weald()))
        .unwrap();
    let relay = bound.start().unwrap();

    let endpoint = Endpoint {
        url: format!("ws://{}", relay.local_addr()).parse().unwrap(),
        tls: None,
    };
    let link = format!(
        "https://localhost/join/{:032x}",
        u128::from_be_bytes(banner.token.0)
    );
    let (founder, founding) = (
        Identity::generate(),
        Founding::new(endpoint, &link.parse().unwrap(), &banner.code, GroupId([1; 32])),
    );
    let workspace = founding
        .found(&founder, &Identity::generate().public())
        .await
        .unwrap();
    let tls = Tls::ca_pem(&std::fs::read(dir.path().join("dev-cert.pem")).unwrap()).unwrap();
    let dialer = Dialer::new(address, &tls, workspace, founder);

    let (mut victim, mut other) = (
        dialer.session(Features::ALL).await,
        dialer.session(Features::ALL).await,
    );
    let (_lost, mut stream) = (victim.follow(A, 0).await, other.follow(A, 0).await);
    victim.send_datagram(&media(0, 1, 100));
    assert_eq!(soon(victim.quic.closed()).await, quinn::ConnectionError::Reset);
    assert_eq!(relay.quic_profiles()[0].connections, 1);
    dialer.session(Features::ALL).await.put(A, 3, 100).await;
    stream.pushes(1..=3).await;
    assert!(!relay.has_failed());
}
