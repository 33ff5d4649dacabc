//! The front ends of the federation hub: text messages over WebSocket, and length-prefixed frames on one QUIC stream.

use crate::config::TlsSource;
use crate::front_end::framing::{Failure, Framing, Handshake, Item};
use crate::front_end::quic::{Application, QuicListener};
use crate::front_end::route::Route;
use crate::front_end::ws_listener::WebSocketListener;
use crate::pages::{Page, PublicPages};
use bytes::{Buf, BytesMut};
use drover_engine::federation::{Config, PROTOCOL};
use drover_wire::federation::{ALPN, PATH, SUBPROTOCOL, close};
use std::sync::Arc;

/// A listener for `/federation/v1` and `/healthz`.
pub fn websocket(listen: String, tls: TlsSource, config: &Config) -> WebSocketListener {
    let route = Route {
        message_bytes_max: config.limits.max_frame_bytes as usize,
        subprotocol: Some(SUBPROTOCOL),
        text: true,
        ..Route::new(PATH, PROTOCOL)
    };
    WebSocketListener {
        listen,
        tls,
        routes: vec![route],
        pages: Some(Arc::new(Liveness)),
        handshake_timeout_ms: config.hello_timeout_ms,
    }
}

/// Creates the federation hub's QUIC listener. An edge relay uses the first stream that it opens, and any further one
/// is reset.
pub fn quic(listen: String, tls: TlsSource, config: &Config) -> QuicListener {
    let bytes_max = config.limits.max_frame_bytes as usize;
    let application = Application {
        alpn: ALPN,
        protocol: PROTOCOL,
        framing: Arc::new(move || Box::new(LengthPrefixed { bytes_max })),
        limit: None,
        spare_streams: 4,
    };
    QuicListener {
        name: "federation".into(),
        handshake_timeout_ms: config.hello_timeout_ms,
        idle_timeout_ms: config.idle_timeout_ms,
        error_code: close::TIMEOUT.into(),
        ..QuicListener::new(listen, tls, application)
    }
}

/// Serves `/healthz`.
struct Liveness;

impl PublicPages for Liveness {
    fn page(&self, path: &str, _: Option<&[u8]>) -> Option<Page> {
        let (status, body) = super::http::liveness();
        (path == "/healthz").then(|| Page {
            status,
            content_type: "text/plain; charset=utf-8",
            body: body.into(),
        })
    }
}

/// The size of the length before each frame.
const PREFIX_BYTES: usize = 4;

/// A big-endian `u32` length before each frame. An empty frame opens the stream and is otherwise ignored.
struct LengthPrefixed {
    bytes_max: usize,
}

impl Framing for LengthPrefixed {
    fn handshake(&mut self, data: &mut BytesMut, _: &mut Vec<u8>) -> Handshake {
        if data.is_empty() {
            Handshake::Partial
        } else {
            Handshake::Open {
                target: Box::default(),
                identity: None,
            }
        }
    }

    fn next(&mut self, data: &mut BytesMut) -> Result<Option<Item>, Failure> {
        let Some(prefix) = data.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*prefix) as usize;
        if length > self.bytes_max {
            return Err(Failure::Oversize);
        }
        if data.len() < PREFIX_BYTES + length {
            return Ok(None);
        }

        data.advance(PREFIX_BYTES);
        Ok(Some(match length {
            0 => Item::Part(PREFIX_BYTES),
            _ => Item::Message(data.split_to(length).freeze().into()),
        }))
    }

    fn write(&mut self, message: &[u8], wire: &mut Vec<u8>) {
        wire.extend((message.len() as u32).to_be_bytes());
        wire.extend_from_slice(message);
    }
}
