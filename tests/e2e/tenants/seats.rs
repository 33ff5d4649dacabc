//! The limit on devices, as an operator and the Rust library meet it (docs/operating/hosting.md).

use super::{TOKEN, connect, found, show};
use drover_client::invites::{InviteDraft, create_invite, revoke_invite};
use drover_client::joining::{Reservation, SealedBundle};
use drover_client::wire::error::Code;
use drover_client::{Connection, Identity};
use drover_test_support::relay::Relay;

#[tokio::test]
async fn a_host_learns_of_the_limit_on_devices_and_goes_on() {
    let relay = Relay::start(&[TOKEN]);
    let team = found(&relay).await;
    let (root, founder) = &team;
    let draft = InviteDraft {
        root: *root,
        seats: 2,
        life_ms: 3_600_000,
        capabilities: Vec::new(),
        update_pub: [7; 32],
        bundles: vec![SealedBundle {
            group: *root,
            epoch: 1,
            ct: b"sealed".to_vec().into(),
        }],
    };
    relay.command(&["workspace", "set", "team", "--devices", "2"]);
    let mut host = connect(&relay, &team).await.unwrap();
    let invite = create_invite(&mut host, founder, &draft).await.unwrap();
    let join = async || {
        let mut guest = Connection::open(&relay.endpoint()).await.unwrap();
        Reservation::reserve(&mut guest, invite.token, &invite.code, &Identity::generate()).await
    };

    join().await.unwrap();
    let guests_error = join().await.err().unwrap();
    assert_eq!(guests_error.code(), Some(Code::SeatsExhausted));
    assert!(guests_error.refusal().unwrap().detail.is_empty());
    assert!(guests_error.to_string().contains("limit on devices"));

    let error = create_invite(&mut host, founder, &draft).await.err().unwrap();
    assert_eq!(error.refusal().unwrap().limit(), Some(2));
    assert!(error.is_final() && error.retry_after_s().is_none());
    assert!(error.to_string().contains("remove a device"), "{error}");

    let shown = show(&relay);
    assert_eq!(shown["limits"]["devices"], 2);
    assert_eq!(shown["refusals"]["workspace_devices"], 2);
    assert_eq!(shown["failures"]["joins"]["workspace_device_limit"], 1);

    revoke_invite(&mut host, invite.token).await.unwrap();
    create_invite(&mut host, founder, &draft).await.unwrap();
}
