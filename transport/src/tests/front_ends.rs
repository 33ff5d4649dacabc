//! Listeners, routes and framings that the binary adds.

use super::*;
use crate::front_end::framing::{Failure, Item};
use crate::{ConnectionLimit, FramedListener, Framing, Handshake, Page, Route, Transport, WebSocketListener};
use bytes::BytesMut;
use drover_engine::Protocol;
use std::assert_matches;
use tungstenite::ClientRequestBuilder;

/// A relay with this front end and no other.
pub(super) fn serve(transport: impl Transport) -> Served {
    let mut address = None;
    let bind = |config| {
        let mut bound = Bound::new(config).unwrap();
        address = bound.listen(transport).ok();
        bound
    };
    let mut served = Served::bound(|_, _| {}, bind);
    served.address = address.unwrap();
    served
}

#[test]
fn a_route_applies_its_own_limits() {
    let route = Route {
        limit: Some(ConnectionLimit::with_share(Some(2), None)),
        subprotocol: Some("chat"),
        text: true,
        gate: Some(Arc::new(|upgrade| match upgrade.header("x-key").next() {
            Some(b"right") => Ok(upgrade.source.into()),
            _ => Err(Page {
                status: "403 Forbidden",
                content_type: "text/plain",
                body: String::new(),
            }),
        })),
        ..Route::new("/chat", Protocol(9))
    };
    let served = serve(WebSocketListener {
        listen: "127.0.0.1:0".into(),
        tls: TlsSource::Off,
        routes: vec![route],
        pages: None,
        handshake_timeout_ms: 60_000,
    });
    let dial = |path: &str, subprotocol: &str, key: &str| {
        let request = ClientRequestBuilder::new(format!("ws://{}{path}", served.address).parse().unwrap());
        match connect(request.with_sub_protocol(subprotocol).with_header("x-key", key)) {
            Err(tungstenite::Error::Http(response)) => Err(response.status().as_u16()),
            other => Ok(other.unwrap().0).inspect(set_timeout),
        }
    };
    assert_eq!(dial("/relay", "chat", "right").err(), Some(404));
    assert_eq!(dial("/chat", "other", "right").err(), Some(400));
    assert_eq!(dial("/chat", "chat", "wrong").err(), Some(403));
    let [mut first, mut second] = [(); 2].map(|()| dial("/chat", "chat", "right").unwrap());
    assert_eq!(dial("/chat", "chat", "right").err(), Some(503));

    first.send(Message::text("written")).unwrap();
    assert_eq!(receive(&mut first), "written");
    first.send(Message::text("code 4400")).unwrap();
    assert_matches!(first.read(), Ok(Message::Close(Some(close))) if close.code == 4400.into());
    second.send(Message::text("limit 3")).unwrap();
    second.send(Message::text("four")).unwrap();
    served.until(|counts| counts.oversize == 1);
}

/// Lines of text. The first one is the handshake.
struct Lines;

impl Framing for Lines {
    fn handshake(&mut self, data: &mut BytesMut, reply: &mut Vec<u8>) -> Handshake {
        let Ok(Some(_)) = self.next(data) else {
            return Handshake::Partial;
        };
        reply.extend(b"welcome\n");
        Handshake::Open {
            target: "".into(),
            identity: None,
        }
    }

    fn next(&mut self, data: &mut BytesMut) -> Result<Option<Item>, Failure> {
        let end = data.iter().position(|byte| *byte == b'\n');
        Ok(end.map(|end| Item::Message(data.split_to(end + 1).freeze().slice(..end).into())))
    }

    fn write(&mut self, message: &[u8], wire: &mut Vec<u8>) {
        wire.extend([message, b"\n"].concat());
    }
}

#[test]
fn another_framing_carries_the_same_messages() {
    let served = serve(FramedListener {
        listen: "127.0.0.1:0".into(),
        protocol: Protocol(9),
        limit: ConnectionLimit::with_share(Some(1), None),
        handshake_timeout_ms: 60_000,
        framing: Arc::new(|| Box::new(Lines)),
    });
    let lines = format!("{}\n{}", "x".repeat(100_000), "short\n".repeat(100));
    let exchange = |text: &str| {
        std::io::read_to_string(http::send_raw(served.address, text.as_bytes()).unwrap()).unwrap()
    };
    assert!(exchange(&format!("hello\n{lines}close\n")) == format!("welcome\n{lines}bye\n"));
    served.until(|counts| counts.sockets == 0);
    let _only = TcpStream::connect(served.address).unwrap();
    assert_eq!(exchange(""), "");
}

#[test]
fn the_shard_loop_names_no_front_end() {
    let mut folders = vec![std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/shard")];
    while let Some(folder) = folders.pop() {
        for path in std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            if path.is_dir() {
                folders.push(path);
            } else if !path.ends_with("fake.rs") {
                let text = std::fs::read_to_string(&path).unwrap().to_lowercase();
                let words: Vec<_> = text.split(|c: char| !c.is_alphanumeric()).collect();
                for name in [
                    "quic",
                    "webtransport",
                    "websocket",
                    "ws",
                    "http",
                    "noise",
                    "federation",
                    "bulk",
                ] {
                    assert!(!words.contains(&name), "{} names {name}", path.display());
                }
            }
        }
    }
}

/// Were it closed sooner, it would lose the replies that it has queued.
#[test]
fn a_closing_guest_may_discard_as_much_as_an_upgraded_client() {
    use crate::front_end::framing::Framer;
    use crate::shard::connection::{Conn, Node, Phase};
    use crate::shard::sockets::Socket;

    let framer = Framer::WebSocket(Default::default());
    let mut guest = Conn::new(Socket::Stream(()), framer, Phase::Closing, Default::default());
    guest.client_node = Node::Other;

    assert!(guest.count_discarded(2 << 20));
    assert!(!guest.count_discarded(1));
}
