//! A race of HANDSHAKEs, for the tests of each way to a relay.

use crate::wait::soon;
use drover_client::Connection;
use drover_client::wire::id::GroupId;
use drover_client::wire::weald::frame::Frame;
use std::assert_matches;

/// Lets the members subscribe to an empty group and publish in turn, without waiting for the answers. Each of them must
/// then get all numbers in order.
pub async fn assert_a_race_keeps_the_order(members: &mut [Connection], group: GroupId) {
    for member in members.iter_mut() {
        member.subscribe(group, 0).await.expect("a subscription");
    }

    let count = 20 * members.len();
    for n in 0..count {
        let frame = Frame::Handshake {
            group,
            seq: 0,
            message: &n.to_be_bytes(),
        };
        members[n % members.len()]
            .send(&frame)
            .await
            .expect("an open connection");
    }

    for member in members {
        for expected in 0..count as u64 {
            let incoming = soon(member.recv()).await.expect("an open connection");
            let frame = incoming.frame();
            assert_matches!(frame, Ok(Frame::Handshake { seq, .. }) if seq == expected,
                "{frame:?} came instead of {expected}"
            );
        }
    }
}
