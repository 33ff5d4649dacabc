//! What Skald sends to other nodes: a verified connection, and requests to a namespace's owner.

use super::control::Command;
use super::handshake::Admission;
use crate::core::codec;
use bytes::Bytes;
use drover_wire::id::PublicKey;
use drover_wire::skald::pipe::Hello;
use drover_wire::skald::{Device, Login, NamespaceId, Role};
use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};

/// The largest encoded `Verified` or `Rpc` that is accepted from another node. It is twice the longest push token,
/// which is their only field of variable length.
const BYTES_MAX: usize = 8 << 10;

type Id = ByteArray<32>;

/// A connection's login or pipe hello, as it is forwarded to another node. It has no signature, because the accepting
/// node has checked that.
#[derive(Encode, Decode)]
struct Verified {
    #[n(0)]
    namespace: Id,
    #[n(1)]
    key: Id,
    #[n(2)]
    purpose: Purpose,
}

#[derive(Encode, Decode)]
enum Purpose {
    /// The agent's login. The flag is true if the agent may create its namespace.
    #[n(0)]
    Agent(#[n(0)] bool),
    #[n(1)]
    Client(#[n(0)] PushAddress),
    #[n(2)]
    Pairing {
        #[n(0)]
        address: PushAddress,
        #[n(1)]
        x25519: Id,
        #[n(2)]
        token: Id,
    },
    #[n(3)]
    Pipe {
        #[n(0)]
        connection_id: Id,
        #[n(1)]
        dest: Id,
    },
}

/// A platform and its push token.
#[derive(Encode, Decode)]
struct PushAddress(#[n(0)] i32, #[n(1)] String);

impl PushAddress {
    fn new(device: Device) -> Self {
        Self(device.platform.into(), device.token)
    }

    /// Returns `None` if the platform's number is unknown.
    fn into_device(self) -> Option<Device> {
        let Self(platform, token) = self;
        Some(Device {
            platform: platform.try_into().ok()?,
            token,
        })
    }
}

impl Admission {
    /// Encodes this verified first message for the node that owns its namespace.
    pub(super) fn encode(self) -> Bytes {
        let (key, purpose) = match self.command {
            Command::Login { login, may_create } => match login.role {
                Role::Agent => (login.key, Purpose::Agent(may_create)),
                Role::Client(device) => (login.key, Purpose::Client(PushAddress::new(device))),
                Role::Pairing {
                    device,
                    x25519,
                    token,
                } => {
                    let purpose = Purpose::Pairing {
                        address: PushAddress::new(device),
                        x25519: x25519.into(),
                        token: token.into(),
                    };
                    (login.key, purpose)
                }
            },
            Command::OpenPipe(hello) => {
                let purpose = Purpose::Pipe {
                    connection_id: hello.connection_id.into(),
                    dest: hello.dest.into(),
                };
                (hello.key, purpose)
            }
            _ => unreachable!("a first message is a login or a pipe's hello"),
        };

        codec::encode(&Verified {
            namespace: self.namespace.0.into(),
            key: key.0.into(),
            purpose,
        })
    }

    /// Decodes an admission from another node. Returns `None` if it is malformed, names an unknown push platform, or
    /// is an agent's login to a namespace that is not its own.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let verified: Verified = codec::decode(bytes, BYTES_MAX)?;
        let namespace = NamespaceId(*verified.namespace);
        let key = PublicKey(*verified.key);

        let login = |role, may_create| Command::Login {
            login: Login { namespace, key, role },
            may_create,
        };
        let command = match verified.purpose {
            Purpose::Agent(_) if namespace != NamespaceId::of(&key) => return None,
            Purpose::Agent(may_create) => login(Role::Agent, may_create),
            Purpose::Client(push_address) => login(Role::Client(push_address.into_device()?), false),
            Purpose::Pairing {
                address,
                x25519,
                token,
            } => {
                let role = Role::Pairing {
                    device: address.into_device()?,
                    x25519: *x25519,
                    token: *token,
                };
                login(role, false)
            }
            Purpose::Pipe { connection_id, dest } => Command::OpenPipe(Hello {
                connection_id: *connection_id,
                key,
                dest: *dest,
                namespace,
            }),
        };
        Some(Self { namespace, command })
    }
}

/// A request to the owner of a namespace. Its reply, [`done`], has no content.
#[derive(Encode, Decode)]
pub(super) enum Rpc {
    /// Asks the owner to delete what has expired in this namespace.
    #[n(0)]
    Sweep(#[n(0)] Id),
    /// Asks the owner to delete a device's push token, because the push service no longer knows it.
    #[n(1)]
    ForgetToken {
        #[n(0)]
        namespace: Id,
        #[n(1)]
        device: Id,
        #[n(2)]
        token: String,
    },
}

impl Rpc {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode(bytes, BYTES_MAX)
    }
}

pub(super) fn done() -> Bytes {
    codec::encode(&())
}
