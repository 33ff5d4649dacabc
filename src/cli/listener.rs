//! The private listener that `drover workspace`, `top` and `erase` ask: that of the relay on this machine, with its
//! `operator.key`, or the one at `--url`, with a token.

use crate::base::http::TOKEN_HEADER;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::server::operator_key;
use crate::server::remote::{ANSWER_BYTES_MAX, ask_as_operator, await_relay, unexpected};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use drover_client::internal::Proxy;
use drover_client::internal::operator::{self, Answer, Connection, Request, Response};
use hyper::http::{HeaderValue, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use std::cell::Cell;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// The timeout of a request for the list of workspaces. It is long because the first such request after a start reads
/// them all from the store.
const LISTING: Duration = Duration::from_secs(300);
/// The timeout of a request to erase deleted data, which may rewrite much of the store.
const ERASURE: Duration = Duration::from_secs(24 * 3600);
/// The pause before the second attempt to connect to `--url`, so that a proxy that is restarting can come back.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// How long an idle connection to `--url` is used again. A relay closes it after 10 s, and a NAT may forget it unnoticed.
const IDLE_MAX: Duration = Duration::from_secs(8);

/// The option that names a relay on another machine.
#[derive(Debug, clap::Args)]
pub(crate) struct Location {
    /// Ask the private listener at URL, with the token in WEALD_RELAY_OPERATOR_TOKEN or DROVER_READ_TOKEN
    #[arg(long, global = true)]
    url: Option<String>,
}

impl Location {
    pub(crate) fn is_remote(&self) -> bool {
        self.url.is_some()
    }
}

pub(crate) struct Listener<'a> {
    pub(crate) config: &'a Config,
    remote: Option<Remote>,
}

impl<'a> Listener<'a> {
    /// Prepares requests to the relay at `--url`, or to the one on this machine. Nothing is sent yet.
    ///
    /// # Errors
    /// Exit code 64 if the URL is malformed, and 78 if no token is configured to send to it.
    pub(crate) fn new(config: &'a Config, location: &Location) -> Result<Self, Failure> {
        let remote = location.url.as_ref().map(|url| Remote::new(config, url));
        Ok(Self {
            config,
            remote: remote.transpose()?,
        })
    }

    /// Whether the relay is reached by `--url`, so that the settings say nothing about its store and data folder.
    pub(crate) fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// The relay's response, whatever its status.
    pub(crate) fn ask(&self, method: &str, path: &str, body: &str) -> Result<Answer, Failure> {
        let timeout = match (method, path.split('?').next()) {
            ("GET", Some("/workspaces")) => LISTING,
            ("POST", Some("/erase")) => ERASURE,
            _ => operator::TIMEOUT,
        };
        match &self.remote {
            Some(remote) => remote.ask(method, path, body, timeout),
            None => ask_as_operator(self.config, Request::new(method, path, body).waiting(timeout)),
        }
    }

    /// Sends a request to the running relay, and returns its JSON answer.
    ///
    /// # Errors
    /// Exit code 64 if the relay refuses the request as wrong, 78 if it refuses the token, and otherwise 69.
    pub(crate) fn request(&self, method: &str, path: &str, body: &str) -> Result<Value, Failure> {
        if !self.is_remote() && operator_key::read(&self.config.data_dir()).is_err() {
            await_relay(self.config).map_err(|failure| {
                Failure::unavailable(format!("this command needs a running relay: {failure}"))
            })?;
        }
        let answer = self.ask(method, path, body)?;
        match answer.status {
            200..=202 => serde_json::from_str(&answer.body).map_err(|_| unexpected(&answer)),
            400 | 404 if !answer.body.is_empty() => Err(Failure::usage(answer.body.trim())),
            _ => Err(unexpected(&answer)),
        }
    }
}

/// A private listener that is reached by HTTP or HTTPS, perhaps through a proxy.
struct Remote {
    /// The listener's URL, with any `USER:PASSWORD@` and any final slash removed.
    base: String,
    /// The login for a reverse proxy: the `USER:PASSWORD` of the URL.
    login: Option<Vec<u8>>,
    token: String,
    /// The setting that the token is from.
    token_setting: Key,
    /// The outgoing proxy in `HTTPS_PROXY`.
    outgoing_proxy: Option<Proxy>,
    /// The connection of the last request, and when that ended. A new one costs several round trips, and `top` sends
    /// three requests for each frame.
    idle: Cell<Option<(Connection, Instant)>>,
}

impl Remote {
    /// Prepares the requests to `url`. No message quotes the URL, which may hold a password.
    fn new(config: &Config, url: &str) -> Result<Self, Failure> {
        let (base, login) = split_url(url).ok_or_else(|| {
            Failure::usage("--url must be the private listener's address, such as https://ops.example/drover")
        })?;

        let keys = [Key::OperatorToken, Key::ReadToken];
        let first_token = |key: Key| Some((key, *config.tokens(key).first()?));
        let Some((key, token)) = keys.into_iter().find_map(first_token) else {
            let [operator, reader] = keys.map(Key::name);
            return Err(Failure::config(format!(
                "--url needs a token: set {operator} or {reader}"
            )));
        };
        if HeaderValue::from_bytes(token.as_bytes()).is_err() {
            return Err(Failure::config(format!("{} has a control character", key.name())));
        }

        Ok(Self {
            base,
            login,
            token: token.to_owned(),
            token_setting: key,
            // An unusable proxy is ignored, as it is by the relay.
            outgoing_proxy: config.proxy().unwrap_or_default(),
            idle: Cell::new(None),
        })
    }

    fn ask(&self, method: &str, path: &str, body: &str, timeout: Duration) -> Result<Answer, Failure> {
        let base = &self.base;
        // A reverse proxy may be in between, and may decode escapes or resolve `..` in a workspace's name.
        let url = format!("{base}{}", for_a_proxy(path)).parse::<Uri>();
        let url = url.map_err(|error| Failure::usage(format!("the request cannot be made: {error}")))?;
        let target = url.path_and_query().map_or("/", |target| target.as_str());
        let request = || self.authorise(Request::new(method, target, body).waiting(timeout));

        // The other side may have closed an idle connection, so it is used only for a request that is safe to repeat.
        let idle = self.idle.take();
        let idle = idle.filter(|(_, since)| method == "GET" && since.elapsed() < IDLE_MAX);
        let response = match idle.map(|(connection, _)| connection.send(request())) {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) if error.kind() == ErrorKind::TimedOut => Err(error),
            Some(Err(_)) | None => self.connect(&url, timeout)?.send(request()),
        };
        let mut response =
            response.map_err(|_| Failure::unavailable(format!("no answer from {base}: no response")))?;
        self.check_head(&response)?;

        let answer = response.read_answer(ANSWER_BYTES_MAX).map_err(|_| {
            Failure::unavailable(format!(
                "the answer from {base} broke off, or exceeds {} MiB",
                ANSWER_BYTES_MAX >> 20
            ))
        })?;
        if let Some(connection) = response.into_connection() {
            self.idle.set(Some((connection, Instant::now())));
        }
        Ok(answer)
    }

    fn authorise(&self, request: Request) -> Request {
        match &self.login {
            None => request.bearer(Some(&self.token)),
            // The proxy's login takes the `Authorization` header, so the token needs another.
            Some(login) => request
                .header("authorization", &format!("Basic {}", STANDARD.encode(login)))
                .header(TOKEN_HEADER, &self.token),
        }
    }

    /// Connects to the host of `url`, in at most two attempts.
    fn connect(&self, url: &Uri, timeout: Duration) -> Result<Connection, Failure> {
        let attempt = |failed| Connection::to_url(url, self.outgoing_proxy.as_ref(), timeout, failed);
        let connected = attempt(0).or_else(|_| {
            std::thread::sleep(RECONNECT_PAUSE);
            attempt(1)
        });
        connected.map_err(|error| {
            Failure::unavailable(format!("no answer from {}: cannot connect: {error}", self.base))
        })
    }

    /// Fails if the response is not a relay's, or refuses the login or the token.
    fn check_head(&self, response: &Response) -> Result<(), Failure> {
        let base = &self.base;
        let token = self.token_setting.name();
        let starts = |name, start: &str| {
            response
                .header(name)
                .is_some_and(|value| value.starts_with(start))
        };
        let is_of_a_relay =
            starts("content-type", "application/json") || starts("content-type", "text/plain");

        match response.status() {
            StatusCode::UNAUTHORIZED if starts("www-authenticate", "Basic") => Err(Failure::config(format!(
                "the proxy at {base} wants a valid login: write it as USER:PASSWORD@ before the host"
            ))),
            status if !is_of_a_relay => Err(Failure::unavailable(format!(
                "{base} answered {status}, and not as a relay's private listener does"
            ))),
            StatusCode::UNAUTHORIZED => Err(Failure::config(format!(
                "the relay at {base} does not accept {token}"
            ))),
            StatusCode::FORBIDDEN => Err(Failure::config(format!("the token in {token} can only read"))),
            _ => Ok(()),
        }
    }
}

/// Rewrites a request path so that it passes through a proxy intact. A proxy may decode escapes and resolve `..` in a
/// path, so a workspace name that has an escape or begins with a dot is moved into the query.
fn for_a_proxy(path: &str) -> String {
    let named = path.strip_prefix("/workspaces/").unwrap_or_default();
    let (name, rest) = named.split_at(named.find('/').unwrap_or(named.len()));
    if name.contains('%') || name.starts_with('.') {
        format!("/workspaces/-{rest}?workspace={name}")
    } else {
        path.to_owned()
    }
}

/// An HTTP URL without its login and its final slash, and the decoded `USER:PASSWORD` if it has one.
fn split_url(url: &str) -> Option<(String, Option<Vec<u8>>)> {
    if url.contains(['?', '#']) {
        return None;
    }
    let uri: Uri = url.parse().ok()?;
    let scheme = uri
        .scheme_str()
        .filter(|scheme| ["http", "https"].contains(scheme))?;
    let authority = uri.authority()?.as_str();
    let (login, host) = match authority.rsplit_once('@') {
        Some((login, host)) => (Some(percent_decode_str(login).collect()), host),
        None => (None, authority),
    };

    // Refuse an `@` in the path. It appears there if a password has an unescaped slash, which makes the rest of the
    // password parse as the path.
    let path = Some(uri.path().trim_end_matches('/')).filter(|path| !path.contains('@'))?;
    Some((format!("{scheme}://{host}{path}"), login))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_split_from_its_login() {
        assert_eq!(
            split_url("http://[::1]:9090/"),
            Some(("http://[::1]:9090".into(), None))
        );
        assert_eq!(
            split_url("https://ann:a%2Fb@ops.example/drover/"),
            Some(("https://ops.example/drover".into(), Some(b"ann:a/b".to_vec())))
        );
        for wrong in [
            "",
            "ops.example:9090",
            "wss://a",
            "http://a/?b",
            "http://ann:1/b@a",
        ] {
            assert_eq!(split_url(wrong), None, "{wrong}");
        }
    }
}
