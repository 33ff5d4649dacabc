//! Skald frames, logins and the pipe handshake.

use crate::random::Rng;
use drover_wire::id::{PublicKey, Signature};
use drover_wire::skald::{Device, Frame, Login, NamespaceId, Role, Sealed, pipe};

/// The hot-path parser agrees with prost, what decodes survives encoding, and no unsigned input logs in.
pub fn run(input: &[u8]) {
    let decoded = Frame::decode(input).ok().flatten();
    if let Some(sealed) = Sealed::parse(input) {
        assert_eq!(decoded.as_ref().map(Frame::to_vec), Some(sealed.to_vec()));
    }
    if let Some(frame) = decoded {
        assert_eq!(Frame::decode(&frame.to_vec()), Ok(Some(frame)));
    }
    assert!(Login::verify(input, &[1; 32]).is_err());
    assert_eq!(pipe::Hello::verify(input, &[1; 32]), None);
}

/// A message, or a login or pipe handshake with a wrong signature.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let (key, namespace, signature) = (PublicKey([0; 32]), NamespaceId([200; 32]), Signature([0; 64]));
    let len = *rng.pick(&[0, 1, 77, 127, 128]);
    match rng.below(6) {
        0 => Login {
            namespace,
            key,
            role: Role::Client(Device::ios("token")),
        }
        .frame(signature)
        .to_vec(),
        1 => pipe::Hello {
            connection_id: [2; 32],
            key,
            dest: [3; 32],
            namespace,
        }
        .encode(&signature),
        kind => Sealed {
            ciphertext: &rng.bytes(len),
            nonce: [4; 12],
            peer: key,
            live: kind > 3,
        }
        .to_vec(),
    }
}
