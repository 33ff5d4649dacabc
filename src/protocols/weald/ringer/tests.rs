//! Tests the requests against a scripted HTTP server.

use super::concurrency::LIMIT_MIN;
use super::gateway::{DEADLINE, pause};
use super::*;
use crate::base::push_client::{Options, PushClient};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use drover_engine::weald::wake::Category;
use drover_test_support::wait::Wait;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// A timeout that no passing test reaches.
const TIMEOUT: Duration = Duration::from_secs(20);
/// A deadline that a test waits out. It leaves a busy machine the time for the requests that do not hang.
const SHORT_DEADLINE: Duration = Duration::from_secs(4);
const WAIT: Wait = Wait::USUAL.at_most_s(TIMEOUT.as_secs()).every_ms(2);
const BEARER: &str = "ringer-bearer-42";

/// How the fake push gateway handles the next request.
#[derive(Clone, Copy)]
enum Do {
    Answer(u16),
    Empty(u16),
    Pause(u16, &'static str),
    Hang,
}

/// A request that the fake push gateway received.
struct Got {
    path: String,
    headers: HeaderMap,
    body: String,
}

#[derive(Clone)]
struct Double {
    script: Arc<Mutex<Vec<Do>>>,
    got: UnboundedSender<Got>,
}

async fn answer(State(double): State<Double>, request: Request<Body>) -> Response {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, 1 << 16).await.unwrap();
    let next = double.script.lock().unwrap().pop().unwrap_or(Do::Answer(202));
    let _ = double.got.send(Got {
        path: head.uri.path().to_owned(),
        headers: head.headers,
        body: String::from_utf8(body.to_vec()).unwrap(),
    });
    match next {
        Do::Answer(status) => (StatusCode::from_u16(status).unwrap(), "said").into_response(),
        Do::Empty(status) => StatusCode::from_u16(status).unwrap().into_response(),
        Do::Pause(status, after) => (
            StatusCode::from_u16(status).unwrap(),
            [(header::RETRY_AFTER, after)],
        )
            .into_response(),
        Do::Hang => std::future::pending().await,
    }
}

/// A fake push gateway that follows a script and then answers 202, and a [`Ringer`] that posts to it.
struct Bench {
    ringer: Arc<Ringer>,
    got: UnboundedReceiver<Got>,
    notices: UnboundedReceiver<Notice>,
    posting: Posting,
}

async fn bench(script: &[Do], bearer: bool, deadline: Duration) -> Bench {
    let (tell, got) = unbounded_channel();
    let double = Double {
        script: Arc::new(Mutex::new(script.iter().rev().copied().collect())),
        got: tell,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v1/wake", listener.local_addr().unwrap());
    let router = Router::new().fallback(answer).with_state(double);
    tokio::spawn(async move { axum::serve(listener, router).await });
    let (ringer, notices, posting) = start(&url, bearer, deadline);
    Bench {
        ringer,
        got,
        notices,
        posting,
    }
}

fn start(url: &str, bearer: bool, deadline: Duration) -> (Arc<Ringer>, UnboundedReceiver<Notice>, Posting) {
    let gateway = Gateway {
        url: url.parse().unwrap(),
        bearer: bearer.then(|| HeaderValue::from_static("Bearer ringer-bearer-42")),
        deadline,
        client: PushClient::new(Options::default()).unwrap(),
    };
    let ringer = Ringer::new(vec![Outlet::new(Queue::new(64, 0), gateway)], 1);
    let (notify, notices) = unbounded_channel();
    let posting = Posting::start(ringer.clone(), move |notice| drop(notify.send(notice)));
    (ringer, notices, posting.unwrap())
}

fn unknown(n: u8) -> Notice {
    let Wake { realm, handle, .. } = wake(n, Category::Message);
    Notice::UnknownHandle { realm, handle }
}

fn lost(count: u64) -> Notice {
    let realm = RealmId("ws:one".into());
    Notice::Lost { realm, count }
}

fn wake(n: u8, category: Category) -> Wake {
    Wake {
        realm: RealmId("ws:one".into()),
        handle: WakeHandle([n; 16]),
        category,
    }
}

async fn within<T>(what: impl Future<Output = Option<T>>) -> T {
    WAIT.soon(what).await.expect("it goes on")
}

/// Waits until the counters satisfy `is`.
async fn counted(ringer: &Ringer, is: impl Fn(&WakeCounts) -> bool) -> WakeCounts {
    WAIT.eventually(async || Some(ringer.counted()).filter(&is)).await
}

/// The exact body and headers, with and without a bearer token.
#[tokio::test(flavor = "multi_thread")]
async fn the_request_is_exactly_this() {
    for with_bearer in [true, false] {
        let mut b = bench(&[], with_bearer, TIMEOUT).await;
        for (category, name, bytes) in [
            (Category::Message, "message", 66),
            (Category::Call, "call", 63),
            (Category::Handshake, "handshake", 68),
        ] {
            b.ringer.push(vec![wake(0xab, category)]);
            let got = within(b.got.recv()).await;
            assert_eq!(got.path, "/v1/wake");
            let handle = "ab".repeat(16);
            assert_eq!(
                got.body,
                format!(r#"{{"handle":"{handle}","category":"{name}"}}"#)
            );
            assert_eq!(got.body.len(), bytes);
            assert_eq!(got.headers[header::CONTENT_TYPE], "application/json");
            let bearer = got
                .headers
                .get(header::AUTHORIZATION)
                .map(|v| v.to_str().unwrap());
            assert_eq!(bearer, with_bearer.then_some(format!("Bearer {BEARER}").as_str()));
            let mut names: Vec<_> = got.headers.keys().map(|name| name.as_str()).collect();
            names.retain(|name| *name != "authorization");
            names.sort_unstable();
            assert_eq!(names, ["content-length", "content-type", "host"]);
        }
        let counted = counted(&b.ringer, |c| c.sent == 3).await;
        assert_eq!((counted.failed, counted.gone, counted.waiting), (0, 0, 0));
        assert!(b.ringer.is_reachable());
    }
}

/// An empty 404 deletes the registration, and 500 counts as a failure. Neither is retried, and both count as reachable.
#[tokio::test(flavor = "multi_thread")]
async fn refusals_are_counted_and_not_repeated() {
    let mut b = bench(&[Do::Empty(404), Do::Answer(500), Do::Answer(302)], true, TIMEOUT).await;
    for n in 1..=4 {
        b.ringer.push(vec![wake(n, Category::Message)]);
        within(b.got.recv()).await;
    }
    let counted = counted(&b.ringer, |c| (c.sent, c.gone, c.failed) == (1, 1, 2)).await;
    assert_eq!((counted.failed, counted.gone, counted.pauses), (2, 1, 0));
    assert_eq!(within(b.notices.recv()).await, unknown(1));
    assert!(b.notices.try_recv().is_err() && b.got.try_recv().is_err());
    assert!(b.ringer.is_reachable());
}

/// A 429 pauses for its `Retry-After`. The refused wake is not retried; those queued meanwhile are sent.
#[tokio::test(flavor = "multi_thread")]
async fn too_many_requests_pauses() {
    let mut b = bench(&[Do::Pause(429, "1")], true, TIMEOUT).await;
    let begun = Instant::now();
    b.ringer.push(vec![wake(1, Category::Message)]);
    within(b.got.recv()).await;
    let paused = counted(&b.ringer, |c| c.pauses == 1).await;
    assert_eq!((paused.sent, paused.failed), (0, 0));
    b.ringer.push(vec![wake(2, Category::Call)]);
    let got = within(b.got.recv()).await;
    assert!(got.body.contains("0202"), "the paused one is gone");
    assert!(
        begun.elapsed() > Duration::from_millis(900),
        "{:?}",
        begun.elapsed()
    );
    counted(&b.ringer, |c| c.sent == 1).await;
}

/// A pause is capped at a minute, and defaults to a second.
#[test]
fn a_pause_is_at_most_a_minute() {
    for (stated, seconds) in [
        (Some("2"), 2),
        (Some("60"), 60),
        (Some("86400"), 60),
        (Some("99999999999999999999999"), 1),
        (Some("Wed, 21 Oct 2015 07:28:00 GMT"), 1),
        (Some("-5"), 1),
        (Some("0"), 0),
        (None, 1),
    ] {
        let mut headers = HeaderMap::new();
        if let Some(stated) = stated {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static(stated));
        }
        assert_eq!(pause(&headers), Duration::from_secs(seconds), "{stated:?}");
    }
}

/// A hanging push gateway holds up to eight requests, each until its deadline, and then counts as unreachable until it
/// responds. Queueing a wake never waits for it.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_ringer_holds_up_eight_and_no_more() {
    let mut b = bench(&[Do::Hang; 8], true, SHORT_DEADLINE).await;
    let begun = Instant::now();
    b.ringer
        .push((1..=9).map(|n| wake(n, Category::Message)).collect());
    assert!(begun.elapsed() < SHORT_DEADLINE);
    for _ in 0..8 {
        within(b.got.recv()).await;
    }
    assert_eq!(b.ringer.counted().waiting, 1);
    assert!(b.got.try_recv().is_err());
    let ninth = within(b.got.recv()).await;
    assert!(ninth.body.contains("0909") && begun.elapsed() >= SHORT_DEADLINE);
    counted(&b.ringer, |c| (c.failed, c.sent) == (8, 1)).await;
}

/// A request without a response marks the push gateway unreachable; any response marks it reachable again.
#[tokio::test(flavor = "multi_thread")]
async fn silence_is_told_from_refusal() {
    let address = drover_test_support::relay::free_address();
    let (ringer, _, _posting) = start(&format!("http://{address}/v1/wake"), true, DEADLINE);
    assert!(ringer.is_reachable(), "before any attempt");
    ringer.push(vec![wake(1, Category::Message)]);
    counted(&ringer, |c| c.failed == 1).await;
    assert!(!ringer.is_reachable());

    let mut b = bench(&[Do::Hang, Do::Answer(500)], true, SHORT_DEADLINE).await;
    for (n, reachable) in [(1, false), (2, true)] {
        b.ringer.push(vec![wake(n, Category::Message)]);
        within(b.got.recv()).await;
        counted(&b.ringer, |c| c.failed == u64::from(n)).await;
        WAIT.eventually(async || b.ringer.is_reachable() == reachable)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_page_of_a_proxy_forgets_no_handle() {
    let mut b = bench(
        &[Do::Answer(404), Do::Pause(503, "0"), Do::Answer(410)],
        true,
        TIMEOUT,
    )
    .await;
    for n in 1..=3 {
        b.ringer.push(vec![wake(n, Category::Message)]);
        within(b.got.recv()).await;
    }
    counted(&b.ringer, |c| (c.failed, c.pauses, c.gone) == (1, 1, 1)).await;
    let notices = [within(b.notices.recv()).await, within(b.notices.recv()).await];
    assert!(notices.contains(&lost(1)) && notices.contains(&unknown(3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn wakes_follow_https_proxy() {
    use tokio::io::AsyncBufReadExt as _;
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let environment = [
        ("WEALD_RELAY_PUSH", "on"),
        ("WEALD_RELAY_PUSH_URL", "https://ringer.invalid/v1/wake"),
        ("WEALD_RELAY_PUSH_COALESCE_MS", "0"),
        ("HTTPS_PROXY", &format!("http://{}", proxy.local_addr().unwrap())),
    ]
    .map(|(name, value)| (name.into(), value.into()));
    let config = Config::without_file(&environment.into()).unwrap();
    let ringer = Ringer::configured(&config).unwrap().unwrap();
    let _posting = Posting::start(ringer.clone(), |_| {}).unwrap();
    ringer.push(vec![wake(1, Category::Call)]);
    let (stream, _) = within(async { proxy.accept().await.ok() }).await;
    let line = tokio::io::BufReader::new(stream).lines().next_line().await;
    assert_eq!(line.unwrap().unwrap(), "CONNECT ringer.invalid:443 HTTP/1.1");
}

/// The gateway answers the first eight requests and no other, so each answer allows one request more.
#[tokio::test(flavor = "multi_thread")]
async fn prompt_answers_raise_the_requests_in_flight() {
    let script = [[Do::Answer(202); LIMIT_MIN].as_slice(), &[Do::Hang; 64]].concat();
    let mut b = bench(&script, true, TIMEOUT).await;
    b.ringer
        .push((0..64).map(|n| wake(n, Category::Message)).collect());
    for _ in 0..3 * LIMIT_MIN {
        within(b.got.recv()).await;
    }
    assert_eq!(b.ringer.counted().waiting, 64 - 3 * LIMIT_MIN as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workspace_learns_what_a_full_queue_has_dropped() {
    let mut b = bench(&[], true, TIMEOUT).await;
    b.ringer
        .push((0..70).map(|n| wake(n, Category::Message)).collect());
    assert_eq!(within(b.notices.recv()).await, lost(6));
    counted(&b.ringer, |c| (c.sent, c.dropped) == (64, 6)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_shards_have_several_queues_and_a_shutdown_sends_them_all() {
    let b = bench(&[], true, TIMEOUT).await;
    let url = b.ringer.outlets[0].gateway.url.to_string();
    let settings = [
        ("WEALD_RELAY_PUSH", "on"),
        ("WEALD_RELAY_PUSH_URL", &url),
        ("DROVER_SHARDS", "8"),
    ];
    let environment = Vec::from(settings.map(|(name, value)| (name.into(), value.into())));
    let config = Config::without_file(&environment).unwrap();
    let ringer = Ringer::configured(&config).unwrap().unwrap();

    for n in 0..12 {
        let mut wake = wake(n, Category::Message);
        wake.realm = RealmId(format!("ws:{n}").into());
        ringer.push(vec![wake]);
    }
    assert!(ringer.queues().all(|queue| queue.len() < 12));
    assert_eq!(ringer.counted().waiting, 12);

    Posting::start(ringer.clone(), |_| {})
        .unwrap()
        .finish(TIMEOUT)
        .await;
    // On a slow machine, a request may miss its deadline.
    assert_eq!(ringer.counted().sent + ringer.counted().failed, 12);
}

/// A shutdown gives up on a gateway that hangs, and does not wait for the end of a pause that outlasts its timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_does_not_wait_in_vain() {
    for (answer, timeout_ms) in [(Do::Hang, 100), (Do::Pause(429, "60"), 50_000)] {
        let b = bench(&[answer; 64], true, 10 * TIMEOUT).await;
        b.ringer
            .push((0..64).map(|n| wake(n, Category::Message)).collect());
        WAIT.soon(b.posting.finish(Duration::from_millis(timeout_ms)))
            .await;
        assert!(b.ringer.counted().waiting > 0);
    }
}

/// Formatting a wake or a handle never reveals the handle.
#[test]
fn no_handle_is_rendered() {
    let (shown, handle) = (
        format!("{:?}", wake(0xab, Category::Call)),
        WakeHandle([0xab; 16]),
    );
    assert!(!shown.contains("ab") && !shown.contains("171"), "{shown}");
    assert_eq!(format!("{handle:?}"), "[redacted]");
    let mut queue = Queue::new(4, 0);
    queue.push(wake(0xab, Category::Call), 0);
    assert!(!format!("{queue:?}").contains("171"));
}
