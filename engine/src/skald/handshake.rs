//! A connection before it belongs to a namespace: the challenge and its answer.

use super::context::Context;
use super::control::Command;
use super::session::{Session, Stage, outbound};
use crate::core::ConnId;
use drover_wire::skald::{Code, Frame, Login, NamespaceId, pipe, proto};

/// A verified first message, on its way to the shard that owns its namespace.
pub(super) struct Admission {
    pub(super) namespace: NamespaceId,
    pub(super) command: Command,
}

/// Starts the session of a connection that upgraded with this path and query.
pub(super) fn challenge(conn: ConnId, target: &str, cx: &mut Context) {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let nonce = cx.random();
    let config = &cx.shard.config;
    let is_pipe = path == pipe::PATH;
    let may_create = config.namespace_token.as_ref().is_none_or(|token| {
        // `blake3::Hash` compares in constant time.
        token_in(query).is_some_and(|given| blake3::hash(&given) == blake3::hash(token.as_bytes()))
    });

    let challenge = if is_pipe {
        pipe::challenge(&nonce)
    } else {
        Frame::Challenge(proto::Challenge { nonce: nonce.into() }).to_vec()
    };
    cx.fx.message_limit(conn, config.frame_bytes_max);
    cx.fx.send(conn, outbound([challenge]));

    let deadline = cx.now.mono + config.challenge_timeout_ms;
    cx.shard.sessions.insert(
        conn,
        Session::new(Stage::Challenged { nonce, may_create }, is_pipe, deadline),
    );
    cx.arm(conn);
}

impl Admission {
    /// Checks a connection's first message, a login or a pipe's hello, against the `nonce` of its challenge.
    pub(super) fn verify(
        message: &[u8],
        nonce: &[u8; 32],
        is_pipe: bool,
        may_create: bool,
    ) -> Result<Self, Code> {
        if is_pipe {
            let hello = pipe::Hello::verify(message, nonce).ok_or(Code::BadRequest)?;
            return Ok(Self {
                namespace: hello.namespace,
                command: Command::OpenPipe(hello),
            });
        }
        let login = Login::verify(message, nonce)?;
        Ok(Self {
            namespace: login.namespace,
            command: Command::Login { login, may_create },
        })
    }
}

/// The percent-decoded `token` parameter.
fn token_in(query: &str) -> Option<Vec<u8>> {
    let token = query.split('&').find_map(|pair| pair.strip_prefix("token="))?;
    Some(percent_encoding::percent_decode_str(token).collect())
}
