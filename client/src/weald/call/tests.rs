//! A call in which nobody speaks. The tests move its time of activity back, in place of waiting.

#![expect(clippy::unwrap_used)]

use super::*;
use crate::{Endpoint, RelayUrl};
use drover_wire::weald::frame::Wake;
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

/// Offers a call to a server that only answers pings. Also returns the kinds of the CALL frames that it gets.
async fn offer() -> (Call, UnboundedReceiver<u8>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url: RelayUrl = format!("ws://{}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let (report, kinds) = unbounded_channel();
    tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.unwrap();
        let mut socket = tokio_tungstenite::accept_async(tcp).await.unwrap();
        let pong = encode(&Frame::Wake(Wake::Capability {
            enabled: false,
            register_url: "",
        }));
        while let Some(Ok(message)) = socket.next().await {
            match Frame::decode(&message.into_data()) {
                Ok(Frame::Call { kind, .. }) => _ = report.send(kind),
                Ok(Frame::Wake(Wake::Query)) => _ = socket.send(Message::Binary(pong.clone())).await,
                _ => {}
            }
        }
    });

    let connection = Connection::open(&Endpoint::from(url)).await.unwrap();
    let call = Call::join(connection, CallId([1; 16]), GroupId([2; 32]), 1, OFFER, b"");
    (call.await.unwrap(), kinds)
}

#[tokio::test]
async fn a_silent_call_is_joined_again_once_while_its_listener_keeps_being_cancelled() {
    let (mut call, mut kinds) = offer().await;
    call.active_at -= KEEP_ALIVE;

    let began = Instant::now();
    while kinds.len() < 2 {
        assert!(began.elapsed() < KEEP_ALIVE, "the call is not kept alive");
        let listened = timeout(Duration::from_millis(1), call.next()).await;
        assert!(listened.is_err(), "{listened:?}");
    }
    call.leave(b"").await.unwrap().sync().await.unwrap();

    assert_eq!(
        Vec::from_iter(std::iter::from_fn(|| kinds.try_recv().ok())),
        [OFFER, ANSWER, BYE]
    );
}

#[tokio::test]
async fn a_speaker_joins_again_only_after_a_silence() {
    let (mut call, mut kinds) = offer().await;
    for (seq, silence_s) in (0..).zip([16, 16, 121, 0]) {
        call.active_at -= Duration::from_secs(silence_s);
        call.send([0; 4], seq, b"speech").await.unwrap();
    }
    call.leave(b"").await.unwrap().sync().await.unwrap();

    assert_eq!(
        Vec::from_iter(std::iter::from_fn(|| kinds.try_recv().ok())),
        [OFFER, ANSWER, BYE]
    );
}
