//! The S3 store, against a `versitygw` that each test starts on loopback.

use crate::support::*;
use drover_client::SealedEnvelope;
use drover_test_support::relay::{Banner, Process, free_address};
use drover_test_support::wait::until;
use drover_wire::weald::blob::Request;
use drover_wire::weald::error::Code;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const SECRET: &str = "secret-of-the-test";

struct Gateway(Process, tempfile::TempDir);

impl Gateway {
    fn start(address: &str) -> Self {
        let program = std::env::var_os("VERSITYGW").expect("VERSITYGW is set");
        let root = tempfile::tempdir().unwrap();
        for folder in ["data/media", "meta"] {
            std::fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        let mut command = Command::new(program);
        command.args([
            "--port",
            address,
            "--access",
            "test",
            "--secret",
            SECRET,
            "--quiet",
            "posix",
            "--sidecar",
        ]);
        command.args(["meta", "data"].map(|folder| root.path().join(folder)));
        let mut gateway = Self(Process(command.stdout(Stdio::null()).spawn().unwrap()), root);
        until(|| {
            assert_eq!(gateway.0.try_wait().unwrap(), None);
            TcpStream::connect(address).is_ok()
        });
        gateway
    }
}

async fn site(address: &str) -> Site {
    Site::new(&[
        ("WEALD_RELAY_STORAGE_URL", "s3://media/a/prefix"),
        ("WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS", "0"),
        ("AWS_ENDPOINT_URL_S3", &format!("http://{address}")),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ])
    .await
}

#[tokio::test]
async fn an_unreachable_bucket_stops_only_media() {
    let address = free_address();
    let mut site = site(&address).await;
    let envelope = SealedEnvelope::new(site.member.group, 1, &b"text"[..]).unwrap();
    site.member.conn.send_envelope(&envelope).await.unwrap();
    assert_eq!(
        site.member.upload(b"data").await.unwrap_err().code(),
        Some(Code::Backpressure)
    );
    assert!(site.relay.private("/readyz").starts_with("HTTP/1.1 503"));
    assert!(site.relay.private("/servingz").starts_with("HTTP/1.1 200"));
}

#[tokio::test]
#[ignore = "needs VERSITYGW"]
async fn media_work_once_the_bucket_is_reachable_and_stop_when_it_is_gone() {
    let address = free_address();
    let mut site = site(&address).await;
    assert_eq!(
        site.member.upload(b"data").await.unwrap_err().code(),
        Some(Code::Backpressure)
    );
    assert!(site.relay.private("/readyz").starts_with("HTTP/1.1 503"));

    let gateway = Gateway::start(&address);
    site.member.upload_and_claim(b"data").await;
    assert!(site.relay.private("/readyz").starts_with("HTTP/1.1 200"));
    // A missing bucket answers 404 for every object.
    std::fs::remove_dir_all(gateway.1.path().join("data/media")).unwrap();
    assert_eq!(
        site.member.upload(b"data").await.unwrap_err().code(),
        Some(Code::Backpressure)
    );
    assert_eq!(site.member.usage().await, (4, 0));
}

#[tokio::test]
#[ignore = "needs VERSITYGW"]
async fn the_bucket_enforces_the_signed_request() {
    let address = free_address();
    let _gateway = Gateway::start(&address);
    let mut site = site(&address).await;
    let url = site.member.put_url(b"data").await;
    assert_eq!([&b""[..], b"dat", b"datas"].map(|body| put(&url, body)), [403; 3]);
    assert_eq!(put(&url.replace("/prefix/", "/other/"), b"data"), 403);
    assert_eq!(http("GET", &url, "", b"").status, 403);
    assert_eq!(site.member.download(hash(b"data")).await, None);
    assert_eq!(put(&url, b"data"), 200);
    assert_eq!(site.member.download(hash(b"data")).await.unwrap(), b"data");
}

#[tokio::test]
#[ignore = "needs VERSITYGW"]
async fn a_deleted_workspace_leaves_no_object_or_part_and_takes_none_of_another() {
    let address = free_address();
    let gateway = Gateway::start(&address);
    let mut site = site(&address).await;
    let kept = site.member.upload_and_claim(b"kept").await;
    let bucket = gateway.1.path().join("data/media");
    // Its name is the start of the other's.
    let created = site.operator("POST", "/workspaces", r#"{"name":"relay"}"#).json();
    let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap().to_owned());
    let (workspace, founder) = site.relay.found_with(&Banner { link, code }, &[]).await;
    let before = objects(&bucket);
    let mut member = Member::connect(&site.relay, &founder, workspace.root()).await;
    member.upload(b"deleted").await.unwrap();
    let ciphertext_bytes = PART as u64 + 1;
    let (workspace, group, hash) = (&b""[..], member.group, hash(b"unfinished"));
    let session = &member
        .ask(&Request::Put {
            workspace,
            group,
            hash,
            ciphertext_bytes,
        })
        .await;
    let url = member
        .ask(&Request::MultipartPart {
            session,
            part_number: 2,
            part_bytes: 1,
        })
        .await;
    assert_eq!(put(str::from_utf8(&url).unwrap(), b"x"), 200);
    assert_eq!(objects(&bucket), before + 2);

    assert_eq!(site.operator("DELETE", "/workspaces/relay", "").status, 202);
    until(|| site.operator("GET", "/workspaces/relay", "").status == 404);
    assert_eq!(objects(&bucket), before);
    assert_eq!(site.member.download(kept).await.unwrap(), b"kept");
}

/// The number of workspaces' objects and parts below one of the gateway's folders.
fn objects(folder: &Path) -> usize {
    let count = |path: PathBuf| {
        if path.is_dir() {
            objects(&path)
        } else {
            ["/ws:", "/_multipart/"]
                .iter()
                .any(|part| path.to_string_lossy().contains(part))
                .into()
        }
    };
    folder
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| count(entry.path()))
        .sum()
}

#[tokio::test]
#[ignore = "needs VERSITYGW"]
async fn objects_are_assembled_collected_and_archived() {
    let address = free_address();
    let gateway = Gateway::start(&address);
    let mut site = site(&address).await;
    let (kept, unclaimed) = (content(PART + 7), content(PART + 8));
    site.member.upload_and_claim(&kept).await;
    let session = site.member.send_parts(&unclaimed, 8).await;
    site.member.ask(&complete(&session)).await;
    assert!(site.member.download(hash(&unclaimed)).await.is_some());
    assert!(!gateway.1.path().join("data/media/a/prefix/_multipart").exists());
    assert_eq!(site.sweep()["blobs_deleted"], 1);
    assert_eq!(site.member.download(hash(&unclaimed)).await, None);

    site.relay.command(&["export", "s3://media/backup.tar"]);
    site.relay.kill();
    site.relay.set("WEALD_RELAY_STORAGE_URL", "s3://media/moved");
    site.relay
        .command(&["import", "--replace", "s3://media/backup.tar"]);
    site.restart().await;
    assert!(site.member.download(hash(&kept)).await == Some(kept));
}
