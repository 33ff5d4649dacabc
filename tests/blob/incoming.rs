//! An upload's way from `_incoming/` to its name, in a bucket that keeps versions, is full, or copies slowly.

use crate::double::{Double, Provider, Versions};
use crate::providers::{name, site, store};
use crate::support::*;
use drover_backends::objects::BlobStore;
use drover_client::{SealedEnvelope, retention};
use drover_storage::blob::{Access, Job, ObjectName, Output, UploadId};
use drover_test_support::wait::until;
use drover_wire::weald::blob::Request;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use std::assert_matches;
use std::time::Duration;

fn versioned(refusal: Option<(u16, &'static str)>) -> Double {
    let double = Double::start(Provider::Aws);
    double.state().versions.insert(Versions::default()).refusal = refusal;
    double
}

fn versions(double: &Double) -> Vec<Option<usize>> {
    double.state().versions.as_ref().unwrap().lengths()
}

fn upload(store: &BlobStore, name: &ObjectName, content: &[u8]) {
    let url = store.url(name, Access::Put(content.len() as u64), 0).unwrap();
    assert_eq!(put(&url, content), 200);
}

#[test]
fn a_versioned_bucket_keeps_each_object_once() {
    let (double, id) = (versioned(None), UploadId([1; 16]));
    double.state().allowed = "a/".into();
    let store = store(&double);
    // Clients repeat requests, and each adds a version.
    for _ in 0..3 {
        upload(&store, &name(1), b"data");
        upload(&store, &id.part(1), b"parts");
    }
    assert_eq!(store.lengths(&[name(1)]).unwrap(), [Some(4)]);
    store.assemble(id, &[(1, 5)], &name(2)).unwrap();
    store.delete_parts(id).unwrap();
    assert_eq!(versions(&double), [Some(4), Some(5)]);

    upload(&store, &name(1), b"evil");
    assert_eq!(store.run(Job::ExpireStaged), Output::Done);
    assert_eq!(versions(&double), [Some(4), Some(5)]);
}

#[test]
fn a_deletion_leaves_one_version_to_recover() {
    let double = versioned(None);
    let store = store(&double);
    upload(&store, &name(1), b"data");
    store.lengths(&[name(1)]).unwrap();
    upload(&store, &name(1), b"evil");
    upload(&store, &name(2), b"unmoved");
    assert_eq!(store.delete(&[name(1), name(2)]).unwrap(), [true; 2]);
    assert!(double.state().objects.is_empty());
    assert_eq!(Vec::from_iter(versions(&double).into_iter().flatten()), [7, 4]);
}

#[test]
fn an_upload_is_hidden_if_the_bucket_refuses_to_delete_its_version() {
    for refusal in [(403, "AccessDenied"), (501, "NotImplemented")] {
        let double = versioned(Some(refusal));
        let store = store(&double);
        upload(&store, &name(1), b"data");
        assert_eq!(store.lengths(&[name(1)]).unwrap(), [Some(4)]);
        assert_eq!(versions(&double), [Some(4), None, Some(4)]);
    }
}

#[tokio::test]
async fn the_log_names_the_permission_to_delete_versions() {
    let mut site = site(&versioned(Some((403, "AccessDenied"))), &[]).await;
    site.member.upload_and_claim(b"data").await;
    until(|| site.relay.has_said("allow s3:DeleteObjectVersion"));
}

#[test]
fn a_version_that_could_not_be_deleted_in_an_outage_is_deleted_later() {
    let double = versioned(Some((503, "SlowDown")));
    let store = store(&double);
    upload(&store, &name(1), b"data");
    assert_eq!(store.lengths(&[name(1)]).unwrap(), [Some(4)]);
    double.state().versions.as_mut().unwrap().refusal = None;
    assert_eq!(store.run(Job::ExpireStaged), Output::Done);
    assert_eq!(versions(&double), [Some(4)]);
}

#[tokio::test]
async fn a_full_bucket_serves_an_upload_which_is_claimed_once_there_is_room() {
    let double = Double::start(Provider::Aws);
    double.state().quota_bytes = Some(7);
    let mut site = site(&double, &[]).await;
    let url = site.member.put_url(b"data").await;
    assert_eq!(put(&url, b"data"), 200);
    for _ in 0..2 {
        site.restart().await;
        assert_eq!(site.member.put_url(b"data").await, "", "it exists");
        assert_eq!(site.member.download(hash(b"data")).await.unwrap(), b"data");
    }
    until(|| site.relay.has_said("403 QuotaExceeded: it is full"));
    assert_eq!(double.count("GetObject"), 2, "the relay downloaded it in vain");

    let manifest = site.member.manifest(hash(b"data")).await;
    let refused = retention::publish_manifest(&mut site.member.conn, &manifest).await;
    assert_eq!(refused.unwrap_err().code(), Some(Code::Backpressure));
    double.state().quota_bytes = None;
    retention::publish_manifest(&mut site.member.conn, &manifest)
        .await
        .unwrap();
    assert_eq!(put(&url, b"evil"), 200);
    assert_eq!(site.member.download(hash(b"data")).await.unwrap(), b"data");
}

#[test]
fn an_upload_is_kept_while_a_download_url_leads_to_it() {
    let double = Double::start(Provider::Aws);
    double.state().quota_bytes = Some(8);
    let (store, names) = (store(&double), [1, 2].map(name));
    names.iter().for_each(|name| upload(&store, name, b"data"));
    assert_eq!(store.run(Job::ExpireStaged), Output::Failed);
    let now_s = jiff::Timestamp::now().as_second().unsigned_abs();
    let valid = store.url(&names[0], Access::Get, now_s).unwrap();
    let expired = store.url(&names[1], Access::Get, now_s - 901).unwrap();

    double.state().quota_bytes = None;
    for _ in 0..2 {
        assert_eq!(store.run(Job::ExpireStaged), Output::Done);
        let statuses = [&valid, &expired].map(|url| http("GET", url, "", b"").status);
        assert_eq!(statuses, [200, 404]);
    }
    let later = store.url(&names[0], Access::Get, now_s).unwrap();
    assert!(!later.contains("_incoming"));
}

#[test]
fn the_empty_object_of_a_failed_copy_does_not_displace_the_upload() {
    let double = Double::start(Provider::Aws);
    double.state().ignores_copy_source = true;
    double.state().quota_bytes = Some(4);
    let store = store(&double);
    upload(&store, &name(1), b"data");
    for (quota_bytes, output) in [
        (Some(4), Output::Failed),
        (Some(4), Output::Failed),
        (None, Output::Done),
    ] {
        double.state().quota_bytes = quota_bytes;
        assert_eq!(store.run(Job::ExpireStaged), output);
        let content = store.read(name(1).as_str()).unwrap().unwrap().1;
        assert_eq!(std::io::read_to_string(content).unwrap(), "data");
    }
    assert_eq!(double.state().objects.len(), 1);
}

#[tokio::test]
async fn a_slow_copy_holds_up_no_send() {
    let double = Double::start(Provider::Aws);
    let mut site = site(&double, &[]).await;
    let member = &mut site.member;
    let url = member.put_url(b"data").await;
    assert_eq!(put(&url, b"data"), 200);
    let manifest = member.manifest(hash(b"data")).await;
    let (workspace, group, hash) = (&b""[..], member.group, hash(b"data"));

    let copies = double.copies.write().await;
    let again = Request::Put {
        workspace,
        group,
        hash,
        ciphertext_bytes: 4,
    };
    for (request, is_refused) in [
        (again, false),
        (
            Request::Get {
                workspace,
                group,
                hash,
            },
            false,
        ),
        (Request::Manifest(manifest.clone()), true),
    ] {
        let payload = &request.encode();
        let envelope = &SealedEnvelope::new(group, 1, payload.clone()).unwrap().encode();
        member.conn.send(&Frame::Blob { payload }).await.unwrap();
        member.conn.send(&Frame::Send { envelope }).await.unwrap();
        let mut next = async || {
            let frame = tokio::time::timeout(Duration::from_secs(30), member.conn.recv()).await;
            frame.unwrap().unwrap()
        };
        let answer = next().await;
        assert_eq!(matches!(answer.frame(), Ok(Frame::Blob { .. })), !is_refused);
        let answer = next().await;
        assert_matches!(answer.frame(), Ok(Frame::SendAck { .. }));
    }
    let early = member.get_url(hash).await;
    assert_eq!(http("GET", &early, "", b"").body, "data");
    assert_eq!(member.usage().await, (0, 4));

    drop(copies);
    retention::publish_manifest(&mut member.conn, &manifest)
        .await
        .unwrap();
    assert_eq!(double.count("CopyObject"), 1);
    assert_eq!(http("GET", &early, "", b"").body, "data");
    assert_eq!(put(&url, b"evil"), 200);
    assert_eq!(member.download(hash).await.unwrap(), b"data");
}
