//! The restore on a new machine, with the commands of docs/operating/backup.md and every protocol on. Nothing is left of the old
//! machine but a bucket and the backup key.

use crate::double::{Double, Provider};
use crate::support::{Member, content};
use age::secrecy::ExposeSecret as _;
use drover_client::blob::Transfer;
use drover_client::federation::{Edge, Options};
use drover_client::internal::launch;
use drover_client::trueseal::{Keypair, PushSession, ReceiveSession, RelayAddress, envelope};
use drover_client::{
    Connection, Endpoint, Founding, Hello, Identity, InviteLink, MemoryStore, SealedEnvelope, Tls, skald,
};
use drover_test_support::environment::isolated;
use drover_test_support::relay::{CASSANDRA, Process, Relay, free_address, program};
use drover_test_support::wait::{TIMEOUT, soon};
use drover_wire::federation::{self, Trust, body};
use drover_wire::id::GroupId;
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

/// The first block of commands below a heading of the manual, with this test's bucket and folders.
fn commands(heading: &str, data: &Path, key_file: &Path) -> String {
    let (_, section) = include_str!("../../docs/operating/backup.md")
        .split_once(heading)
        .unwrap();
    let (block, _) = section
        .split_once("```sh\n")
        .unwrap()
        .1
        .split_once("```")
        .unwrap();
    block
        .replace("s3://BUCKET/PREFIX", "s3://media/backups")
        .replace("/etc/drover-backup.key", key_file.to_str().unwrap())
        .replace("/var/lib/drover", data.to_str().unwrap())
}

/// A shell in this folder that has nothing but the program and the bucket's credentials.
fn shell(script: &str, folder: &Path, bucket: &Double) -> Command {
    let programs = Path::new(program()).parent().unwrap();
    let mut shell = isolated("/bin/sh");
    shell.args(["-ec", script]).current_dir(folder);
    shell.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
    shell.envs(bucket.env());
    shell
}

/// What the clients of all four protocols know of the relay: addresses, and keys that they accept no other for.
struct Clients {
    endpoint: Endpoint,
    trueseal: RelayAddress,
    edges: [federation::Identity; 2],
    trust: Trust,
    founder: Identity,
    group: GroupId,
    agent: skald::Keys,
    phone: skald::Keys,
    device: Keypair,
}

/// Starts a relay whose settings come from variables, a settings file and a secret's file, and whose files lie in `etc`.
fn old_machine(etc: &Path, bucket: &Double) -> (Relay, Clients) {
    let write = |name: &str, content: &str| {
        let path = etc.join(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".into(), "relay.example".into()]).unwrap();
    let tenant = rcgen::generate_simple_self_signed(["tenant.example".into()]).unwrap();
    fs::create_dir(etc.join("hosts")).unwrap();
    write(
        "hosts/tenant.example.pem",
        &(tenant.cert.pem() + &tenant.signing_key.serialize_pem()),
    );

    let identity = |id, seed| federation::Identity::new(id, &[seed; 32]).unwrap();
    let hub = identity("hub-main", 1);
    let edges = [identity("alpha", 2), identity("beta", 3)];
    let trusted = edges
        .each_ref()
        .map(|edge| json!({ "edge_id": edge.edge_id(), "public_key": edge.public_key().to_string() }));

    let trueseal_key = Keypair::generate();
    let [hub_address, receive, push, health] = std::array::from_fn(|_| free_address());
    let settings = [
        ("WEALD_RELAY_TLS", "file".to_owned()),
        ("DROVER_TLS_CERT_FILE", write("cert.pem", &certified.cert.pem())),
        (
            "DROVER_TLS_KEY_FILE",
            write("key.pem", &certified.signing_key.serialize_pem()),
        ),
        ("DROVER_TLS_CERT_DIR", etc.join("hosts").display().to_string()),
        (
            "WEALD_RELAY_OPERATOR_TOKEN_FILE",
            write("token", crate::support::TOKEN),
        ),
        ("DROVER_SKALD", "on".into()),
        (
            "TRUESEAL_RELAY_KEYPAIR_PATH",
            etc.join("unused.key").display().to_string(),
        ),
        (
            "TRUESEAL_RELAY_KEYPAIR_HEX",
            trueseal_key.secret_hex().to_string(),
        ),
        ("TRUESEAL_RELAY_LISTEN_RECEIVE", receive.clone()),
        ("TRUESEAL_RELAY_LISTEN_PUSH", push.clone()),
        ("TRUESEAL_RELAY_LISTEN_HEALTH", health),
        ("TRUESEAL_RELAY_MIN_FREE_BYTES", "0".into()),
        ("DROVER_FEDERATION", "on".into()),
        ("DROVER_FEDERATION_LISTEN", hub_address.clone()),
        ("DROVER_FEDERATION_KEY_FILE", write("hub.key", &hub.key_file())),
        (
            "DROVER_FEDERATION_TRUST_FILE",
            write(
                "trust.json",
                &json!({ "version": 1, "edges": trusted }).to_string(),
            ),
        ),
    ];
    let settings = Vec::from_iter(settings.iter().map(|(name, value)| (*name, value.as_str())));
    let mut relay = Relay::start(&[settings, bucket.env()].concat());
    let public_url = format!("[relay]\npublic_url = 'https://{}'", relay.address());
    fs::write(relay.data.path().join("relay.toml"), public_url).unwrap();
    relay.restart_cleanly();

    let port = |address: &str| address.rsplit(':').next().unwrap().parse().unwrap();
    let clients = Clients {
        endpoint: Endpoint {
            url: format!("wss://{}", relay.address()).parse().unwrap(),
            tls: Some(Tls::ca_pem(certified.cert.pem().as_bytes()).unwrap()),
        },
        trueseal: RelayAddress {
            key: trueseal_key.public(),
            host: "127.0.0.1".into(),
            receive_port: port(&receive),
            push_port: port(&push),
        },
        trust: Trust::of([&edges[0], &edges[1]]).with_hub(
            hub.edge_id(),
            hub.public_key(),
            &format!("wss://{hub_address}"),
        ),
        edges,
        founder: Identity::generate(),
        group: GroupId([7; 32]),
        agent: skald::Keys::generate(),
        phone: skald::Keys::generate(),
        device: Keypair::generate(),
    };
    (relay, clients)
}

impl Clients {
    async fn member(&self) -> Member {
        let hello = Hello::groups([self.group]);
        Member {
            conn: Connection::connect(&self.endpoint, &self.founder, &hello)
                .await
                .unwrap(),
            group: self.group,
            transfer: Transfer::new(self.group).tls(self.endpoint.tls.clone()),
        }
    }

    async fn edge(&self, number: usize, agent: &str, folder: &Path) -> Edge {
        let mut options = Options::default();
        options.agents.push(agent.into());
        options.tls = self.endpoint.tls.clone();
        let identity = self.edges[number].clone();
        Edge::start(identity, self.trust.clone(), &folder.join(agent), options)
            .await
            .unwrap()
    }

    /// Leaves one message of each protocol, and an object, for a recipient who is offline.
    async fn write(&self, relay: &Relay, folder: &Path) {
        let link: InviteLink = relay.link.parse().unwrap();
        let founding = Founding::new(self.endpoint.clone(), &link, &relay.code, self.group);
        founding
            .found(&self.founder, &Identity::generate().public())
            .await
            .unwrap();
        let mut member = self.member().await;
        let envelope = SealedEnvelope::new(self.group, 1, &b"weald"[..]).unwrap();
        member.conn.send_envelope(&envelope).await.unwrap();
        member.upload(&content(1000)).await.unwrap();

        let mut agent = skald::Agent::connect(&self.endpoint, &self.agent).await.unwrap();
        let invitation = agent.invite(0).await.unwrap();
        skald::pair(&self.endpoint, &self.phone, &invitation, &skald::Device::ios(""))
            .await
            .unwrap();
        agent.authorize(&[self.phone.public()]).await.unwrap();
        let message = skald::Message {
            peer: self.phone.public(),
            nonce: [1; 12],
            ciphertext: "skald".into(),
            live: false,
        };
        agent.send(&message).await.unwrap();
        // The answer follows the message's commit.
        agent.presence().await.unwrap();

        let mut session = PushSession::connect(&self.trueseal).await.unwrap();
        let blob = envelope::encode(self.device.public(), b"trueseal");
        session.push(self.device.public(), &blob).await.unwrap().unwrap();

        let planner = self.edge(0, "planner", folder).await;
        let request = body::message("federation", "request-1");
        planner
            .send("planner", "builder@beta", "message_sent", &request, None)
            .await
            .unwrap();
        soon(planner.wait_for(|status| status.pending == 0))
            .await
            .unwrap();
        planner.stop().await;
    }

    /// Receives all that [`Self::write`] has left.
    async fn read(&self, folder: &Path) {
        let mut member = self.member().await;
        let reconciled = member
            .conn
            .reconcile(self.group, &MemoryStore::new())
            .await
            .unwrap();
        assert_eq!(reconciled.received, 1);
        assert!(member.download(crate::support::hash(&content(1000))).await == Some(content(1000)));

        let namespace = skald::NamespaceId::of(&self.agent.public());
        let device = skald::Device::ios("");
        let mut phone = skald::Client::connect(&self.endpoint, &self.phone, namespace, &device)
            .await
            .unwrap();
        let message = loop {
            if let skald::Event::Message(message) = soon(phone.next()).await.unwrap() {
                break message;
            }
        };
        assert_eq!(&message.ciphertext[..], b"skald");

        let mut session = ReceiveSession::connect(&self.trueseal, &self.device)
            .await
            .unwrap();
        let blob = soon(session.next()).await.unwrap();
        assert_eq!(envelope::payload(&blob.envelope).unwrap(), b"trueseal");

        let builder = self.edge(1, "builder", folder).await;
        let entries = soon(builder.receive(0, 1)).await.unwrap();
        assert!(entries[0].envelope.contains("request-1"));
        builder.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_and_a_key_bring_back_a_relay_that_every_client_accepts() {
    let bucket = Double::start(Provider::Aws);
    let [etc, safe, edges, new] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let key_file = safe.path().join("backup.key");
    fs::write(
        &key_file,
        age::pq::Identity::generate().to_string().expose_secret(),
    )
    .unwrap();

    // The manual's backup, without `age-keygen`, whose work is done above. The messages are in the increment.
    let (mut old, clients) = old_machine(etc.path(), &bucket);
    let backup = commands("## Back up\n", old.data.path(), &key_file);
    let backup = String::from_iter(
        backup
            .split_inclusive('\n')
            .filter(|line| !line.starts_with("age-keygen")),
    );
    let back_up = || {
        let with_settings = old.prepare(&[]);
        let settings = with_settings
            .get_envs()
            .filter(|(name, _)| *name != "PATH")
            .filter_map(|(name, value)| Some((name, value?)));
        let done = shell(&backup, old.data.path(), &bucket)
            .envs(settings)
            .output()
            .unwrap();
        assert!(
            done.status.success() && !String::from_utf8_lossy(&done.stderr).contains("left out"),
            "{done:?}"
        );
    };
    back_up();
    clients.write(&old, edges.path()).await;
    back_up();

    old.kill();
    let private = old.private_address();
    // Dropping the relay also drops its keyspace, if the tests run on a database.
    let database = old.database.clone();
    drop((old, etc));

    let data = new.path().join("data");
    let restore = commands("## Restore on a new machine\n", &data, &key_file)
        .replace("drover serve", "exec drover serve");
    let mut new_machine = shell(&restore, new.path(), &bucket);
    new_machine.envs(database.iter().map(|url| ("WEALD_RELAY_DATABASE_URL", url)));
    // The import asks there for a running relay, and the default port may be somebody else's.
    new_machine.env("WEALD_RELAY_OBSERVABILITY_LISTEN", &private);
    let mut relay = Process::start(&mut new_machine).unwrap();
    let said = relay.await_output(launch::is_listening, TIMEOUT, drop).unwrap();
    assert!(
        said.iter()
            .any(|line| line.starts_with("restored relay.example from")),
        "{said:?}"
    );
    clients.read(edges.path()).await;

    let bearer = drover_test_support::http::bearer(crate::support::TOKEN);
    let answer = drover_test_support::http::ask(private, "GET /workspaces", &bearer, "").unwrap();
    assert_eq!(answer.status, 200);
    assert!(
        data.join("restored/DROVER_TLS_CERT_DIR/hosts/tenant.example.pem")
            .exists()
    );

    // The restored settings alone are enough for the next encrypted backup.
    let done = shell("drover export --chain s3://media/backups", new.path(), &bucket)
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
    assert!(bucket.state().objects["backups/000002/0000.tar"].starts_with(b"age-encryption.org/"));

    assert_eq!(data.join("store").exists(), database.is_none());
    if let Some(url) = database {
        drop(relay);
        Command::new(CASSANDRA).args(["drop", &url]).status().unwrap();
    }
}
