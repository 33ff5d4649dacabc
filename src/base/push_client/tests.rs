//! Tests the client against push gateways that close connections, refuse requests and stop responding.

use super::*;
use std::assert_matches;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const TIMEOUT: Duration = Duration::from_secs(20);
const HTTP2: Options = Options {
    http2_only: true,
    proxy: None,
};

async fn listen() -> (TcpListener, Request<Bytes>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let request = Request::post(format!("http://{}/", listener.local_addr().unwrap()));
    (listener, request.body(Bytes::from("$")).unwrap())
}

async fn read_request(stream: &mut TcpStream) {
    while stream.read_u8().await.unwrap() != b'$' {}
}

/// Answers the first request of each connection, and closes it at the second.
async fn answer_once(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            read_request(&mut stream).await;
            stream
                .write_all(b"HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n")
                .await
                .unwrap();
            let _ = stream.read_u8().await;
        });
    }
}

#[tokio::test]
async fn only_a_reused_connection_that_closes_is_retried() {
    let (listener, request) = listen().await;
    tokio::spawn(async move {
        read_request(&mut listener.accept().await.unwrap().0).await;
        answer_once(listener).await;
    });
    let client = PushClient::new(Options::default()).unwrap();
    assert_eq!(
        client.post(request.clone(), TIMEOUT).await.unwrap_err(),
        Error::NoResponse
    );
    for _ in 0..6 {
        assert_eq!(client.post(request.clone(), TIMEOUT).await.unwrap().status(), 202);
    }
}

#[tokio::test]
async fn a_pooled_connection_that_has_never_answered_counts_as_reused() {
    let (listener, request) = listen().await;
    tokio::spawn(answer_once(listener));
    let client = PushClient::new(Options::default()).unwrap();
    for _ in 0..4 {
        assert_eq!(client.post(request.clone(), TIMEOUT).await.unwrap().status(), 202);
        client.answered().clear();
        // Lets the connection return to the pool.
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn after_a_silent_tls_handshake_the_next_address_comes_first() {
    let (silent, _) = listen().await;
    let request = Request::post(format!("https://{}/", silent.local_addr().unwrap()));
    let (client, request) = (
        PushClient::new(Options::default()).unwrap(),
        request.body(Bytes::new()).unwrap(),
    );
    let post = || client.post(request.clone(), Duration::ZERO);
    assert_matches!(
        tokio::join!(post(), post()),
        (Err(Error::Connect(_)), Err(Error::Connect(_)))
    );
    let addresses = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    // Two attempts each.
    assert_eq!(client.resolver.rotate(addresses.into())[0].port(), 3);
}

/// Serves one HTTP/2 connection, handing every request to `answer`.
async fn serve_h2(listener: &TcpListener, answer: fn(h2::server::SendResponse<Bytes>)) {
    let stream = listener.accept().await.unwrap().0;
    let mut connection = h2::server::handshake(stream).await.unwrap();
    tokio::spawn(async move {
        while let Some(Ok((_request, respond))) = connection.accept().await {
            answer(respond);
        }
    });
}

fn accept(mut respond: h2::server::SendResponse<Bytes>) {
    respond.send_response(Response::new(()), true).unwrap();
}

/// Sends 20 requests at once, which must all succeed.
async fn burst(request: Request<Bytes>) {
    let client = PushClient::new(HTTP2).unwrap();
    let posts = (0..20).map(|_| client.post(request.clone(), TIMEOUT));
    for response in futures_util::future::join_all(posts).await {
        assert_eq!(response.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn a_burst_shares_a_connection_that_allows_one_stream() {
    let (listener, request) = listen().await;
    tokio::spawn(async move {
        let stream = listener.accept().await.unwrap().0;
        drop(listener);
        // Its settings come only after the first request, as they do over a network.
        let mut sent = [0; 4096];
        while !sent.contains(&b'$') {
            stream.peek(&mut sent).await.unwrap();
            tokio::task::yield_now().await;
        }
        let mut server = h2::server::Builder::new();
        let mut connection = server.max_concurrent_streams(1).handshake(stream).await.unwrap();
        while let Some(Ok((_request, respond))) = connection.accept().await {
            accept(respond);
        }
    });
    burst(request).await;
}

#[tokio::test]
async fn refused_streams_are_sent_again_on_one_new_connection() {
    let (listener, request) = listen().await;
    tokio::spawn(async move {
        serve_h2(&listener, |mut respond| {
            respond.send_reset(h2::Reason::REFUSED_STREAM)
        })
        .await;
        serve_h2(&listener, accept).await;
    });
    burst(request).await;
}

#[tokio::test]
async fn a_silent_http2_connection_is_not_used_again() {
    let (listener, request) = listen().await;
    tokio::spawn(async move {
        serve_h2(&listener, std::mem::forget).await;
        serve_h2(&listener, accept).await;
    });
    let client = PushClient::new(HTTP2).unwrap();
    let first = client.post(request.clone(), Duration::from_secs(3)).await;
    assert_eq!(first.unwrap_err(), Error::NoResponse);
    assert_eq!(client.post(request, TIMEOUT).await.unwrap().status(), 200);
}

#[tokio::test]
async fn an_idle_http2_connection_is_pinged() {
    let (listener, request) = listen().await;
    let client = PushClient::with_ping(HTTP2, Duration::from_millis(200), TIMEOUT).unwrap();
    let server = async {
        let mut stream = listener.accept().await.unwrap().0;
        stream.read_exact(&mut [0; 24]).await.unwrap();
        let mut head = [0; 9];
        // Until a PING frame. HEADERS are answered with SETTINGS and `:status: 200`.
        while head[3] != 6 {
            stream.read_exact(&mut head).await.unwrap();
            stream.read_exact(&mut vec![0; head[2].into()]).await.unwrap();
            if head[3] == 1 {
                stream
                    .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 1, 1, 5, 0, 0, 0, 1, 0x88])
                    .await
                    .unwrap();
            }
        }
        stream
    };
    let (pinged, response) = tokio::join!(timeout(TIMEOUT, server), client.post(request, TIMEOUT));
    assert!(pinged.is_ok() && response.is_ok());
}

#[test]
fn a_retry_date_is_relative_to_the_gateways_clock() {
    let mut headers = HeaderMap::new();
    headers.insert(header::DATE, "Wed, 21 Oct 2015 07:28:00 GMT".parse().unwrap());
    headers.insert(
        header::RETRY_AFTER,
        "Wed, 21 Oct 2015 07:28:07 GMT".parse().unwrap(),
    );
    assert_eq!(retry_after(&headers), Some(Duration::from_secs(7)));
}
