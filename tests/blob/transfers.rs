//! The directory store's endpoints, the client library and the commands.

use crate::support::*;
use drover_client::wire::weald::error::Code;
use drover_storage::blob::{Access, Grant, ObjectName, UrlSigner};
use drover_test_support::http::Answer;
use drover_test_support::runs::usual_or_long;
use std::fs;
use std::io::{Read as _, Write as _};
use std::sync::mpsc::channel;

#[tokio::test]
async fn objects_come_back_as_they_were_sent() {
    for tls in ["off", "dev"] {
        let mut site = Site::new(&[("WEALD_RELAY_TLS", tls)]).await;
        let (member, mut listing, mut stored) = (&mut site.member, Vec::new(), 0);
        for bytes in [1, 100_000, usual_or_long(3 << 20, PART + 5)] {
            let content = content(bytes);
            let hash = member.upload_and_claim(&content).await;
            assert_eq!(member.put_url(&content).await, "", "it exists");
            assert!(member.download(hash).await == Some(content));
            stored += bytes;
            assert_eq!(member.usage().await, (stored, 0));
            listing.push((hash, bytes as u64));
        }
        listing.sort();
        assert_eq!(
            drover_client::blob::list(&mut member.conn, member.group)
                .await
                .unwrap(),
            listing
        );
    }
}

#[tokio::test]
async fn a_url_allows_only_what_it_was_signed_for() {
    let mut site = Site::new(&[]).await;
    let url = site.member.put_url(b"data").await;
    let other = site.member.put_url(b"else").await;
    let (path, query) = url.split_once('?').unwrap();
    let (base, name) = path.split_once("/blob/").unwrap();
    let signer = UrlSigner::new(
        fs::read(site.relay.data.path().join("blob.key"))
            .unwrap()
            .try_into()
            .unwrap(),
    );
    signer.set_base(base);
    let signed = |access, expires_s| {
        signer.url(&Grant {
            name: ObjectName::parse(name).unwrap(),
            access,
            expires_s,
        })
    };
    for (wrong, status) in [
        (path.to_owned(), 400),
        (url.replace("exp=", "exp=x"), 400),
        (url.replace("ws:relay.example", "."), 400),
        (url.replace("ws:relay.example", "%2e%2e"), 400),
        (url.replace("exp=", "exp=1"), 403),
        (url.replace("len=4", "len=5"), 403),
        (format!("{}{}", &url[..url.len() - 64], "0".repeat(64)), 403),
        (format!("{}?{query}", other.split_once('?').unwrap().0), 403),
        (signed(Access::Get, u64::MAX), 403),
        (signed(Access::Put(4), 1), 403),
    ] {
        assert_eq!(put(&wrong, b"data"), status, "{wrong}");
    }
    assert_eq!(http("GET", &url, "", b"").status, 403);
    assert_eq!(http("DELETE", &url, "", b"").status, 405);
    assert_eq!(http("PUT", &url, "Content-Length: 67108865\r\n", b"").status, 413);
    assert_eq!([put(&url, b"dat"), put(&url, b"datas")], [400; 2]);
    let chunked = |body: &str| http("PUT", &url, "Transfer-Encoding: chunked\r\n", body.as_bytes()).status;
    assert_eq!(
        ["3\r\ndat\r\n0\r\n\r\n", "4\r\ndata\r\n1\r\ns\r\n", "x\r\n"].map(chunked),
        [400; 3]
    );
    let get = || http("GET", &signed(Access::Get, u64::MAX), "", b"");
    assert_eq!(get().status, 404);
    let blobs = site.relay.data.path().join("blobs");
    assert_eq!(fs::read_dir(blobs.join(".incoming")).unwrap().count(), 0);

    site.restart().await;
    assert_eq!(chunked("1\r\nd\r\n3\r\nata\r\n0\r\n\r\n"), 200);
    assert_eq!(get().body, "data");
    fs::rename(&blobs, blobs.with_file_name("away")).unwrap();
    assert_eq!([get().status, put(&url, b"data")], [503; 2]);
}

#[tokio::test]
async fn browsers_get_ranges_and_cors() {
    let mut site = Site::new(&[]).await;
    let hash = site.member.upload(b"0123456789").await.unwrap();
    let url = site.member.get_url(hash).await;
    for (range, status, body, header) in [
        ("2-4", 206, "234", "bytes 2-4/10"),
        ("7-", 206, "789", "bytes 7-9/10"),
        ("-2", 206, "89", "bytes 8-9/10"),
        ("9-18446744073709551615", 206, "9", "bytes 9-9/10"),
        ("10-", 416, "", "bytes */10"),
        ("4-2", 200, "0123456789", "Accept-Ranges: bytes"),
    ] {
        let reply = http("GET", &url, &format!("Range: bytes={range}\r\n"), b"");
        assert_eq!((reply.status, &reply.body[..]), (status, body));
        assert!(reply.head.contains(header) && reply.head.contains("Allow-Origin: *"));
    }
    let head = http("HEAD", &url, "", b"");
    assert!(head.head.contains("Content-Length: 10\r\n") && head.body.is_empty());
    assert!(
        http("OPTIONS", &url, "", b"")
            .head
            .contains("Allow-Methods: GET, HEAD, PUT")
    );
}

#[tokio::test]
async fn an_upload_resumes_where_it_broke() {
    let mut site = Site::new(&[]).await;
    let content = content(3_000_000);
    let url = site.member.put_url(&content).await;
    broken_put(&url, &content, 2_000_000);
    site.restart().await;
    assert_eq!(site.member.download(hash(&content)).await, None);
    let rest = |from| {
        format!(
            "Content-Range: bytes {from}-2999999/3000000\r\nContent-Length: {}\r\n",
            3_000_000 - from
        )
    };
    let gap = http("PUT", &url, &rest(2_000_001), b"");
    assert!(gap.status == 409 && gap.head.contains("Range: bytes=0-1999999\r\n"));

    // A second attempt stalls with its connection open; the third takes over.
    let mut stalled = send("PUT", &url, &(rest(2_000_000) + "Expect: 100-continue\r\n"), b"");
    stalled
        .read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()])
        .unwrap();
    let (sender, progress) = channel();
    site.member.transfer = site
        .member
        .transfer
        .on_progress(move |done, _| sender.send(done).unwrap());
    let hash = site.member.upload(&content).await.unwrap();
    assert!(progress.try_iter().min().unwrap() > 2_000_000);
    stalled.write_all(b"late").unwrap();
    assert_eq!(Answer::read_despite_reset(stalled).status, 409);
    assert!(site.member.download(hash).await == Some(content));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_continues_across_a_relay_crash() {
    let Site {
        relay,
        member,
        founder,
    } = Site::new(&[]).await;
    let mut client = drover_client::Client::builder(relay.endpoint(), founder)
        .groups([member.group])
        .start()
        .unwrap();
    let (content, relay) = (
        content(2 * PART),
        std::sync::Arc::new(std::sync::Mutex::new(relay)),
    );
    let source = file(&content);
    let copy = relay.lock().unwrap().data.path().join("copy");
    for is_upload in [true, false] {
        let (relay, crash, (sender, progress)) = (relay.clone(), std::sync::Once::new(), channel());
        let transfer = member.transfer.clone().retries(8).on_progress(move |done, _| {
            if done > PART as u64 {
                crash.call_once(|| relay.lock().unwrap().kill_and_restart());
            }
            sender.send(done > PART as u64).unwrap();
        });
        if is_upload {
            transfer.upload(&mut client, source.path()).await.unwrap();
        } else {
            transfer
                .download(&mut client, hash(&content), &copy)
                .await
                .unwrap();
        }
        assert!(progress.try_iter().is_sorted(), "the first half moved only once");
    }
    assert!(fs::read(copy).unwrap() == content);
}

#[tokio::test]
async fn an_operators_quota_outlasts_a_restart() {
    let mut site = Site::new(&[]).await;
    for (limit, status, refusal) in [
        ("3", 200, Some(Code::StorageExhausted)),
        ("-1", 400, Some(Code::StorageExhausted)),
        (r#"3, "limit_bytes": null"#, 400, Some(Code::StorageExhausted)),
        ("null", 200, None),
    ] {
        let body = format!(r#"{{"workspace": "ws:relay.example", "limit_bytes": {limit}}}"#);
        assert_eq!(site.operator("POST", "/media/quota", &body).status, status);
        site.restart().await;
        assert_eq!(
            site.member
                .upload(b"four")
                .await
                .err()
                .map(|error| error.code().unwrap()),
            refusal
        );
    }
}

#[test]
fn put_get_and_orphans() {
    let mut relay = relay(&[]);
    let (source, data) = (file(b"sealed"), relay.data.path().to_owned());
    let url = relay.url().to_string();
    let hash = relay.command(&[
        "put",
        source.path().to_str().unwrap(),
        "--url",
        &url,
        "--invite",
        &relay.link,
        &relay.code,
    ]);
    let orphan = format!("ws:gone/{0}/{0}", hash.trim());
    let (path, foreign) = (data.join("blobs").join(&orphan), data.join("blobs/notes.txt"));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&foreign, "not ours").unwrap();
    for _running_then_stopped in 0..2 {
        fs::write(&path, "abc").unwrap();
        assert_eq!(
            relay.command(&["blob", "orphans"]),
            format!("{orphan} 3\nfound 1 orphan(s), 3 bytes\n")
        );
        assert!(path.exists());
        relay.command(&["blob", "orphans", "--delete"]);
        assert!(!path.exists() && foreign.exists());
        relay.kill();
    }
    relay.restart();
    let unauthorised = http(
        "DELETE",
        &format!("http://{}/media/orphans", relay.private_address()),
        "",
        b"",
    );
    assert_eq!(unauthorised.status, 401);
    relay.command(&["get", hash.trim(), "copy"]);
    assert_eq!(fs::read(data.join("copy")).unwrap(), b"sealed");
    assert_eq!(
        relay
            .prepare(&["get", &"0".repeat(64)])
            .output()
            .unwrap()
            .status
            .code(),
        Some(1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxys_passing_page_is_retried_and_never_taken_for_the_stores_answer() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const PAGES: [(u16, &str); 7] = [
        (200, ""),
        (200, "maintenance"),
        (302, ""),
        (400, ""),
        (413, ""),
        (416, ""),
        (404, "not here"),
    ];
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut site = Site::new(&[]).await;
    site.relay.set(
        "DROVER_PUBLIC_URL",
        &format!("http://{}", proxy.local_addr().unwrap()),
    );
    site.restart().await;
    let relay = site.relay.address();
    tokio::spawn(async move {
        let passing = PAGES.into_iter().flat_map(|page| [(page, true); 2]);
        for ((status, body), passes) in passing.chain([(PAGES[1], false), (PAGES[6], false)]) {
            let (mut client, _) = proxy.accept().await.unwrap();
            client.read_u8().await.unwrap();
            let page = format!(
                "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            client.write_all(page.as_bytes()).await.unwrap();
            if !passes {
                // Closing with the request unread would reset the connection.
                let _ = client.read_to_end(&mut Vec::new()).await;
                continue;
            }
            let (mut retry, _) = proxy.accept().await.unwrap();
            let mut relay = tokio::net::TcpStream::connect(&relay).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut retry, &mut relay).await;
        }
    });
    site.member.transfer = site.member.transfer.retries(1);
    for content in PAGES.map(|page| format!("{page:?}").into_bytes()) {
        let hash = site.member.upload(&content).await.unwrap();
        assert_eq!(site.member.download(hash).await, Some(content));
    }
    site.member.transfer = site.member.transfer.retries(0);
    for text in ["maintenance", "not here"] {
        assert!(site.member.upload(b"refused").await.is_err());
        assert_eq!(site.member.transfer.server_text().as_deref(), Some(text));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_passes_a_firewall_that_refuses_content_range() {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    let firewall = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let public_url = format!("http://{}", firewall.local_addr().unwrap());
    let mut site = Site::new(&[]).await;
    site.relay.set("DROVER_PUBLIC_URL", &public_url);
    site.restart().await;
    let (note_refusal, refusals) = channel();
    let relay = site.relay.address();
    tokio::spawn(async move {
        loop {
            let mut client = BufReader::new(firewall.accept().await.unwrap().0);
            let mut head = String::new();
            while client.read_line(&mut head).await.unwrap() > "\r\n".len() {}

            if head.contains("content-range") {
                let refusal = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n";
                note_refusal.send(()).unwrap();
                client.write_all(refusal).await.unwrap();
            } else {
                let mut relay = tokio::net::TcpStream::connect(&relay).await.unwrap();
                relay.write_all(head.as_bytes()).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut relay).await;
            }
        }
    });

    // The library asks about the kept bytes only for a large object.
    let content = vec![7; 1 << 20];
    site.member.transfer = site.member.transfer.retries(0);
    let hash = site.member.upload(&content).await.unwrap();
    assert_eq!(refusals.try_iter().count(), 1);
    assert_eq!(site.member.download(hash).await, Some(content));
}
