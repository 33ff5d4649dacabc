//! The manual's procedures for volumes, run as they are written, with the StatefulSet's controller.

use super::controllers::{Controlled, data_claim, name};
use super::helm;
use crate::helm::{CHART, CLUSTER};
use crate::{ROOT, assert_ends, block};
use serde_json::Value;
use std::fs;

const ON: &str = "Turning a cluster's volumes on";
const OFF: &str = "Turning a cluster's volumes off";
const LARGER: &str = "A larger volume";
const REPLACE: &str = "Replacing a cluster's volumes";
const MOVE: &str = "Moving the data";
const ROLLOUT: &str = "kubectl rollout status statefulset drover";

/// The `sh` blocks below a heading of the page of procedures.
#[track_caller]
fn steps(heading: &str) -> Vec<String> {
    let page = fs::read_to_string(format!("{ROOT}/docs/reference/kubernetes.md")).unwrap();
    let (_, rest) = page.split_once(&format!("# {heading}\n")).unwrap();
    let section = rest.split("\n#").next().unwrap();
    let blocks = section
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    Vec::from_iter(blocks.map(|block| block.replace("deploy/helm/drover", CHART)))
}

/// Kubernetes with a release whose pods are ready.
fn installed(values: &str) -> Controlled {
    let kubernetes = Controlled::start();
    kubernetes.run(&format!("{}\n{ROLLOUT}", helm("install", CHART, values)));
    kubernetes
}

/// Replaces the operator's file of values.
fn write_values(kubernetes: &Controlled, values: &str) {
    fs::write(kubernetes.api.home.path().join("drover.yaml"), values).unwrap();
}

/// Checks that there are so many pods, and that each uses a claim of its own with this class and size.
#[track_caller]
fn assert_volumes(kubernetes: &Controlled, nodes: usize, class: &str, size: &str) {
    let wanted = Vec::from_iter((0..nodes).map(|number| format!("data-drover-{number}")));
    let pods = kubernetes.list("pods");
    let used = Vec::from_iter(pods.iter().map(|pod| data_claim(pod).unwrap_or("none")));
    assert_eq!(used, wanted);

    let claims = kubernetes.list("pvc");
    assert_eq!(Vec::from_iter(claims.iter().map(name)), wanted);
    for claim in &claims {
        assert_eq!(claim["spec"]["storageClassName"], class, "{}", name(claim));
        assert_eq!(
            claim["spec"]["resources"]["requests"]["storage"],
            size,
            "{}",
            name(claim)
        );
    }
}

/// Checks that an upgrade brings its image to every pod.
#[track_caller]
fn assert_rolls_out(kubernetes: &Controlled, tag: &str) {
    kubernetes.run(&format!(
        "helm upgrade drover {CHART} --reuse-values --set image.tag={tag}\n{ROLLOUT}"
    ));
    for pod in kubernetes.list("pods") {
        assert_eq!(
            pod["spec"]["containers"][0]["image"],
            format!("registry.example/drover:{tag}")
        );
    }
}

/// Changes whenever a pod is replaced.
fn pod_ids(kubernetes: &Controlled) -> Vec<Value> {
    let pods = kubernetes.list("pods");
    Vec::from_iter(pods.iter().map(|pod| pod["metadata"]["uid"].clone()))
}

#[test]
#[ignore = "needs kube-apiserver, kube-controller-manager, etcd, kubectl, helm, jq"]
fn a_cluster_s_volumes_change_on_every_node_with_one_node_down_at_most() {
    let kubernetes = installed(CLUSTER);
    // Returns the fewest nodes that served during a procedure.
    let follow = |heading| kubernetes.run(&steps(heading).concat());
    let assert_refused = |values, heading| {
        kubernetes
            .api
            .assert_refused(&format!("{CLUSTER},{values}"), heading);
    };

    assert_refused("cluster.volumes=true", ON);
    let fewest_ready = follow(ON);
    assert_volumes(&kubernetes, 3, "disk", "20Gi");
    assert_eq!(fewest_ready, 2);
    assert_rolls_out(&kubernetes, "second");

    assert_refused("cluster.volumes=true,persistence.size=40Gi", LARGER);
    let before = pod_ids(&kubernetes);
    assert_eq!(follow(LARGER), 3);
    kubernetes.run(ROLLOUT);
    assert_volumes(&kubernetes, 3, "disk", "40Gi");
    assert_eq!(pod_ids(&kubernetes), before);

    assert_refused("cluster.volumes=true,persistence.size=10Gi", REPLACE);
    assert_refused("cluster.volumes=true,persistence.storageClass=fast", REPLACE);
    assert_refused("cluster.volumes=false", OFF);
    assert_eq!(follow(OFF), 2);
    assert!(
        kubernetes
            .list("pods")
            .iter()
            .all(|pod| data_claim(pod).is_none())
    );
    assert!(kubernetes.list("pvc").is_empty());
    write_values(&kubernetes, "persistence: {storageClass: fast}");
    assert_eq!(follow(ON), 2);
    assert_volumes(&kubernetes, 3, "fast", "40Gi");
    assert_rolls_out(&kubernetes, "third");
}

#[test]
#[ignore = "needs kube-apiserver, kube-controller-manager, etcd, kubectl, helm, jq"]
fn an_upgrade_is_refused_until_every_pod_has_its_volume() {
    let kubernetes = installed(CLUSTER);
    let on = steps(ON).concat();
    let (upgrade, replace_pods) = on.split_at(on.find("replicas=").unwrap());
    let next = format!("{CLUSTER},cluster.volumes=true,image.tag=next");

    let notes = kubernetes.api.sh(upgrade);
    assert!(
        notes.contains("lack their volumes: drover-0, drover-1, drover-2."),
        "{notes}"
    );
    kubernetes.run(
        "kubectl delete pod drover-0
        until kubectl wait --for=condition=Ready pod/drover-0; do sleep 1; done",
    );
    // The controller keeps writing the StatefulSet's status, so only the refusal is checked.
    let mut refused = kubernetes.api.command(&helm("upgrade", CHART, &next));
    assert_ends(&mut refused, 1, "lack their volumes: drover-1, drover-2.");

    assert_eq!(kubernetes.run(replace_pods), 2);
    assert_volumes(&kubernetes, 3, "disk", "20Gi");
    assert_rolls_out(&kubernetes, "next");
}

#[test]
#[ignore = "needs kube-apiserver, kube-controller-manager, etcd, kubectl, helm, jq"]
fn a_single_node_s_volume_grows_and_moves_to_another_class() {
    let kubernetes = installed("");
    let before = pod_ids(&kubernetes);
    kubernetes.run(&steps(LARGER).concat());
    kubernetes.run(ROLLOUT);
    assert_volumes(&kubernetes, 1, "disk", "40Gi");
    assert_eq!(pod_ids(&kubernetes), before);

    let upgrade = block("operating/kubernetes.md", "helm upgrade").replace("deploy/helm/drover", CHART);
    let values = "{hostname: relay.example, image: {repository: registry.example/drover}, persistence: {storageClass: fast}}";
    write_values(&kubernetes, values);
    // The steps that back up need a running container.
    for step in steps(MOVE).iter().filter(|step| !step.contains("kubectl exec")) {
        kubernetes.run(step);
    }
    kubernetes.run(ROLLOUT);
    assert_volumes(&kubernetes, 1, "fast", "20Gi");

    let restore = steps("Restoring");
    kubernetes.run(&restore[0]);
    let pods = kubernetes.list("pods");
    let used = Vec::from_iter(pods.iter().map(|pod| (name(pod), data_claim(pod))));
    assert_eq!(used, [("drover-restore", Some("data-drover-0"))]);
    // Only a kubelet has the log.
    kubernetes.run(&restore[1].replace("kubectl logs drover-restore\n", ""));
    kubernetes.run(&upgrade);
    assert_rolls_out(&kubernetes, "next");
    assert_volumes(&kubernetes, 1, "fast", "20Gi");
}
