//! The chart against a Kubernetes API server without nodes: upgrades, rollbacks and refusals. No pod runs.

mod controllers;
mod volumes;

use crate::helm::{BASE, CHART, CLUSTER, FEATURES, USUAL};
use crate::{
    FIRST_PACKAGED_RELEASE, LAST_RELEASE, Process, assert_ends, block, output, released, require, until,
};
use drover_test_support::relay::free_address;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use tempfile::TempDir;

const FILE: &str = "tls.mode=file,tls.secret=own";
const ACME: &str = "tls.mode=acme,service.type=LoadBalancer";

struct Kubernetes {
    _servers: [Process; 2],
    home: TempDir,
}

impl Kubernetes {
    fn start() -> Self {
        require(&["kube-apiserver", "etcd", "kubectl", "helm", "jq"]);
        let home = tempfile::tempdir().unwrap();
        let [store, peers, address] = [(); 3].map(|()| free_address());
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let config = json!({
            "current-context": "test",
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
            "users": [{ "name": "test", "user": { "token": "test" } }],
            "clusters": [{ "name": "test", "cluster": {
                "server": format!("https://{address}"),
                "certificate-authority": "certs/apiserver.crt",
            } }],
        });
        for (name, content) in [
            ("config", config.to_string()),
            // The manual's procedures read this file, and must keep the release's values that it lacks.
            ("drover.yaml", "{}".into()),
            ("private.pem", key.serialize_pem()),
            ("public.pem", key.public_key_pem()),
            ("tokens", "test,operator,1,system:masters\n".into()),
        ] {
            fs::write(home.path().join(name), content).unwrap();
        }
        let port = address.rsplit(':').next().unwrap();
        let servers = [
            format!(
                "etcd --unsafe-no-fsync --listen-client-urls=http://{store} --advertise-client-urls=http://{store} \
                 --listen-peer-urls=http://{peers}"
            ),
            format!(
                "kube-apiserver --etcd-servers=http://{store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
                 --secure-port={port} --endpoint-reconciler-type=none --cert-dir=certs --token-auth-file=tokens \
                 --authorization-mode=RBAC --service-account-key-file=public.pem --service-account-signing-key-file=private.pem \
                 --service-account-issuer=https://cluster.example --service-cluster-ip-range=10.96.0.0/24"
            ),
        ];
        let servers = servers.map(|line| {
            let (program, arguments) = line.split_once(' ').unwrap();
            let mut server = Command::new(program);
            server.args(arguments.split(' ')).current_dir(home.path());
            Process(
                server
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()
                    .unwrap(),
            )
        });
        let kubernetes = Self {
            _servers: servers,
            home,
        };
        until(|| std::net::TcpStream::connect(&address).is_ok());
        until(|| {
            kubernetes
                .command("kubectl get service kubernetes")
                .output()
                .unwrap()
                .status
                .success()
        });
        kubernetes
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-ec", script])
            .current_dir(self.home.path())
            .env_clear()
            .env("HOME", self.home.path());
        command.env("PATH", std::env::var_os("PATH").unwrap());
        command.env("KUBECONFIG", self.home.path().join("config"));
        command
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        println!("{script}");
        output(&mut self.command(script))
    }

    fn objects(&self) -> Vec<Value> {
        let kinds = "services,statefulsets,configmaps,poddisruptionbudgets,cronjobs,replicasets";
        let list = self.sh(&format!("kubectl get {kinds} -l app.kubernetes.io/name -o json"));
        serde_json::from_value(list.parse::<Value>().unwrap()["items"].take()).unwrap()
    }

    /// What a release consists of, without what the API server has assigned.
    fn state(&self) -> State {
        let mut state = State::default();
        for mut object in self.objects() {
            if object["kind"] != "Service" {
                state.others.push([object["spec"].take(), object["data"].take()]);
                continue;
            }
            let spec = &object["spec"];
            if object["metadata"]["name"] == "drover" {
                state.address = spec["clusterIP"].clone();
            }
            for port in spec["ports"].as_array().unwrap() {
                let fields = ["protocol", "port", "targetPort"].map(|field| port[field].to_string());
                state
                    .ports
                    .insert(format!("{} {}", fields.join(" "), spec["type"]));
            }
        }
        state
    }

    /// Expects an upgrade to fail and to change nothing, apart from the inactive copies of its trial.
    #[track_caller]
    fn assert_refused(&self, values: &str, mention: &str) {
        let objects = || {
            let mut objects = self.objects();
            objects.retain(|object| object["metadata"]["name"] != "drover-trial");
            objects
        };
        let before = objects();
        assert_ends(&mut self.command(&helm("upgrade", CHART, values)), 1, mention);
        assert_eq!(objects(), before);
    }

    /// Installs `chart` with `from`. From there it upgrades to each target, and rolls back.
    fn upgrade_and_roll_back(&self, chart: &str, from: &str, targets: &[(String, State)]) {
        self.sh(&helm("install", chart, from));
        let before = self.state();
        for (to, fresh) in targets.iter().filter(|(to, _)| to != from || chart != CHART) {
            if from.contains(CLUSTER) != to.contains(CLUSTER) {
                self.assert_refused(to, "cluster.enabled cannot change");
                continue;
            }
            self.sh(&helm("upgrade", CHART, to));
            let mut after = self.state();
            // A Service that was created with a UDP port keeps it.
            if !to.contains("tls.mode") && (from == ACME || chart != CHART && from.contains("tls.mode")) {
                after.ports.retain(|port| !port.contains("UDP"));
            }
            assert_eq!((&after.ports, &after.others), (&fresh.ports, &fresh.others));
            assert_eq!(after.address, before.address);
            self.sh("helm rollback drover");
            assert_eq!(self.state(), before);
        }
        self.sh("helm uninstall drover");
    }
}

#[derive(Debug, Default, PartialEq)]
struct State {
    address: Value,
    ports: BTreeSet<String>,
    others: Vec<[Value; 2]>,
}

fn helm(verb: &str, chart: &str, values: &str) -> String {
    // The API server validates too, and this saves most of the time.
    format!("helm {verb} drover {chart} --disable-openapi-validation --set {BASE} --set '{values}'")
}

#[test]
#[ignore = "needs kube-apiserver, etcd, kubectl, helm, jq, the git history"]
fn every_upgrade_ends_as_a_fresh_install_and_rolls_back() {
    let kubernetes = Kubernetes::start();
    let earlier = [
        "".into(),
        FILE.into(),
        ACME.into(),
        CLUSTER.into(),
        format!("{CLUSTER},{FILE}"),
    ];
    let all = earlier
        .iter()
        .cloned()
        .chain([format!("{FILE},{FEATURES},{USUAL}")]);
    let targets = Vec::from_iter(all.map(|values| {
        kubernetes.sh(&helm("install", CHART, &values));
        let fresh = kubernetes.state();
        assert!(fresh.ports.iter().any(|port| port.starts_with("\"TCP\" 443 ")));
        let has_quic = fresh.ports.iter().any(|port| port.starts_with("\"UDP\" 443 "));
        assert_eq!(has_quic, values.contains("tls.mode"));
        kubernetes.sh("helm uninstall drover");
        (values, fresh)
    }));
    for (from, _) in &targets {
        kubernetes.upgrade_and_roll_back(CHART, from, &targets);
    }
    for release in [LAST_RELEASE, FIRST_PACKAGED_RELEASE] {
        let source = released(release);
        let chart = format!("{}/deploy/helm/drover", source.path().display());
        for from in &earlier {
            kubernetes.upgrade_and_roll_back(&chart, from, &targets);
        }
        // These values lack all that has been added since.
        kubernetes.sh(&helm("install", &chart, ACME));
        kubernetes.sh(&format!("helm upgrade drover {CHART} --reuse-values"));
        kubernetes.sh(&format!(
            "helm upgrade drover {CHART} --reuse-values --set {FEATURES}"
        ));
        kubernetes.sh("helm uninstall drover");
    }
}

#[test]
#[ignore = "needs kube-apiserver, etcd, kubectl, helm, jq"]
fn a_refused_upgrade_changes_nothing_and_the_manual_has_the_way() {
    let kubernetes = Kubernetes::start();
    let manual = |mention| {
        kubernetes.sh(&block("reference/kubernetes.md", mention).replace("deploy/helm/drover", CHART))
    };
    kubernetes.sh(&helm("install", CHART, ""));
    for (values, mention) in [
        ("persistence.size=40Gi", "A larger volume"),
        ("persistence.size=10Gi", "Moving the data"),
        ("persistence.storageClass=fast", "Moving the data"),
        ("service.sharedPort=true", "delete service drover"),
        ("podLabels.tier=a/b", "valid label"),
        ("resources.limits.memory=1Mi", "memory limit"),
        ("trueseal.enabled=true,trueseal.pushPort=443", "Duplicate value"),
        ("backup.place=s3://backups,backup.schedule=often", "spec.schedule"),
    ] {
        kubernetes.assert_refused(&format!("settings.WEALD_RELAY_LIVE=off,{values}"), mention);
    }
    // The same size, in another unit.
    kubernetes.sh(&helm(
        "upgrade",
        CHART,
        &format!("{ACME},persistence.size=20480Mi"),
    ));

    manual("delete service");
    let ports = "kubectl get services -l app.kubernetes.io/name -o jsonpath='{.items[*].spec.ports[*].name}'";
    let names = "kubectl get service drover -o jsonpath='{.spec.ports[*].name}'";
    assert_eq!(kubernetes.sh(ports), "clients quic private");
    assert_eq!(kubernetes.sh(names), "clients quic");
    kubernetes.assert_refused(&format!("{ACME},service.port=8443"), "delete service drover");

    kubernetes.sh(&format!(
        "helm upgrade drover {CHART} --reuse-values --set {FEATURES}"
    ));
    let may = |pod| {
        let question =
            format!("create pods/{pod} --subresource exec --as system:serviceaccount:default:drover-backup");
        kubernetes.sh(&format!("kubectl auth can-i {question} || :"))
    };
    assert_eq!([may("drover-0"), may("other-0")], ["yes\n", "no\n"]);

    kubernetes.sh("kubectl delete statefulset drover");
    kubernetes.sh(&helm("upgrade", CHART, CLUSTER));
}

#[test]
#[ignore = "needs kube-apiserver, etcd, kubectl, helm, jq"]
fn a_password_in_the_secret_needs_a_decision_on_tls() {
    let kubernetes = Kubernetes::start();
    let put_secret = |settings: &[&str]| {
        let literals = settings.join(" --from-literal=");
        kubernetes.sh(&format!(
            "kubectl delete secret drover --ignore-not-found
            kubectl create secret generic drover --from-literal={literals}"
        ));
    };
    let password = "DROVER_SCYLLA_PASSWORD=secret";
    let refusal = "set settings.DROVER_SCYLLA_TLS";

    // A single node uses the password only if it has a database too.
    put_secret(&[password]);
    kubernetes.sh(&helm("install", CHART, "existingSecret=drover"));
    put_secret(&[password, "WEALD_RELAY_DATABASE_URL=scylla://scylla/drover"]);
    kubernetes.assert_refused("existingSecret=drover", refusal);
    kubernetes.sh("helm uninstall drover");

    put_secret(&["DROVER_NODE_SECRET=secret"]);
    kubernetes.sh(&helm("install", CHART, CLUSTER));
    put_secret(&[password]);
    kubernetes.assert_refused(CLUSTER, refusal);
    let stated = format!("{CLUSTER},settings.DROVER_SCYLLA_TLS=off");
    kubernetes.sh(&helm("upgrade", CHART, &stated));
    put_secret(&[password, "DROVER_SCYLLA_TLS=on"]);
    kubernetes.sh(&helm("upgrade", CHART, CLUSTER));
}
