//! What a tenant is billed, and the replacement of its first invite (docs/operating/hosting.md).

use super::*;
use drover_client::Founding;

const OBJECT_BYTES: usize = 300_000;
const ENVELOPE_BYTES: usize = 4000;

/// A tenant, and what its client has counted.
#[derive(Clone)]
struct Customer {
    name: &'static str,
    keys: (GroupId, Identity),
    envelopes: u64,
    bytes_in: u64,
    bytes_out: u64,
}

impl Customer {
    async fn found(relay: &Relay, name: &'static str) -> Self {
        let (workspace, device) = relay.found_with(&create(relay, name), &[]).await;
        Self {
            name,
            keys: (workspace.root(), device),
            envelopes: 0,
            bytes_in: 0,
            bytes_out: 0,
        }
    }

    fn path(&self) -> String {
        format!("/workspaces/{}", self.name)
    }

    /// Sends envelopes, uploads an object, leaves a reservation and a URL unused, and uses another URL three times.
    async fn work(&mut self, relay: &Relay, day: u8) {
        let (workspace, group, hash, public) = (&b""[..], self.keys.0, Hash([day; 32]), relay.address());
        let mut connection = connect(relay, &self.keys).await.unwrap();
        for n in 0..3 {
            let envelope = SealedEnvelope::new(group, 1, vec![day * 3 + n; ENVELOPE_BYTES]).unwrap();
            connection.send_envelope(&envelope).await.unwrap();
            self.envelopes += 1;
            self.bytes_in += ENVELOPE_BYTES as u64;
        }
        let put = |hash| Request::Put {
            workspace,
            group,
            hash,
            ciphertext_bytes: OBJECT_BYTES as u64,
        };
        url(&mut connection, put(Hash([100 + day; 32]))).await.unwrap();
        let upload = url(&mut connection, put(hash)).await.unwrap();
        assert_eq!(http(&public, "PUT", &upload, &"x".repeat(OBJECT_BYTES)).0, 200);
        self.bytes_in += OBJECT_BYTES as u64;
        let get = || Request::Get {
            workspace,
            group,
            hash,
        };
        url(&mut connection, get()).await.unwrap();
        let download = url(&mut connection, get()).await.unwrap();
        for header in ["", "", "Range: bytes=1000-50999\r\n"] {
            let answer = http::ask(&public, &format!("GET {download}"), header, "").unwrap();
            self.bytes_out += answer.bytes.len() as u64;
        }
    }

    #[track_caller]
    fn check(&self, document: &Value) {
        let usage = &document["usage"];
        assert_eq!(usage["envelopes"], self.envelopes, "{document}");
        for (field, counted) in [("bytes_in", self.bytes_in), ("bytes_out", self.bytes_out)] {
            let billed = usage[field].as_u64().unwrap();
            assert!(
                counted > 0 && billed.abs_diff(counted) <= counted / 100,
                "{field}: {counted} in {document}"
            );
        }
    }
}

/// A day ends with a save and a crash, or with a shutdown.
#[tokio::test(flavor = "multi_thread")]
async fn a_months_bill_equals_what_the_clients_counted() {
    let (mut relay, other) = (Relay::start(&[TOKEN]), Relay::start(&[TOKEN]));
    let mut stays = Customer::found(&relay, "stays").await;
    let mut moves = Customer::found(&relay, "moves").await;
    let mut leaves = Customer::found(&relay, "leaves").await;
    let born = ask(&relay, "GET", &moves.path(), "", 200);
    for day in 0..8 {
        stays.work(&relay, day).await;
        moves.work(if day <= 4 { &relay } else { &other }, day).await;
        if day <= 5 {
            leaves.work(&relay, day).await;
        }
        if day == 4 {
            let archive = relay.data.path().join("moves.tar");
            let archive = archive.to_str().unwrap();
            relay.command(&["export", "--workspace", "moves", archive]);
            other.command(&["import", "--add", "--from", archive]);
        }
        if day == 5 {
            leaves.check(&ask(&relay, "DELETE", &leaves.path(), "", 202));
            let audited = format!("usage.envelopes={}", leaves.envelopes);
            until(|| relay.has_said("a workspace was removed") && relay.has_said(&audited));
        }
        if day == 1 {
            relay.restart_cleanly();
            continue;
        }
        assert_eq!(
            ask(&relay, "POST", "/export", r#"{"save_totals":true}"#, 200)["totals_saved"],
            true
        );
        if day == 6 {
            relay.kill_and_restart();
        }
    }
    let stayed = ask(&relay, "GET", &stays.path(), "", 200);
    stays.check(&stayed);
    for estimate in ["url_bytes_in", "url_bytes_out"] {
        assert_eq!(stayed["usage"][estimate], 8 * 2 * OBJECT_BYTES);
    }
    let moved = ask(&other, "GET", &moves.path(), "", 200);
    moves.check(&moved);
    assert!(born["created"].is_u64() && moved["created"] == born["created"] && moved["id"] == born["id"]);
    let last = ask(&relay, "DELETE", &leaves.path(), "", 200);
    leaves.check(&last);
    assert!(last["state"] == "deleted" && last["name"] == "leaves", "{last}");
    create(&relay, "leaves");
    assert_ne!(ask(&relay, "GET", &leaves.path(), "", 200)["id"], last["id"]);
    let plotted = &ask(&other, "GET", "/nodes", "", 200)["nodes"][0]["bytes_out"];
    assert!(plotted.as_u64() > Some(moves.bytes_out * 3 / 8), "{plotted}");
}

/// A restore keeps the tenant's id, so the id does not tell the bills of its deletions apart.
#[tokio::test(flavor = "multi_thread")]
async fn each_deletion_of_a_restored_tenant_has_its_own_bill() {
    let relay = Relay::start(&[TOKEN]);
    let mut returns = Customer::found(&relay, "returns").await;
    let path = returns.path();
    returns.work(&relay, 0).await;
    let archive = relay.data.path().join("returns.tar");
    let archive = archive.to_str().unwrap();
    relay.command(&["export", "--workspace", "returns", archive]);

    let delete = |customer: &Customer| {
        customer.check(&ask(&relay, "DELETE", &path, "", 202));
        until(|| http(&relay.private_address(), "GET", &path, "").0 == 404);
        customer.check(&ask(&relay, "GET", &format!("{path}/last-bill"), "", 200));
    };
    delete(&returns);

    // Each restore goes back to the archive's totals. The second one is followed by less work than the first.
    for days in [1..3, 3..4] {
        relay.command(&["import", "--add", "--from", archive]);
        let mut restored = returns.clone();
        for day in days {
            restored.work(&relay, day).await;
        }
        delete(&restored);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_is_billed_while_it_is_open_and_ends_with_a_suspension() {
    const BYTES: usize = 40 << 20;
    let relay = Relay::start(&[TOKEN]);
    let team = found(&relay).await;
    let mut connection = connect(&relay, &team).await.unwrap();
    let (workspace, group, hash) = (&b""[..], team.0, Hash([1; 32]));
    let put = Request::Put {
        workspace,
        group,
        hash,
        ciphertext_bytes: BYTES as u64,
    };
    let upload = url(&mut connection, put).await.unwrap();
    assert_eq!(http(&relay.address(), "PUT", &upload, &"x".repeat(BYTES)).0, 200);
    let download = url(
        &mut connection,
        Request::Get {
            workspace,
            group,
            hash,
        },
    )
    .await
    .unwrap();
    let mut open = http::send(relay.address(), &format!("GET {download}"), "", "").unwrap();
    std::io::Read::read_exact(&mut open, &mut vec![0; 4 << 20]).unwrap();
    until(|| show(&relay)["usage"]["bytes_out"].as_u64() >= Some(3 << 20));
    assert!(show(&relay)["usage"]["bytes_out"].as_u64() < Some(BYTES as u64));

    // The relay checks a running download every few seconds. These small reads keep it running for far longer.
    patch(&relay, json!({ "state": "suspended" }));
    until(|| {
        let _ = std::io::Read::read(&mut open, &mut [0; 16 << 10]);
        show(&relay)["failures"].to_string().contains("transfer_barred")
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_of_an_unfinished_upload_is_billed() {
    let relay = Relay::start(&[TOKEN]);
    let team = found(&relay).await;
    let mut connection = connect(&relay, &team).await.unwrap();
    let put = Request::Put {
        workspace: b"",
        group: team.0,
        hash: Hash([1; 32]),
        ciphertext_bytes: 100 << 20,
    };
    connection
        .send(&Frame::Blob {
            payload: &put.encode(),
        })
        .await
        .unwrap();
    let answer = next(&mut connection).await.unwrap();
    let Ok(Response::Multipart { session, .. }) = Response::decode(&answer) else {
        panic!("no multipart upload")
    };
    let part = Request::MultipartPart {
        session: &session,
        part_number: 2,
        part_bytes: OBJECT_BYTES as u64,
    };
    connection
        .send(&Frame::Blob {
            payload: &part.encode(),
        })
        .await
        .unwrap();
    let answer = next(&mut connection).await.unwrap();
    let Ok(Response::PartUpload { url, .. }) = Response::decode(&answer) else {
        panic!("no URL")
    };
    let billed = || show(&relay)["usage"]["bytes_in"].as_u64().unwrap();
    let (before, target) = (billed(), &url[url.find("/blob/").unwrap()..]);
    assert_eq!(
        http(&relay.address(), "PUT", target, &"x".repeat(OBJECT_BYTES)).0,
        200
    );
    assert_eq!(billed() - before, OBJECT_BYTES as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_invite_is_replaced_until_the_workspace_is_claimed() {
    let relay = Relay::start(&[TOKEN]);
    let lost = create(&relay, "team");
    let before = patch(&relay, json!({ "limits": { "calls": 3 } }));
    assert_eq!(
        before["invite_expires"],
        before["created"].as_u64().unwrap() + 86_400_000
    );
    let printed = relay.command(&["workspace", "invite", "team", "--json"]);
    let printed: Value = printed.parse().unwrap();
    let [link, code] = ["link", "code"].map(|key| printed[key].as_str().unwrap().to_owned());
    assert!(link != lost.link && code != lost.code);
    let after = show(&relay);
    assert!(
        ["id", "created", "limits"]
            .iter()
            .all(|field| after[field] == before[field]),
        "{after}"
    );
    assert!(after["invite_expires"].as_u64() > before["invite_expires"].as_u64());
    let old = Founding::new(
        relay.endpoint(),
        &lost.link.parse().unwrap(),
        &lost.code,
        GroupId([1; 32]),
    );
    let refused = old
        .found(&Identity::generate(), &Identity::generate().public())
        .await;
    assert!(refused.is_err());
    relay.found_with(&Banner { link, code }, &[]).await;
    assert_eq!(show(&relay)["invite_expires"], Value::Null);
    ask(&relay, "POST", "/workspaces/team/invite", "", 409);
}
