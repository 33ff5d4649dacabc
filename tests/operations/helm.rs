//! The Helm chart: what it renders, and its seccomp profile. No Kubernetes takes part.

use crate::{Process, assert_ends, certificate, output, require, until};
use drover_test_support::relay::{Relay, free_address, program};
use std::process::{Command, Stdio};

pub(crate) const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/helm/drover");
/// The required values.
pub(crate) const BASE: &str = "hostname=relay.example,image.repository=registry.example/drover";
pub(crate) const CLUSTER: &str = "cluster.enabled=true,cluster.databaseUrl=scylla://scylla/drover,storageUrl=s3://media,existingSecret=drover";
/// The other protocols, mounts of each kind and the backup. They need TLS.
pub(crate) const FEATURES: &str = "trueseal.enabled=true,hub.enabled=true,hub.secret=hub,mounts.keys.secret=keys,\
    mounts.ca.configMap=ca,mounts.backups.claim=backups,backup.place=/mnt/backups";
/// The values that charts usually have.
pub(crate) const USUAL: &str = "serviceAccount.create=true,serviceAccount.annotations.role=relay,commonLabels.team=chat,\
    podLabels.tier=edge,podSecurityContext.runAsUser=1000680000,podSecurityContext.fsGroup=,\
    affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=zone";

fn helm(command: &str, values: &str) -> Command {
    let mut helm = Command::new("helm");
    helm.args(command.split(' ')).args([CHART, "--set", values]);
    helm.env("KUBECONFIG", "/dev/null");
    helm
}

/// The settings that the chart renders, with the folder `here` in place of the volumes.
fn settings(values: &str, here: &str) -> Vec<(String, String)> {
    let rendered = output(&mut helm("template --show-only templates/settings.yaml", values));
    let lines = rendered.split_once("\ndata:\n").unwrap().1.lines();
    let setting = |line: &str| {
        let (name, value) = line.trim().split_once(": ")?;
        let value: String = serde_json::from_str(value).unwrap();
        let mounts = ["/data", "/tls/own", "/tls/hosts", "/keys/hub"];
        let rest = mounts.iter().find_map(|mount| value.strip_prefix(mount));
        Some((
            name.to_owned(),
            rest.map_or(value.clone(), |rest| format!("{here}{rest}")),
        ))
    };
    lines.filter_map(setting).collect()
}

#[test]
#[ignore = "needs helm"]
fn the_rendered_settings_pass_the_check() {
    require(&["helm"]);
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path().to_str().unwrap();
    for (made, name) in certificate(folder.path()).iter().zip(["tls.crt", "tls.key"]) {
        std::fs::rename(made, folder.path().join(name)).unwrap();
    }
    let single = BASE;
    let cluster = format!(
        "{single},cluster.enabled=true,existingSecret=drover,tls.mode=file,tls.secret=own,tls.hostsSecret=hosts,\
         seccomp.ioUring=true,cluster.databaseUrl=scylla://{}/drover,storageUrl=s3://media",
        free_address()
    );
    let acme = format!(
        "{single},tls.mode=acme,settings.DROVER_ACME_DIRECTORY_URL=https://{}/dir",
        free_address()
    );
    let large = format!("{single},settings.WEALD_RELAY_SEND_BYTES_PER_MINUTE=134217728");
    for (values, expected) in [
        (
            &large,
            &[
                "replicas: 1",
                "volumeClaimTemplates",
                "RuntimeDefault",
                "path: /servingz",
                "preStop",
                "resource: requests.memory",
            ][..],
        ),
        (&acme, &["WEALD_RELAY_TLS: \"acme\"", "protocol: UDP"]),
        (
            &cluster,
            &[
                "replicas: 3",
                "PodDisruptionBudget",
                "localhostProfile: \"drover.json\"",
            ],
        ),
    ] {
        output(&mut helm("lint --strict", values));
        let rendered = output(&mut helm("template", values));
        for text in expected {
            assert!(rendered.contains(text), "{text} in {rendered}");
        }
        let mut check = Command::new(program());
        check.arg("--check-config").env_clear().current_dir(here);
        check.envs(settings(values, here));
        check.envs((*values == cluster).then(|| ("DROVER_NODE_SECRET", "0123456789abcdef".repeat(2))));
        if *values != acme || cfg!(feature = "acme") {
            assert!(output(&mut check).contains("relay.example"));
        }
    }
    assert_ends(
        &mut helm("template", &format!("{cluster},tls.mode=acme")),
        1,
        "tls.mode=file",
    );
    assert_ends(
        &mut helm("template", &format!("{single},cluster.enabled=true")),
        1,
        "a cluster needs",
    );
}

#[test]
#[ignore = "needs helm"]
fn mistyped_and_incomplete_values_are_refused() {
    require(&["helm"]);
    for (values, mention) in [
        ("persistance.size=1Gi", "persistance"),
        ("cluster.enable=true", "enable"),
        ("persistence.size=20GB", "size"),
        ("hostname=https://relay.example", "hostname"),
        ("tls.mode=files", "mode"),
        ("podSecurityContext.runAsUser=drover", "runAsUser"),
        ("affinity.nodeAfinity.a=b", "nodeAfinity"),
        ("service.port=https", "port"),
        ("mounts.keys.secret=a,mounts.keys.claim=b", "keys"),
        ("backup.place=/data/backups", "place"),
        ("backup.place=/mnt/backups", "needs a claim"),
        ("hub.enabled=true,hub.secret=hub", "the hub needs TLS"),
        (&format!("{CLUSTER},trueseal.enabled=true"), "trueseal.secret"),
    ] {
        assert_ends(&mut helm("template", &format!("{BASE},{values}")), 1, mention);
    }
}

#[test]
#[ignore = "needs helm"]
fn the_usual_values_reach_the_pod_and_labels_stay_out_of_selectors() {
    require(&["helm"]);
    let values = format!("{BASE},{CLUSTER},backup.place=s3://backups,{USUAL}");
    let rendered = output(&mut helm("template", &values));
    for object in rendered.split("\n---\n") {
        assert!(
            object.contains("\n  labels:\n") && object.contains("\n    team: chat"),
            "{object}"
        );
        for selector in ["  selector:\n    app", "  matchLabels:\n"] {
            for labels in object.split(selector).skip(1) {
                assert!(
                    !labels.lines().nth(2).unwrap_or_default().contains("team"),
                    "{object}"
                );
            }
        }
    }

    let template = |name: &str| {
        let command = format!("template drover --show-only templates/{name}.yaml");
        output(&mut helm(&command, &values))
    };
    let pod = template("statefulset");
    for text in [
        "serviceAccountName: \"drover\"",
        "tier: edge",
        "topologyKey: zone",
        "runAsUser: 1000680000",
        "runAsGroup: 65532",
    ] {
        assert!(pod.contains(text), "{text} in {pod}");
    }
    assert!(!pod.contains("fsGroup:"), "{pod}");
    assert!(template("service-account").contains("role: relay"));
    let job = template("backup");
    assert!(
        job.contains("runAsUser: 1000680000") && !job.contains("affinity"),
        "{job}"
    );
}

#[test]
#[ignore = "needs helm"]
fn a_cluster_s_nodes_get_volumes_only_on_request() {
    require(&["helm"]);
    for (option, has_volumes) in [("", false), (",cluster.volumes=true", true)] {
        let rendered = output(&mut helm("template", &format!("{BASE},{CLUSTER}{option}")));
        assert_eq!(rendered.contains("volumeClaimTemplates"), has_volumes);
        assert_eq!(rendered.contains("name: data\n          emptyDir"), !has_volumes);
    }
}

#[test]
#[ignore = "needs helm"]
fn only_the_operator_decides_on_tls_to_a_database_with_a_password() {
    require(&["helm"]);
    let tls = |values: &str| {
        let mut settings = settings(values, "").into_iter();
        settings.find_map(|(name, value)| (name == "DROVER_SCYLLA_TLS").then_some(value))
    };
    for name in ["DROVER_SCYLLA_PASSWORD", "DROVER_SCYLLA_PASSWORD_FILE"] {
        let unused = format!("{BASE},settings.{name}=/mnt/login/password");
        assert_eq!(tls(&unused), None);

        let used = format!("{unused},settings.WEALD_RELAY_DATABASE_URL=scylla://scylla/drover");
        assert_ends(&mut helm("template", &used), 1, "set settings.DROVER_SCYLLA_TLS");
        // A values file makes a boolean of a bare `off`.
        for (stated, rendered) in [("on", "on"), ("off", "off"), ("false", "off")] {
            let values = format!("{used},settings.DROVER_SCYLLA_TLS={stated}");
            assert_eq!(tls(&values).unwrap(), rendered);
        }

        // The Secret may state it, and `helm template` cannot look there.
        assert_eq!(tls(&format!("{unused},{CLUSTER}")), None);
    }
}

#[test]
#[ignore = "needs helm"]
fn the_pod_of_an_earlier_image_gets_a_probe_that_it_has() {
    require(&["helm"]);
    let rendered = output(&mut helm("template", &format!("{BASE},image.tag=0.1.0")));
    assert!(rendered.contains("path: /readyz"), "{rendered}");
}

#[test]
#[ignore = "needs helm"]
fn the_rendered_settings_serve_trueseal_and_the_hub_and_the_job_s_command_backs_them_up() {
    require(&["helm"]);
    let folder = tempfile::tempdir().unwrap();
    let here = folder.path().to_str().unwrap();
    let mut files = Command::new("sh");
    let script = r#"$0 federation trust add edge $($0 federation keygen edge --key-file edge.key)
        $0 federation keygen main --key-file hub.key"#;
    files
        .args(["-ec", script, program()])
        .current_dir(here)
        .env_clear();
    output(files.env("DROVER_FEDERATION_TRUST_FILE", "trust.json"));

    let values = format!("{BASE},tls.mode=dev,{FEATURES}");
    let mut settings = settings(&values, here);
    settings.retain(|(name, _)| !name.ends_with("_LISTEN") && name != "DROVER_DATA_DIR");
    let listeners = [
        "FEDERATION_LISTEN",
        "TRUESEAL_LISTEN_RECEIVE",
        "TRUESEAL_LISTEN_PUSH",
        "TRUESEAL_LISTEN_HEALTH",
    ];
    settings.extend(listeners.map(|name| (format!("DROVER_{name}"), free_address())));
    let relay = Relay::start(&Vec::from_iter(
        settings.iter().map(|(name, value)| (&**name, &**value)),
    ));
    let metrics = relay.private("/metrics");
    assert!(metrics.contains("drover_federation_") && metrics.contains("drover_trueseal_"));

    let job = output(&mut helm("template --show-only templates/backup.yaml", &values));
    let job = job.replace("/mnt/backups", here);
    let lines = job.split_once("- /usr/bin/drover\n").unwrap().1.lines();
    let arguments = lines.map_while(|line| Some(line.trim().strip_prefix("- ")?.trim_matches('"')));
    assert_eq!(relay.metric("drover_last_backup_timestamp_seconds"), 0);
    relay.command(&Vec::from_iter(arguments));
    assert!(relay.metric("drover_last_backup_timestamp_seconds") > 0);
}

/// Applies a profile to its own process with libseccomp, as a container runtime does, and then runs a program.
const CONFINE: &str = "
import ctypes, json, os, sys
profile, library = json.load(open(sys.argv[1])), ctypes.CDLL('libseccomp.so.2')
actions = {'SCMP_ACT_ALLOW': 0x7fff0000, 'SCMP_ACT_ERRNO': 0x50000 + profile['defaultErrnoRet']}
library.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(library.seccomp_init(actions[profile['defaultAction']]))
for group in profile['syscalls']:
    # Each condition compares a masked argument, which is operator 7.
    tests = [(arg['index'] | 7 << 32, arg['value'], arg['valueTwo']) for arg in group.get('args', [])]
    array = (ctypes.c_uint64 * (3 * len(tests)))(*sum(tests, ()))
    for number in (library.seccomp_syscall_resolve_name(name.encode()) for name in group['names']):
        assert number < 0 or library.seccomp_rule_add_array(rules, actions[group['action']], number, len(tests), array) == 0
assert library.seccomp_load(rules) == 0
os.execv(sys.argv[2], sys.argv[2:])
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libseccomp"]
async fn the_relay_serves_under_the_seccomp_profile_with_its_usual_driver() {
    let confined = |arguments: &[&str]| {
        let mut python = Command::new("python3");
        python
            .args(["-c", CONFINE, &format!("{CHART}/seccomp.json")])
            .args(arguments);
        python
    };
    let mut relay = Relay::start(&[("WEALD_RELAY_TLS", "dev")]);
    relay.kill();
    let usual = relay.prepare(&[]);
    let mut command = confined(&[program()]);
    command.env_clear();
    command.envs(usual.get_envs().filter_map(|(name, value)| Some((name, value?))));
    // A driver that is named must work.
    command.envs(
        relay
            .has_said(r#""driver":"uring""#)
            .then_some(("DROVER_IO", "uring")),
    );
    let mut process = Process(
        command
            .current_dir(relay.data.path())
            .stdout(Stdio::null())
            .spawn()
            .unwrap(),
    );
    until(|| {
        assert!(process.0.try_wait().unwrap().is_none());
        relay.prepare(&["status"]).output().unwrap().status.success()
    });
    relay.found(&[]).await;
    relay.command(&["workspace", "new", "other"]);
    relay.command(&["snapshot", relay.data.path().join("copy").to_str().unwrap()]);
}

#[test]
#[ignore = "needs helm"]
fn the_backups_image_has_a_tag_for_each_form_of_the_clusters_version() {
    require(&["helm"]);
    let values = format!("{BASE},mounts.backups.claim=backups,backup.place=/mnt/backups");
    for (version, tag) in [
        ("1.34", "v1.34.0"),
        ("v1.34.2", "v1.34.2"),
        ("1.34.2-eks-4096722", "v1.34.2"),
        ("v1.34.2+k3s1", "v1.34.2"),
    ] {
        let command = format!("template --show-only templates/backup.yaml --kube-version {version}");
        let rendered = output(&mut helm(&command, &values));
        assert!(
            rendered.contains(&format!("/kubectl:{tag}\"")),
            "{version}: {rendered}"
        );
    }
}
