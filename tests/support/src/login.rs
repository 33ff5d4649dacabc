//! The two frames of a Weald login, for tests that write to a socket of their own. The relay answers the first with
//! CONNECT_ACK and AUTH_CHALLENGE, and the second with AUTH_ACK.

use drover_client::Identity;
use drover_client::clock::now_ms;
use drover_client::connection::encode;
use drover_client::wire::frame::{Frame, List32Buf, PROTOCOL_VERSION};
use drover_client::wire::id::GroupId;

/// A CONNECT for these groups.
pub fn connect(groups: &[GroupId]) -> Vec<u8> {
    let groups: List32Buf = groups.iter().copied().collect();
    let connect = Frame::Connect {
        version: PROTOCOL_VERSION,
        groups: groups.as_list(),
        sent_at_ms: now_ms(),
    };
    encode(&connect).into()
}

/// The AUTH that answers a frame, which must be an AUTH_CHALLENGE.
#[track_caller]
pub fn auth(device: &Identity, challenge: &[u8]) -> Vec<u8> {
    let Ok(Frame::AuthChallenge { challenge }) = Frame::decode(challenge) else {
        panic!("no challenge: {challenge:x?}");
    };
    let auth = Frame::Auth {
        device_key: device.public(),
        signature: device.sign(challenge),
    };
    encode(&auth).into()
}
