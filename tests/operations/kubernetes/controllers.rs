//! Kubernetes' own controllers beside the API server, and a stand-in for the scheduler, the kubelet and the storage driver.
//!
//! The stand-in only changes objects: it binds claims, places pods, reports them ready and confirms their deletion. No container runs.

use super::Kubernetes;
use crate::{Process, output, require, until};
use drover_test_support::wait::Wait;
use serde_json::{Value, json};
use std::process::{Command, Stdio};

/// For a script that replaces every pod, which takes dozens of runs of kubectl.
const PROCEDURE: Wait = Wait::USUAL.at_most_s(300).every_ms(200);

/// An API server whose StatefulSets get pods and claims. Its storage classes are `disk`, which is the default, and `fast`.
pub(super) struct Controlled {
    _controllers: Process,
    pub(super) api: Kubernetes,
}

impl Controlled {
    pub(super) fn start() -> Self {
        require(&["kube-controller-manager"]);
        let api = Kubernetes::start();
        let mut manager = Command::new("kube-controller-manager");
        manager.args(["--kubeconfig=config", "--secure-port=0", "--leader-elect=false"]);
        manager.arg("--controllers=statefulset,garbagecollector,serviceaccount,pvc-protection");
        manager.current_dir(api.home.path()).stderr(Stdio::null());
        let controllers = Process(manager.spawn().unwrap());

        for (name, is_default) in [("disk", "true"), ("fast", "false")] {
            let annotations = json!({ "storageclass.kubernetes.io/is-default-class": is_default });
            let class = json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": { "name": name, "annotations": annotations },
                "provisioner": "disk.example",
                "allowVolumeExpansion": true,
            });
            api.sh(&format!("echo '{class}' | kubectl create -f -"));
        }
        until(|| !api.sh("kubectl get serviceaccounts -o name").is_empty());

        Self {
            _controllers: controllers,
            api,
        }
    }

    /// The objects of one kind, in the order of their names.
    pub(super) fn list(&self, kind: &str) -> Vec<Value> {
        let list = output(&mut self.api.command(&format!("kubectl get {kind} -o json")));
        serde_json::from_value(list.parse::<Value>().unwrap()["items"].take()).unwrap()
    }

    /// Runs a script that must succeed, with the stand-in at work. Returns the fewest pods that were ready meanwhile.
    #[track_caller]
    pub(super) fn run(&self, script: &str) -> usize {
        println!("{script}");
        let mut shell = Process(self.api.command(script).stdout(Stdio::null()).spawn().unwrap());
        let mut fewest_ready = usize::MAX;
        let status = PROCEDURE.until(|| {
            let status = shell.0.try_wait().unwrap();
            fewest_ready = fewest_ready.min(self.advance());
            status
        });
        assert!(status.success(), "{status}: {script}");
        fewest_ready
    }

    /// Takes each claim and pod one step further. Returns how many pods were ready before that.
    fn advance(&self) -> usize {
        let objects = self.list("pvc,pods");
        let (pods, claims): (Vec<_>, Vec<_>) = objects.iter().partition(|object| object["kind"] == "Pod");

        let mut commands = Vec::new();
        for claim in claims.iter().filter(|claim| is_pending(claim)) {
            commands.push(set_status("pvc", claim, &json!({ "phase": "Bound" })));
        }
        commands.extend(pods.iter().filter_map(|pod| next_step(pod, &claims)));
        // A command fails if its object has gone meanwhile. Any other failure is repeated until the wait times out.
        for command in commands {
            self.api.command(&command).output().unwrap();
        }

        let is_ready = |pod: &Value| !is_pending(pod) && !is_deleted(pod);
        pods.into_iter().filter(|pod| is_ready(pod)).count()
    }
}

/// The command that does for a pod what the scheduler or the kubelet would do next.
fn next_step(pod: &Value, claims: &[&Value]) -> Option<String> {
    let path = format!("/api/v1/namespaces/default/pods/{}", name(pod));
    if is_deleted(pod) {
        let options = json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": pod["metadata"]["uid"] } });
        return Some(format!("echo '{options}' | kubectl delete --raw {path} -f -"));
    }
    if !is_pending(pod) {
        return None;
    }
    if pod["spec"]["nodeName"].is_string() {
        let ready = json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
        return Some(set_status("pod", pod, &ready));
    }

    let exists = |wanted| claims.iter().any(|it| name(it) == wanted && !is_deleted(it));
    if !data_claim(pod).is_none_or(exists) {
        return None;
    }
    let binding = json!({ "metadata": { "name": name(pod) }, "target": { "name": "machine" } });
    Some(format!(
        "echo '{binding}' | kubectl create --raw {path}/binding -f -"
    ))
}

fn set_status(kind: &str, object: &Value, status: &Value) -> String {
    let patch = json!({ "status": status });
    format!(
        "kubectl patch {kind} {} --subresource status -p '{patch}'",
        name(object)
    )
}

fn is_pending(object: &Value) -> bool {
    object["status"]["phase"] == "Pending"
}

fn is_deleted(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

pub(super) fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

/// The name of the claim that holds a pod's data folder, if it has one.
pub(super) fn data_claim(pod: &Value) -> Option<&str> {
    let volumes = pod["spec"]["volumes"].as_array().unwrap();
    let data = volumes.iter().find(|volume| volume["name"] == "data").unwrap();
    data["persistentVolumeClaim"]["claimName"].as_str()
}
