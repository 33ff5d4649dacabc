//! An upload to the blob folder is kept only while its workspace and its record count it.

use crate::support::*;
use drover_client::retention;
use drover_test_support::http::Answer;
use drover_test_support::wait::until;
use drover_wire::id::Hash;
use drover_wire::weald::blob::Request;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

const WORKSPACE: &str = "/workspaces/relay.example";
const HASH: Hash = Hash([7; 32]);
const BYTES: usize = 1000;

/// Begins a PUT of [`BYTES`], and sends all but the last byte once the relay has opened the upload.
fn begin_put(url: &str) -> TcpStream {
    let headers = format!("Content-Length: {BYTES}\r\nExpect: 100-continue\r\n");
    let mut stream = send("PUT", url, &headers, b"");
    stream
        .read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()])
        .unwrap();
    stream.write_all(&[1; BYTES - 1]).unwrap();
    stream
}

/// Sends the last byte, and returns the status.
fn end_put(mut stream: TcpStream) -> u16 {
    stream.write_all(&[1]).unwrap();
    Answer::read_despite_reset(stream).status
}

/// Closes the connection, and waits until the relay has ended the upload.
fn break_put(stream: TcpStream) {
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_ne!(Answer::read_despite_reset(stream).status, 200);
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

impl Site {
    fn folder(&self) -> PathBuf {
        self.relay.data.path().join("blobs")
    }

    fn files(&self) -> Vec<PathBuf> {
        files_below(&self.folder())
    }

    /// The URL or the session for an object of any content.
    async fn reserve(&mut self, hash: Hash, bytes: usize) -> Vec<u8> {
        let request = Request::Put {
            workspace: b"",
            group: self.member.group,
            hash,
            ciphertext_bytes: bytes as u64,
        };
        self.member.ask(&request).await
    }

    async fn upload_url(&mut self, hash: Hash, bytes: usize) -> String {
        String::from_utf8(self.reserve(hash, bytes).await).unwrap()
    }

    async fn part_url(&mut self, session: &[u8]) -> String {
        let request = Request::MultipartPart {
            session,
            part_number: 1,
            part_bytes: BYTES as u64,
        };
        String::from_utf8(self.member.ask(&request).await).unwrap()
    }

    /// Claims the object, after which it can be reserved with another size.
    async fn claim(&mut self) {
        let mut manifest = self.member.manifest(HASH).await;
        manifest.blobs.dedup();
        retention::publish_manifest(&mut self.member.conn, &manifest.signed(&key()))
            .await
            .unwrap();
    }

    /// Removes the object's record, by turning it into a multipart upload and aborting that.
    async fn give_up(&mut self) {
        self.claim().await;
        let session = &self.reserve(HASH, PART + 1).await;
        self.member.ask(&Request::MultipartAbort { session }).await;
        assert_eq!(self.member.usage().await, (0, 0));
    }
}

#[tokio::test]
async fn a_workspace_that_is_deleted_during_its_uploads_leaves_nothing() {
    let mut site = Site::new(&[]).await;
    let ends = begin_put(&site.upload_url(Hash([1; 32]), BYTES).await);
    let breaks = begin_put(&site.upload_url(Hash([2; 32]), BYTES).await);
    break_put(begin_put(&site.upload_url(Hash([3; 32]), BYTES).await));
    let session = site.reserve(HASH, PART + 1).await;
    let part_url = site.part_url(&session).await;
    let part = begin_put(&part_url);

    assert_eq!(site.operator("DELETE", WORKSPACE, "").status, 202);
    until(|| site.operator("GET", WORKSPACE, "").status == 404);
    assert!(site.files().is_empty());

    assert_eq!([end_put(ends), end_put(part)], [403; 2]);
    break_put(breaks);
    assert_eq!(put(&part_url, &[1; BYTES]), 403);
    assert!(site.files().is_empty());
    assert!(!site.folder().join("ws:relay.example").exists());
}

#[tokio::test]
async fn an_upload_that_outlasts_its_record_is_not_kept() {
    let mut site = Site::new(&[]).await;
    let url = site.upload_url(HASH, BYTES).await;
    let (ends, breaks) = (begin_put(&url), begin_put(&url));
    break_put(begin_put(&url));
    site.give_up().await;
    assert_eq!(site.files().len(), 2, "only the open uploads have a file");

    assert_eq!(end_put(ends), 403);
    break_put(breaks);
    assert!(site.files().is_empty());
}

#[tokio::test]
async fn an_upload_that_is_longer_than_its_record_is_not_kept() {
    let mut site = Site::new(&[]).await;
    let longer = begin_put(&site.upload_url(HASH, BYTES).await);
    site.claim().await;
    let url = site.upload_url(HASH, BYTES - 1).await;

    assert_eq!(end_put(longer), 403);
    assert!(site.files().is_empty());
    assert_eq!(put(&url, &[1; BYTES - 1]), 200);
}

#[tokio::test]
async fn a_part_of_an_aborted_upload_is_not_kept() {
    let mut site = Site::new(&[]).await;
    let session = &site.reserve(HASH, PART + 1).await;
    let url = site.part_url(session).await;
    assert_eq!([put(&url, &[1; BYTES]), put(&url, &[1; BYTES])], [200; 2]);

    site.member.ask(&Request::MultipartAbort { session }).await;
    assert_eq!(put(&url, &[1; BYTES]), 403);
    assert!(site.files().is_empty());
}

#[tokio::test]
async fn broken_uploads_of_one_name_keep_one_file() {
    let mut site = Site::new(&[]).await;
    let mut urls = Vec::new();
    for bytes in [BYTES, 2 * BYTES, 3 * BYTES] {
        urls.push((site.upload_url(HASH, bytes).await, bytes));
        site.claim().await;
    }
    for (url, bytes) in &urls {
        broken_put(url, &vec![1; *bytes], bytes - BYTES / 2);
    }
    assert_eq!(site.files().len(), 1);

    // Only an upload that is longer than that file can resume from it.
    let received = |(url, bytes): &(String, usize)| {
        let headers = format!("Content-Range: bytes */{bytes}\r\nContent-Length: 0\r\n");
        let answer = http("PUT", url, &headers, b"");
        (answer.status, answer.head.contains("Range: bytes=0-"))
    };
    assert_eq!(received(&urls[0]), (308, false));
    assert_eq!(received(&urls[2]), (308, true));
}

#[tokio::test]
async fn a_slow_upload_keeps_its_reservation_and_ends_despite_a_suspension() {
    let mut site = Site::new(&[("WEALD_RELAY_MEDIA_UNCLAIMED_GRACE_SECONDS", "0")]).await;
    let slow = begin_put(&site.upload_url(HASH, BYTES).await);
    break_put(begin_put(&site.upload_url(Hash([1; 32]), BYTES).await));

    site.sweep();
    assert_eq!(site.member.usage().await, (0, BYTES));
    assert_eq!(
        site.files().len(),
        1,
        "the broken upload has gone with its record"
    );

    let suspended = site.operator("PATCH", WORKSPACE, r#"{"state":"suspended"}"#);
    assert_eq!((suspended.status, end_put(slow)), (200, 200));
}

#[tokio::test]
async fn a_repeated_upload_leaves_an_object_without_a_record_as_it_is() {
    let mut site = Site::new(&[]).await;
    let url = site.upload_url(HASH, BYTES).await;
    site.give_up().await;
    let name = url.split_once("/blob/").unwrap().1.split_once('?').unwrap().0;
    let path = site.folder().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, [2; BYTES]).unwrap();

    break_put(begin_put(&url));
    assert_eq!(end_put(begin_put(&url)), 200);
    assert_eq!(fs::read(&path).unwrap(), [2; BYTES]);
    assert_eq!(site.files(), [path]);
}
