//! Buckets that differ from AWS, or are set up wrongly, played by [`Double`].

use crate::double::{Double, Provider};
use crate::support::*;
use drover_backends::objects::BlobStore;
use drover_storage::blob::{Access, Job, ObjectName, Output, UploadId};
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::until;
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::error::Code;
use std::sync::Arc;

const MIB: usize = 1 << 20;

pub(crate) fn store(double: &Double) -> BlobStore {
    // This store runs in the test's own process. Only a proxy of its own makes it ignore the user's `HTTP_PROXY`, so it
    // gets one from which the double is exempt.
    let no_proxy = [
        ("AWS_PROXY_URL", "http://127.0.0.1:0"),
        ("AWS_PROXY_EXCLUDES", "127.0.0.1,localhost"),
    ];
    let env = double
        .env()
        .into_iter()
        .chain(no_proxy)
        .map(|(name, value)| (name.into(), value.into()));
    BlobStore::s3("media", "a", env).unwrap()
}

pub(crate) fn name(n: u8) -> ObjectName {
    ObjectName::new(&drover_storage::RealmId("ws:one".into()), &[1; 32], &[n; 32]).unwrap()
}

pub(crate) async fn site(double: &Double, env: &[(&str, &str)]) -> Site {
    Site::new(
        &[
            &double.env(),
            &[("WEALD_RELAY_STORAGE_URL", "s3://media/a")][..],
            env,
        ]
        .concat(),
    )
    .await
}

#[test]
fn parts_are_joined_whatever_the_provider_refuses() {
    // The first three are the relay's three ways: it copies, the parts are too small for that, or the copy is refused.
    let cases = [
        (Provider::Aws, &[6 * MIB, 5 * MIB, 7][..], false),
        (Provider::Aws, &[7, 9 * MIB], true),
        (Provider::Gcs, &[9 * MIB, 7], true),
        (Provider::Storj, &[9 * MIB, 7], true),
        (Provider::Garage, &[5 * MIB, MIB], false),
        (Provider::Garage, &[9 * MIB, 7], true),
        (Provider::R2, &[5 * MIB, 5 * MIB, 7], false),
        (Provider::R2, &[6 * MIB, 5 * MIB, 6 * MIB], true),
    ];
    for (provider, lengths, is_streamed) in cases.into_iter().take(usual_or_long(3, cases.len())) {
        let (double, upload) = (Double::start(provider), UploadId([1; 16]));
        if provider == Provider::Gcs {
            // Joining needs nothing outside the store's prefix.
            double.state().allowed = "a/".into();
        }
        let store = store(&double);
        let parts: Vec<_> = (1..).zip(lengths.iter().map(|bytes| *bytes as u64)).collect();
        let send = |number, content: &[u8]| {
            let url = store
                .url(&upload.part(number), Access::Put(content.len() as u64), 0)
                .unwrap();
            assert_eq!(put(&url, content), 200);
        };
        (1..)
            .zip(lengths)
            .for_each(|(number, bytes)| send(number, &content(*bytes)));
        store.assemble(upload, &parts, &name(1)).unwrap();
        assert_eq!(
            double.count("GetObject") > 0,
            is_streamed,
            "{provider:?} {lengths:?}"
        );
        // A part's URL is still valid, and completion can be repeated.
        send(1, &vec![0; lengths[0]]);
        store.assemble(upload, &parts, &name(1)).unwrap();
        store.delete_parts(upload).unwrap();

        let state = double.state();
        let whole: Vec<_> = lengths.iter().map(|bytes| content(*bytes)).collect();
        assert!(*state.objects[&format!("a/{}", name(1).as_str())] == whole.concat());
        assert_eq!((state.objects.len(), state.uploads.len()), (1, 0));
    }
}

#[test]
fn a_write_has_one_part_size_that_fits_its_length() {
    // The parts have 8 MiB, and 10 MiB if the write is announced with 100 000 MiB.
    let (length, small_parts) = usual_or_long((17 * MIB, 3), (25 * MIB, 4));
    let (double, content) = (Double::start(Provider::R2), content(length));
    for (bytes, parts) in [(length, small_parts), (100_000 * MIB, small_parts - 1)] {
        double.state().seen.clear();
        store(&double)
            .write_sized("backup", &mut &content[..], bytes as u64)
            .unwrap();
        assert_eq!(double.count("UploadPart"), parts);
        assert!(*double.state().objects["a/backup"] == content);
    }
}

#[test]
fn uploads_are_listed_read_and_deleted_before_and_after_they_are_moved() {
    for provider in [Provider::Gcs, Provider::Storj] {
        let double = Double::start(provider);
        let store = store(&double);
        double.state().page_keys = 2;
        for foreign in ["a//b", "a/../b", "a/folder/", "a/notes.txt", "ab/c/d/e"] {
            double.state().objects.insert(foreign.into(), Arc::default());
        }
        let names = [1, 2, 3].map(name);
        let urls = names
            .each_ref()
            .map(|name| store.url(name, Access::Put(4), 0).unwrap());
        assert_eq!(urls.each_ref().map(|url| put(url, b"data")), [200; 3]);
        assert_eq!(store.lengths(&names[..1]).unwrap(), [Some(4)]);
        assert_eq!(put(&urls[0], b"evil"), 200);
        assert_eq!(store.delete(&names[2..]).unwrap(), [true]);
        for keys in [8, 7] {
            assert_eq!(double.state().objects.len(), keys);
            let mut listed: Vec<_> = store
                .list("")
                .unwrap()
                .map(|object| object.unwrap().name)
                .collect();
            listed.sort();
            assert_eq!(listed, names[..2]);
            for name in listed {
                let content = store.read(name.as_str()).unwrap().unwrap().1;
                assert_eq!(std::io::read_to_string(content).unwrap(), "data");
            }
            assert_eq!(store.run(Job::ExpireStaged), Output::Done);
        }
    }
}

#[tokio::test]
async fn an_upload_url_replaces_nothing() {
    let double = Double::start(Provider::Aws);
    for mut site in [Site::new(&[]).await, site(&double, &[]).await] {
        let url = site.member.put_url(b"data").await;
        assert_eq!(put(&url, b"data"), 200);
        let manifest = site.member.manifest(hash(b"data")).await;
        site.member.ask(&Request::Manifest(manifest)).await;
        assert_eq!(put(&url, b"evil"), 200);
        site.restart().await;
        assert_eq!(site.member.download(hash(b"data")).await.unwrap(), b"data");
    }
}

#[tokio::test]
async fn a_key_that_is_limited_to_its_prefix_is_enough() {
    let double = Double::start(Provider::Gcs);
    double.state().allowed = "a/".into();
    let mut site = site(&double, &[]).await;
    assert!(site.relay.private("/readyz").starts_with("HTTP/1.1 200"));
    let content = content(PART + 7);
    assert_eq!(site.member.download(hash(&content)).await, None);
    let hash = site.member.upload_and_claim(&content).await;
    assert!(site.member.download(hash).await == Some(content));
    assert_eq!(site.sweep()["steps_failed"], 0);
    site.relay
        .command(&["export", "--database-only", "s3://media/a/backup.tar"]);
    site.relay
        .command(&["import", "--check", "s3://media/a/backup.tar"]);
    let missing = site
        .relay
        .prepare(&["import", "--check", "s3://media/a/none.tar"])
        .output()
        .unwrap();
    assert_eq!(missing.status.code(), Some(65));

    // A missing bucket answers 404 for every object.
    double.state().is_deleted = true;
    assert_eq!(
        site.member.upload(b"data").await.unwrap_err().code(),
        Some(Code::Backpressure)
    );
}

#[tokio::test]
async fn commands_wait_for_a_bucket_that_throttles() {
    let double = Double::start(Provider::Aws);
    let mut site = site(&double, &[]).await;
    site.member.upload_and_claim(b"data").await;
    site.relay.kill();
    for command in [
        &["export", "s3://media/b.tar"][..],
        &["import", "--replace", "s3://media/b.tar"],
    ] {
        let run = |throttled| {
            double.state().seen.clear();
            double.state().throttled = throttled;
            let done = site.relay.prepare(command).output().unwrap();
            let said = String::from_utf8(done.stderr).unwrap();
            assert!(done.status.success(), "{said}");
            said.matches("of 15): the bucket answered 503").count()
        };
        assert_eq!(run(0..0), 0);
        let requests = double.state().seen.len();
        for request in (0..requests).step_by(usual_or_long(4, 1)) {
            assert_eq!(run(request..request + 1), 1);
        }
        assert_eq!(run(0..4), 4);
    }
}

#[tokio::test]
async fn urls_lead_to_the_public_endpoint() {
    let double = Double::start(Provider::Aws);
    let mut site = site(&double, &[]).await;
    let mut restart = async |name, value: &str| {
        site.relay.set(name, value);
        site.restart().await;
        (
            site.relay
                .has_said("probably cannot reach: set DROVER_S3_PUBLIC_ENDPOINT"),
            site.member.put_url(b"data").await,
        )
    };
    assert!(restart("DROVER_PUBLIC_URL", "https://relay.example").await.0);
    let (is_warned, url) = restart("DROVER_S3_PUBLIC_ENDPOINT", "https://files.example/").await;
    assert!(!is_warned && url.starts_with("https://files.example/media/a/"));

    let public = double.at_another_address(None).url;
    assert!(
        restart("DROVER_S3_PUBLIC_ENDPOINT", &public)
            .await
            .1
            .starts_with(&public)
    );
    let hash = site.member.upload(b"data").await.unwrap();
    assert!(site.member.get_url(hash).await.starts_with(&public));
    assert_eq!(site.member.download(hash).await.unwrap(), b"data");

    site.relay
        .set("DROVER_S3_PUBLIC_ENDPOINT", &format!("{public}/media/"));
    let (code, said) = site.relay.kill_and_fail_to_start();
    assert!(
        code == Some(78) && said.contains("leave out the bucket's name"),
        "{said}"
    );
}

#[tokio::test]
async fn a_refusal_is_explained_in_the_log_the_readiness_report_and_commands() {
    let double = Double::start(Provider::Aws);
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
    let tls =
        rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider covers the default versions")
            .with_no_client_auth();
    let tls = tls
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();
    let secure = double.at_another_address(Some(Arc::new(tls)));
    let mut site = site(&double, &[]).await;
    for (name, wrong, right, ahead_s, told) in [
        (
            "AWS_REGION",
            "eu-west-1",
            "us-east-1",
            0,
            "400 AuthorizationHeaderMalformed: set AWS_REGION to us-east-1",
        ),
        (
            "AWS_REGION",
            "us-east-1",
            "us-east-1",
            3600,
            "403 RequestTimeTooSkewed: the bucket's clock differs by 3",
        ),
        (
            "AWS_SECRET_ACCESS_KEY",
            "wrong",
            crate::double::SECRET,
            0,
            "403 SignatureDoesNotMatch: check AWS_SECRET_ACCESS_KEY",
        ),
        (
            "AWS_ACCESS_KEY_ID",
            "wrong",
            crate::double::KEY_ID,
            0,
            "403 InvalidAccessKeyId: check AWS_ACCESS_KEY_ID",
        ),
        (
            "WEALD_RELAY_STORAGE_URL",
            "s3://other",
            "s3://media",
            0,
            "404 NoSuchBucket: create the bucket",
        ),
        (
            "AWS_ENDPOINT_URL_S3",
            &secure.url,
            &secure.url,
            0,
            "certificate authority's file in AWS_CA_BUNDLE",
        ),
    ] {
        double.state().ahead_s = ahead_s;
        site.relay.set(name, wrong);
        site.restart().await;
        let report = site.relay.private_as(TOKEN, "/readyz");
        assert!(
            report.starts_with("HTTP/1.1 503") && report.contains(told),
            "{report}"
        );
        assert_eq!(
            site.member.upload(b"data").await.unwrap_err().code(),
            Some(Code::Backpressure)
        );
        let is_logged = |line: &str| line.contains("request failed") && line.contains(told);
        until(|| site.relay.log().lines().any(is_logged));
        let export = site.relay.prepare(&["export", "backup.tar"]).output().unwrap();
        let said = String::from_utf8(export.stderr).unwrap();
        assert!(export.status.code() == Some(69) && said.contains(told), "{said}");
        site.relay.set(name, right);
    }
    let authority = file(certified.cert.pem().as_bytes());
    site.relay
        .set("AWS_CA_BUNDLE", authority.path().to_str().unwrap());
    site.restart().await;
    assert!(site.relay.private("/readyz").starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_url_lives_as_long_as_announced() {
    let token = file(b"token");
    // Credentials that can be renewed; credentials that cannot; a bucket whose clock is ahead.
    for (lifetimes_s, ahead_s, announced) in [
        (&[600, 3600][..], 0, 900..=900),
        (&[600], 0, 500..=599),
        (&[7200], 600, 900..=900),
    ] {
        let double = Double::start(Provider::Aws);
        double.state().lifetimes_s = lifetimes_s.into();
        double.state().ahead_s = ahead_s;
        let agent = format!("{}/credentials", double.url);
        let env = [
            ("WEALD_RELAY_STORAGE_URL", "s3://media"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &agent),
            (
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
                token.path().to_str().unwrap(),
            ),
        ];
        let mut site = Site::new(&[&double.env()[2..], &env].concat()).await;
        let request = Request::Put {
            workspace: b"",
            group: site.member.group,
            hash: hash(b"data"),
            ciphertext_bytes: 4,
        };
        let answer = site.member.exchange(&request).await;
        let Ok(Response::Upload { url, expires_in_s }) = Response::decode(&answer) else {
            panic!("no URL")
        };
        assert!(announced.contains(&expires_in_s), "{expires_in_s}");
        double.state().ahead_s += expires_in_s as i64 - 30;
        assert_eq!(put(url, b"data"), 200);
        double.state().ahead_s += 60;
        assert_ne!(put(url, b"data"), 200);
    }
}

#[tokio::test]
async fn the_client_asks_for_a_new_url_when_the_store_calls_one_expired() {
    // The first two answer with the two statuses that occur, 403 and 400.
    let providers = [Provider::Aws, Provider::Gcs, Provider::Garage, Provider::R2];
    for provider in providers.into_iter().take(usual_or_long(2, providers.len())) {
        // Clients reach a bucket on which every URL has expired, while the relay reaches one that works.
        let (double, late) = (Double::start(provider), Double::start(provider));
        let mut site = site(&double, &[]).await;
        let hash = site.member.upload(b"data").await.unwrap();
        let objects = store(&double);
        let moved = tokio::task::spawn_blocking(move || objects.run(Job::ExpireStaged));
        assert_eq!(moved.await.unwrap(), Output::Done);
        late.state().ahead_s = 1000;
        site.relay.set("DROVER_S3_PUBLIC_ENDPOINT", &late.url);
        site.restart().await;
        let asked = double.count("HeadObject");
        let (transfer, copy) = (
            site.member.transfer.retries(1),
            site.relay.data.path().join("copy"),
        );
        transfer
            .download(&mut site.member.conn, hash, &copy)
            .await
            .unwrap_err();
        assert_eq!(
            (late.count("GetObject"), double.count("HeadObject") - asked),
            (2, 2),
            "{provider:?}"
        );
    }
}

#[test]
fn chains_are_kept_and_pruned_in_a_bucket() {
    let double = Double::start(Provider::Aws);
    let (relay, place) = (
        drover_test_support::relay::Relay::start(&double.env()),
        "s3://media/a/backups",
    );
    for _ in 0..4 {
        relay.command(&["export", "--chain", place, "--increments", "1", "--keep", "1"]);
    }
    let names = Vec::from_iter(double.state().objects.keys().cloned());
    assert_eq!(names, ["a/backups/000002/0000.tar", "a/backups/000002/0001.tar"]);
    assert!(
        relay
            .command(&["import", "--check", "--chain", place])
            .contains("0001.tar is intact")
    );
}
