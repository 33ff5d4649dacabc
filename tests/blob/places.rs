//! The places for transfers, which workspaces share.

use crate::support::*;
use drover_test_support::relay::Banner;
use drover_test_support::wait;
use std::io::Read as _;
use std::net::TcpStream;

/// A sixteenth of the open files.
const PLACES: usize = 16;
/// More than the buffers of a socket hold.
const OBJECT_BYTES: usize = 16 << 20;

/// Begins a download and reads only the status.
fn begin_download(url: &str) -> (TcpStream, String) {
    let mut stream = send("GET", url, "", b"");
    let mut start = [0; 12];
    stream.read_exact(&mut start).unwrap();
    (stream, String::from_utf8_lossy(&start[9..]).into_owned())
}

#[tokio::test]
async fn slow_downloads_give_way_to_a_neighbour_and_count_against_their_workspace() {
    let mut site = Site::new(&[]).await;
    site.relay.kill_and_restart_in("ulimit -n 256");
    let tenant = async |name: &str, content: &[u8]| {
        let created = site
            .operator("POST", "/workspaces", &format!(r#"{{"name":"{name}"}}"#))
            .json();
        let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap().to_owned());
        let (workspace, founder) = site.relay.found_with(&Banner { link, code }, &[]).await;
        let mut member = Member::connect(&site.relay, &founder, workspace.root()).await;
        let hash = member.upload(content).await.unwrap();
        member.get_url(hash).await
    };
    let busy_url = tenant("busy", &vec![7; OBJECT_BYTES]).await;
    let quiet_url = tenant("quiet", b"small").await;

    // An upload frees its place only after its answer, so the last download may have to ask again.
    let mut downloads = Vec::new();
    let mut early_refusals = 0;
    wait::until(|| {
        match begin_download(&busy_url) {
            (stream, status) if status == "200" => downloads.push(stream),
            _ => early_refusals += 1,
        }
        downloads.len() == PLACES
    });
    assert_eq!(begin_download(&busy_url).1, "503");
    assert_eq!(http("GET", &quiet_url, "", b"").body, "small");

    let rest_of = |mut stream: &TcpStream| {
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
        rest.len()
    };
    assert!(
        rest_of(&downloads[PLACES - 1]) < OBJECT_BYTES,
        "the newest was interrupted"
    );
    assert!(rest_of(&downloads[0]) > OBJECT_BYTES, "the oldest is complete");

    let refusals = |name: &str| {
        let document = site.operator("GET", &format!("/workspaces/{name}"), "").json();
        document["refusals"]["transfers"].as_u64().unwrap()
    };
    wait::until(|| refusals("busy") == early_refusals + 2);
    assert_eq!(refusals("quiet"), 0);
    assert_eq!(
        site.relay.metric(r#"drover_refusals_total{limit="transfers"}"#),
        early_refusals + 2
    );
    wait::until(|| site.relay.has_said("a limit refused a client"));
}
