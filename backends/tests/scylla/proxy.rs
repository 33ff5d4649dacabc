//! A TCP proxy in front of the database that interferes with chosen CQL requests.
//!
//! The proxy hides ScyllaDB's extensions of the protocol from the driver. One adds a field to `EXECUTE`, which the proxy
//! reads and replays on connections of its own. Another names a second port, through which the driver would bypass it.

use socket2::{SockFilter, SockRef};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

const ERROR: u8 = 0x00;
pub(crate) const SUPPORTED: u8 = 0x06;
const EXECUTE: u8 = 0x0a;
const BATCH: u8 = 0x0d;
/// The options in a `SUPPORTED` that CQL itself defines.
const STANDARD_OPTIONS: [&[u8]; 3] = [b"CQL_VERSION", b"COMPRESSION", b"PROTOCOL_VERSIONS"];

/// What happens to a batch.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// It is rejected as invalid, as by a disk usage guardrail.
    Reject,
    /// It is answered with a write failure, as by a ScyllaDB node whose disk is full.
    Fail,
    /// It is applied, and answered with a write timeout.
    LoseAnswer,
    /// It is answered with a write timeout, and applied by [`Proxy::deliver_late`].
    Delay,
    /// It is applied, and then every connection is cut.
    CutAfter,
    /// Every connection is cut before it is applied.
    CutBefore,
    /// It is never answered.
    Stall,
    /// The first one waits for [`Proxy::release`], and is then answered as usual.
    Hold,
}

#[derive(Default)]
struct State {
    rule: Option<(Vec<u8>, Fault)>,
    is_down: bool,
    executed: usize,
    stalled: usize,
    clients: Vec<TcpStream>,
    delayed: Vec<Vec<u8>>,
    /// The bytes by which queries are chosen, and how many of them may still pass before the delayed batches arrive.
    queries_before_late: Option<(Vec<u8>, usize)>,
    held: Option<(Arc<Mutex<TcpStream>>, Vec<u8>)>,
    stalled_node: Option<[u8; 8]>,
    has_stalled_a_poll: bool,
    refusal: Option<Refusal>,
}

/// The error with which the next requests that contain `marker` are answered.
pub(crate) struct Refusal {
    pub(crate) marker: &'static str,
    pub(crate) code: u32,
    pub(crate) message: &'static str,
    pub(crate) times: usize,
}

impl Refusal {
    /// The frame that refuses `request`, if that is to be refused.
    fn answer(&mut self, request: &[u8]) -> Option<Vec<u8>> {
        if self.times == 0 || !String::from_utf8_lossy(request).contains(self.marker) {
            return None;
        }
        self.times -= 1;

        let length = (self.message.len() as u16).to_be_bytes();
        let body = [&self.code.to_be_bytes()[..], &length, self.message.as_bytes()].concat();
        Some(error_frame(request, &body))
    }
}

fn error_frame(request: &[u8], body: &[u8]) -> Vec<u8> {
    let head = [0x84, 0, request[2], request[3], ERROR, 0, 0, 0, body.len() as u8];
    [&head, body].concat()
}

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    listener: Arc<TcpListener>,
    server: String,
    state: Arc<Mutex<State>>,
}

impl Proxy {
    pub(crate) fn start(server: &str) -> Self {
        Self::start_on("127.0.0.1", server)
    }

    pub(crate) fn start_on(host: &str, server: &str) -> Self {
        let listener = Arc::new(TcpListener::bind((host, 0)).unwrap());
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            listener: listener.clone(),
            server: server.into(),
            state: Arc::default(),
        };
        let shared = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten().filter(|_| !shared.state().is_down) {
                let proxy = shared.clone();
                thread::spawn(move || proxy.serve(client));
            }
        });
        proxy
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// How many prepared queries have passed.
    pub(crate) fn executed(&self) -> usize {
        self.state().executed
    }

    /// How many batches [`Fault::Stall`] has left unanswered.
    pub(crate) fn stalled(&self) -> usize {
        self.state().stalled
    }

    /// Applies the fault to every batch that contains these bytes.
    pub(crate) fn fail(&self, marker: &[u8], fault: Fault) {
        self.state().rule = Some((marker.into(), fault));
    }

    pub(crate) fn refuse(&self, refusal: Refusal) {
        self.state().refusal = Some(refusal);
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.state().held.is_some()
    }

    /// Sends the held batch on.
    pub(crate) fn release(&self) {
        let (server, request) = self.state().held.take().unwrap();
        server.lock().unwrap().write_all(&request).unwrap();
    }

    /// Never answers a node's beats, which contain its id, or its polls of the map, which are the queries without values.
    pub(crate) fn stall_membership(&self, node: u64) {
        self.state().stalled_node = Some(node.to_be_bytes());
    }

    pub(crate) fn has_stalled_a_poll(&self) -> bool {
        self.state().has_stalled_a_poll
    }

    /// Cuts every connection and accepts no more.
    pub(crate) fn cut(&self) {
        let mut state = self.state();
        state.is_down = true;
        state
            .clients
            .drain(..)
            .for_each(|client| drop(client.shutdown(Shutdown::Both)));
    }

    /// Cuts every connection when the result is dropped. Dropping a store waits for its stalled requests to time out, so
    /// a test with a long timeout declares this after the store, and then ends at once even if it fails.
    pub(crate) fn cut_on_drop(&self) -> impl Drop {
        struct Cut(Proxy);
        impl Drop for Cut {
            fn drop(&mut self) {
                self.0.cut();
            }
        }
        Cut(self.clone())
    }

    /// Drops every packet, as a failed network does. The open connections never recover.
    pub(crate) fn silence(&self) {
        let return_nothing = [SockFilter::new(0x06, 0, 0, 0)];
        for socket in self
            .state()
            .clients
            .iter()
            .map(SockRef::from)
            .chain([SockRef::from(&self.listener)])
        {
            socket.attach_filter(&return_nothing).unwrap();
        }
    }

    pub(crate) fn heal(&self) {
        let _ = SockRef::from(&self.listener).detach_filter();
        let mut state = self.state();
        (state.rule, state.stalled_node, state.is_down) = (None, None, false);
    }

    /// How many batches wait for [`Self::deliver_late`].
    pub(crate) fn delayed(&self) -> usize {
        self.state().delayed.len()
    }

    /// Delivers the delayed batches, and returns how many there were.
    pub(crate) fn deliver_late(&self) -> usize {
        let delayed = std::mem::take(&mut self.state().delayed);
        delayed.iter().for_each(|request| self.apply(request));
        delayed.len()
    }

    /// Has the delayed batches delivered between two queries that contain `marker`, after `count` of them.
    pub(crate) fn deliver_late_after_queries(&self, marker: &[u8], count: usize) {
        self.state().queries_before_late = Some((marker.into(), count));
    }

    /// Counts a request for [`Self::deliver_late_after_queries`], and returns whether the delayed batches go before it.
    fn is_late_due(&self, request: &[u8]) -> bool {
        let mut state = self.state();
        let Some((marker, left)) = &mut state.queries_before_late else {
            return false;
        };
        if is_write(request) || !request.windows(marker.len()).any(|bytes| bytes == marker) {
            return false;
        }

        let is_due = *left == 0;
        *left = left.saturating_sub(1);
        is_due
    }

    /// Executes a request on a connection of its own.
    fn apply(&self, request: &[u8]) {
        let mut server = TcpStream::connect(&self.server).unwrap();
        for request in [
            b"\x04\0\0\0\x01\0\0\0\x16\0\x01\0\x0bCQL_VERSION\0\x053.0.0",
            request,
        ] {
            server.write_all(request).unwrap();
            assert_ne!(frame(&mut server).unwrap()[4], ERROR);
        }
    }

    fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        let server = TcpStream::connect(&self.server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        self.state().clients.push(client.try_clone()?);
        // A cut since this connection was accepted has missed it.
        if self.state().is_down {
            return client.shutdown(Shutdown::Both);
        }

        let answers = Arc::new(Mutex::new(client.try_clone()?));
        let (mut from, to) = (server.try_clone()?, answers.clone());
        thread::spawn(move || -> io::Result<()> {
            loop {
                let mut answer = frame(&mut from)?;
                if answer[4] == SUPPORTED {
                    answer = without_extensions(&answer);
                }
                to.lock().unwrap().write_all(&answer)?;
            }
        });
        let requests = Arc::new(Mutex::new(server.try_clone()?));
        while let Ok(request) = frame(&mut client) {
            self.state().executed += usize::from(request[4] == EXECUTE && !is_write(&request));
            if self.is_late_due(&request) {
                self.deliver_late();
            }

            if let Some(answer) = self.state().refusal.as_mut().and_then(|it| it.answer(&request)) {
                answers.lock().unwrap().write_all(&answer)?;
                continue;
            }

            let matches = |marker: &[u8]| {
                is_write(&request) && (0..request.len()).any(|at| request[at..].starts_with(marker))
            };
            let stalled_node = self.state().stalled_node;
            if stalled_node.is_some_and(|id| matches(&id) || is_without_values(&request)) {
                self.state().has_stalled_a_poll |= request[4] == EXECUTE;
                continue;
            }
            let rule = self.state().rule.clone();
            let Some((_, fault)) = rule.filter(|rule| matches(&rule.0)) else {
                requests.lock().unwrap().write_all(&request)?;
                continue;
            };
            match fault {
                Fault::LoseAnswer | Fault::CutAfter => self.apply(&request),
                Fault::Delay => self.state().delayed.push(request.clone()),
                Fault::Stall => self.state().stalled += 1,
                Fault::Hold => {
                    let mut state = self.state();
                    (state.rule, state.held) = (None, Some((requests.clone(), request.clone())));
                }
                _ => {}
            }
            let body: &[u8] = match fault {
                Fault::Reject => b"\0\0\x22\0\0\x09disk full",
                Fault::LoseAnswer | Fault::Delay => b"\0\0\x11\0\0\0\0\x06\0\0\0\0\0\0\0\x01\0\x06SIMPLE",
                Fault::Fail => b"\0\0\x15\0\0\0\0\x06\0\0\0\0\0\0\0\x01\0\0\0\x01\0\x06SIMPLE",
                Fault::Stall | Fault::Hold => continue,
                Fault::CutAfter | Fault::CutBefore => {
                    self.cut();
                    break;
                }
            };
            answers.lock().unwrap().write_all(&error_frame(&request, body))?;
        }
        server.shutdown(Shutdown::Both)
    }
}

/// A `SUPPORTED` holds the number of its options, and for each a name, the number of its values, and those. Each string
/// begins with its length, and all these numbers have two bytes.
fn without_extensions(supported: &[u8]) -> Vec<u8> {
    let number_at = |at: usize| usize::from(u16::from_be_bytes([supported[at], supported[at + 1]]));
    let end_of_string = |at: usize| at + 2 + number_at(at);

    let mut kept = Vec::new();
    let mut start = 11;
    for _ in 0..number_at(9) {
        let name_end = end_of_string(start);
        let end = (0..number_at(name_end)).fold(name_end + 2, |at, _| end_of_string(at));
        if STANDARD_OPTIONS.contains(&&supported[start + 2..name_end]) {
            kept.push(&supported[start..end]);
        }
        start = end;
    }
    with_options(supported, kept.len(), &kept.concat())
}

/// The answer `supported`, with these `count` encoded options in place of its own.
pub(crate) fn with_options(supported: &[u8], count: usize, options: &[u8]) -> Vec<u8> {
    let length = (2 + options.len() as u32).to_be_bytes();
    [&supported[..5], &length, &(count as u16).to_be_bytes(), options].concat()
}

/// An `EXECUTE` holds the statement's id with its length, the consistency, and then the flags.
fn flags(request: &[u8]) -> Option<u8> {
    (request[4] == EXECUTE).then(|| request[13 + usize::from(request[10])])
}

fn is_without_values(request: &[u8]) -> bool {
    flags(request).is_some_and(|flags| flags & 1 == 0)
}

/// A write of one statement is an `EXECUTE` with a timestamp. Here it counts as a batch.
fn is_write(request: &[u8]) -> bool {
    request[4] == BATCH || flags(request).is_some_and(|flags| flags & 0x20 != 0)
}

pub(crate) fn frame(from: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 9];
    from.read_exact(&mut frame)?;
    frame.resize(9 + u32::from_be_bytes(frame[5..].try_into().unwrap()) as usize, 0);
    from.read_exact(&mut frame[9..])?;
    Ok(frame)
}
