//! The tests' proxy works in front of a ScyllaDB that offers its extensions of the protocol.

use crate::Keyspace;
use crate::proxy::{Fault, Proxy, SUPPORTED, frame, with_options};
use drover_backends::scylla::Scylla;
use drover_storage::StoreError;
use drover_storage::contract::{outcomes, part, queue, sample};
use drover_test_features::wait::until;
use scylla::client::session_builder::SessionBuilder;
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

const STARTUP: u8 = 0x01;
const METADATA_ID: &str = "SCYLLA_USE_METADATA_ID";

/// Stands in front of the database, and makes the offers of ScyllaDB 2025.3. It only counts who takes them up.
struct Offering {
    address: SocketAddr,
    shard_aware_port: u16,
    /// The connections that have asked for the field that `EXECUTE` gains.
    extended: AtomicUsize,
    /// The connections to the shard-aware port.
    shard_aware: AtomicUsize,
}

impl Offering {
    fn start(server: &str) -> Arc<Self> {
        let [listener, shard_aware] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let offering = Arc::new(Self {
            address: listener.local_addr().unwrap(),
            shard_aware_port: shard_aware.local_addr().unwrap().port(),
            extended: AtomicUsize::new(0),
            shard_aware: AtomicUsize::new(0),
        });

        let counting = offering.clone();
        thread::spawn(move || {
            for _ in shard_aware.incoming() {
                counting.shard_aware.fetch_add(1, Relaxed);
            }
        });
        let serving = offering.clone();
        let server = server.to_owned();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let offering = serving.clone();
                let server = TcpStream::connect(&server).unwrap();
                thread::spawn(move || offering.serve(client, server));
            }
        });
        offering
    }

    fn serve(&self, mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
        let port = self.shard_aware_port.to_string();
        let options = [
            ("CQL_VERSION", "3.3.1"),
            (METADATA_ID, ""),
            ("SCYLLA_SHARD", "0"),
            ("SCYLLA_NR_SHARDS", "2"),
            ("SCYLLA_SHARDING_IGNORE_MSB", "12"),
            ("SCYLLA_SHARD_AWARE_PORT", &port),
        ];
        let string = |text: &str| [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat();
        let options = options.map(|(name, value)| [string(name), vec![0, 1], string(value)].concat());

        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let mut from = server.try_clone()?;
        let mut to = client.try_clone()?;
        thread::spawn(move || -> io::Result<()> {
            loop {
                let mut answer = frame(&mut from)?;
                if answer[4] == SUPPORTED {
                    answer = with_options(&answer, options.len(), &options.concat());
                }
                to.write_all(&answer)?;
            }
        });

        while let Ok(request) = frame(&mut client) {
            if request[4] == STARTUP && String::from_utf8_lossy(&request).contains(METADATA_ID) {
                self.extended.fetch_add(1, Relaxed);
            }
            server.write_all(&request)?;
        }
        server.shutdown(Shutdown::Both)
    }

    fn taken_up(&self) -> [usize; 2] {
        [&self.extended, &self.shard_aware].map(|count| count.load(Relaxed))
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_proxy_withholds_scylladbs_extensions_and_its_shard_aware_port() {
    let keyspace = Keyspace::new();
    let offering = Offering::start(&keyspace.0.hosts[0]);
    let proxy = Proxy::start(&offering.address.to_string());
    let mut options = keyspace.0.clone();
    options.hosts = vec![proxy.address.to_string()];

    // One record is written by an `EXECUTE`, which the proxy must recognise as a write.
    let store = Scylla::open(options).unwrap();
    let append = |seq| outcomes(&store, vec![part("a", vec![sample(queue(1), seq, 1)], vec![])]);
    assert_eq!(append(1), [Ok(())]);
    proxy.fail(&[1; 32], Fault::Reject);
    assert_eq!(append(2), [Err(StoreError::NotCommitted)]);
    assert_eq!(offering.taken_up(), [0, 0]);
}

/// Without this, the test above would also pass on offers that the driver does not understand.
#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn without_the_proxy_the_driver_takes_up_the_offers() {
    let keyspace = Keyspace::new();
    let offering = Offering::start(&keyspace.0.hosts[0]);
    let builder = SessionBuilder::new().known_node_addr(offering.address);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let (_stop, stopped) = tokio::sync::oneshot::channel::<()>();
    thread::spawn(move || {
        runtime.block_on(async {
            let _session = builder.build().await;
            let _ = stopped.await;
        });
    });
    until(|| !offering.taken_up().contains(&0));
}
