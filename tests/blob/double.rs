//! An S3 service in this process, with one bucket, `media`. It follows the S3 API reference, and where a provider departs
//! from that, the provider's documentation or the messages of its server.

mod api;
mod signature;
mod versions;

pub(crate) use versions::Versions;

use drover_test_support::wait::until;
use percent_encoding::percent_decode_str;
use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

pub(crate) const KEY_ID: &str = "test";
pub(crate) const SECRET: &str = "secret-of-the-test";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Provider {
    #[default]
    Aws,
    /// No UploadPartCopy (400). An expired URL is a 400.
    Gcs,
    /// No UploadPartCopy (501). Listings are not sorted.
    Storj,
    /// UploadPartCopy refuses a small source, also for the last part. An expired URL is a 400.
    Garage,
    /// All parts but the last have one size, and the last is not longer.
    R2,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) provider: Provider,
    pub(crate) region: String,
    /// The key's policy allows only this prefix, for objects and as the `prefix` of a listing.
    pub(crate) allowed: String,
    /// How far its clock is ahead.
    pub(crate) ahead_s: i64,
    /// Keys in one page of a listing.
    pub(crate) page_keys: usize,
    pub(crate) is_deleted: bool,
    /// Which requests get 503 SlowDown, by their position in `seen`.
    pub(crate) throttled: std::ops::Range<usize>,
    pub(crate) objects: BTreeMap<String, Arc<Vec<u8>>>,
    /// Set if the bucket has versioning.
    pub(crate) versions: Option<Versions>,
    /// A write that would take the objects beyond this many bytes is refused, as Ceph does.
    pub(crate) quota_bytes: Option<usize>,
    /// Whether it takes CopyObject for an upload of nothing.
    pub(crate) ignores_copy_source: bool,
    pub(crate) uploads: HashMap<String, BTreeMap<u32, Arc<Vec<u8>>>>,
    /// The name of each operation so far.
    pub(crate) seen: Vec<&'static str>,
    /// Whether it answers a conditional write with 501.
    pub(crate) lacks_conditions: bool,
    /// Whether it has Object Lock, and so refuses an upload without a checksum.
    pub(crate) has_object_lock: bool,
    /// No request for a media object is answered until this many more have arrived.
    pub(crate) awaited_requests: usize,
    /// The keys that are in cold storage.
    pub(crate) cold: Vec<String>,
    /// The bytes of objects that it has sent.
    pub(crate) downloaded_bytes: usize,
    /// The next conditional write sends a sender here, and waits until that is dropped.
    pub(crate) pause: Option<Sender<Sender<()>>>,
    /// The lifetimes of the next credentials at `/credentials`. The last one repeats.
    pub(crate) lifetimes_s: Vec<i64>,
    /// When each session token ends.
    tokens: HashMap<String, i64>,
}

impl State {
    fn now_s(&self) -> i64 {
        jiff::Timestamp::now().as_second() + self.ahead_s
    }
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    headers: HashMap<String, String>,
    body: Vec<u8>,
}

struct S3Response {
    status: u16,
    headers: String,
    body: Arc<Vec<u8>>,
}

impl S3Response {
    fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: String::new(),
            body: Arc::new(body.into()),
        }
    }

    fn xml(status: u16, name: &str, inner: &str) -> Self {
        Self {
            headers: "Content-Type: application/xml\r\n".into(),
            ..Self::new(
                status,
                format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<{name}>{inner}</{name}>"),
            )
        }
    }

    fn error(status: u16, code: &str) -> Self {
        Self::xml(
            status,
            "Error",
            &format!("<Code>{code}</Code><Message>Refused.</Message>"),
        )
    }
}

#[derive(Clone)]
pub(crate) struct Double {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
    /// No copy begins while this is locked for writing.
    pub(crate) copies: Arc<tokio::sync::RwLock<()>>,
}

impl Double {
    pub(crate) fn start(provider: Provider) -> Self {
        let state = State {
            provider,
            region: "us-east-1".into(),
            page_keys: 1000,
            ..State::default()
        };
        Self {
            url: String::new(),
            state: Arc::new(Mutex::new(state)),
            copies: Arc::default(),
        }
        .at_another_address(None)
    }

    /// The same service on a further port.
    pub(crate) fn at_another_address(&self, tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let double = Self {
            url: format!("{scheme}://{}", listener.local_addr().unwrap()),
            ..self.clone()
        };
        let serving = double.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (double, tls) = (serving.clone(), tls.clone());
                let _ = stream.set_nodelay(true);
                std::thread::spawn(move || match tls {
                    Some(tls) => double.serve(rustls::StreamOwned::new(
                        rustls::ServerConnection::new(tls).unwrap(),
                        stream,
                    )),
                    None => double.serve(stream),
                });
            }
        });
        double
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// How often this operation was asked for.
    pub(crate) fn count(&self, operation: &str) -> usize {
        self.state()
            .seen
            .iter()
            .filter(|seen| **seen == operation)
            .count()
    }

    /// The variables that lead to it. With the last one, no mistake can lead to a real metadata service.
    pub(crate) fn env(&self) -> Vec<(&str, &str)> {
        vec![
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("AWS_ENDPOINT_URL_S3", &self.url),
            ("AWS_METADATA_ENDPOINT", &self.url),
        ]
    }

    fn serve(&self, stream: impl Read + Write) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let request = read(&mut stream)?;
            let pause = self
                .state()
                .pause
                .take_if(|_| request.headers.contains_key("if-none-match"));
            if let Some(pause) = pause {
                let (resume, resumed) = mpsc::channel();
                let _ = pause.send(resume).map(|()| resumed.recv());
            }
            if request.path.contains("/ws:") {
                let mut state = self.state();
                state.awaited_requests = state.awaited_requests.saturating_sub(1);
                drop(state);
                until(|| self.state().awaited_requests == 0);
            }
            let (is_head, closes) = (
                request.method == "HEAD",
                request.headers.contains_key("connection"),
            );
            if request.headers.contains_key("x-amz-copy-source") {
                drop(self.copies.blocking_read());
            }
            let mut state = self.state();
            let answer = state.answer(request).unwrap_or_else(|refusal| refusal);
            let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(state.now_s() as u64));
            drop(state);
            let head = format!(
                "HTTP/1.1 {} S3\r\nDate: {date}\r\nContent-Length: {}\r\n{}\r\n",
                answer.status,
                answer.body.len(),
                answer.headers
            );
            stream.get_mut().write_all(head.as_bytes())?;
            stream
                .get_mut()
                .write_all(if is_head { &[] } else { &answer.body })?;
            stream.get_mut().flush()?;
            if closes {
                return Ok(());
            }
        }
    }
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8().unwrap().into_owned()
}

fn read(stream: &mut BufReader<impl Read>) -> io::Result<Request> {
    let mut lines = stream.lines();
    let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let mut headers = HashMap::new();
    while let Some((name, value)) = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??.split_once(':') {
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }
    let mut body = vec![
        0;
        headers
            .get("content-length")
            .map_or(0, |length| length.parse().unwrap())
    ];
    stream.read_exact(&mut body)?;
    let words: Vec<_> = first.split(' ').collect();
    let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
    let pairs = query
        .split('&')
        .filter(|pair| !pair.is_empty())
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    Ok(Request {
        method: words[0].into(),
        path: decoded(path),
        query: pairs
            .map(|(name, value)| (decoded(name), decoded(&value.replace('+', " "))))
            .collect(),
        headers,
        body,
    })
}
