//! Applies a [`Window`] to a transfer while frames of a call flow to or from its client's address. The brake follows the
//! call: it takes hold when the frames begin, and lets go when they end.
//!
//! An upload's window is the one that TCP advertises, so it works with any client. A download writes only as much as its
//! window has room for.

use super::window::Window;
use crate::clock;
use crate::driver::tcp_state;
use crate::limits::source;
use drover_media::time::MonoTime;
use rustix::event::{PollFd, PollFlags, poll};
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

/// How often a transfer asks whether frames flow. The answer takes a lock that all transfers share.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// A download looks for room in its window this often, and less often the longer it has waited.
const LOOK_EVERY_MIN: Duration = Duration::from_millis(4);
const LOOK_EVERY_MAX: Duration = Duration::from_millis(500);

/// Tells whether frames of a call flow to or from a source, at a given time.
pub(super) type HasMediaAt = Box<dyn Fn(&str, MonoTime) -> bool + Send + Sync>;

/// What holds one transfer back. The default never does.
#[derive(Default)]
pub(super) struct Brake {
    watch: Option<Watch>,
    /// Set while the transfer is held back.
    window: Option<Window>,
    /// The bytes of a download that were unacknowledged at the last look, and those that were admitted since.
    in_flight_bytes: u64,
}

/// How a transfer learns of the calls at its client's address.
struct Watch {
    has_media_at: HasMediaAt,
    source: Box<str>,
    next_question: Instant,
}

impl Brake {
    /// A brake for the transfer on `socket`. Behind a proxy, where a window would be of no use, the socket's peer is
    /// the proxy, which is in no call.
    pub(super) fn new(socket: &TcpStream, has_media_at: HasMediaAt) -> Self {
        let watch = socket.peer_addr().ok().map(|peer| Watch {
            has_media_at,
            source: source::of_address(peer.ip()),
            next_question: Instant::now(),
        });
        Self {
            watch,
            ..Self::default()
        }
    }

    /// Takes hold or lets go if the frames have begun or ended. Returns whether the transfer is held back.
    pub(super) fn follow_calls(&mut self, socket: &TcpStream) -> bool {
        let now = Instant::now();
        let Some(watch) = self.watch.as_mut().filter(|watch| now >= watch.next_question) else {
            return self.window.is_some();
        };
        watch.next_question = now + ASK_EVERY;

        let has_media = (watch.has_media_at)(&watch.source, clock::mono(now));
        if has_media && self.window.is_none() {
            self.window = tcp_state::of(socket.as_raw_fd())
                .map(|state| Window::new(Duration::from_millis(state.rtt_ms), state.segment_bytes, now));
            self.in_flight_bytes = 0;
        } else if !has_media && self.window.take().is_some() {
            tcp_state::limit_receive_window(socket.as_raw_fd(), u64::MAX);
        }
        self.window.is_some()
    }

    /// Applies the window to an upload. It is called before each read, since the kernel's own tuning undoes it.
    pub(super) fn advertise(&mut self, socket: &TcpStream) {
        self.follow_calls(socket);
        if let Some(window) = &self.window {
            tcp_state::limit_receive_window(socket.as_raw_fd(), window.bytes());
        }
    }

    /// Counts bytes that an upload has read.
    pub(super) fn received(&mut self, bytes: u64) {
        if let Some(window) = &mut self.window {
            window.delivered(bytes, Instant::now());
        }
    }

    /// Waits until a download has room, and returns how many of the `wanted` bytes it may write.
    ///
    /// # Errors
    /// If the connection breaks, or if there is still no room after `timeout`.
    pub(super) fn admit(&mut self, socket: &TcpStream, wanted: u64, timeout: Duration) -> io::Result<u64> {
        let began = Instant::now();
        loop {
            self.follow_calls(socket);
            let Some(window) = &mut self.window else {
                return Ok(wanted);
            };

            let unacknowledged = tcp_state::unacknowledged_bytes(socket.as_raw_fd())?;
            if unacknowledged < self.in_flight_bytes {
                window.delivered(self.in_flight_bytes - unacknowledged, Instant::now());
            }
            let bytes = window.room(unacknowledged).min(wanted);
            self.in_flight_bytes = unacknowledged + bytes;
            if bytes > 0 {
                return Ok(bytes);
            }

            let waited = began.elapsed();
            if waited >= timeout {
                return Err(ErrorKind::TimedOut.into());
            }
            let pause = (waited / 16).clamp(LOOK_EVERY_MIN, LOOK_EVERY_MAX);
            let pause = pause.try_into().map_err(io::Error::other)?;
            // A poll for no event ends early only if the connection has broken.
            let mut watched = [PollFd::new(socket, PollFlags::empty())];
            if rustix::io::retry_on_intr(|| poll(&mut watched, Some(&pause)))? > 0 {
                return Err(ErrorKind::BrokenPipe.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read as _, Write as _};
    use std::net::{Shutdown, TcpListener};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// A download beside a call, whose client has not read, up to the moment at which its window is full.
    struct Stalled {
        brake: Brake,
        socket: TcpStream,
        client: TcpStream,
        has_media: Arc<AtomicBool>,
    }

    impl Stalled {
        fn new() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut socket, _) = listener.accept().unwrap();

            let has_media = Arc::new(AtomicBool::new(true));
            let flows = has_media.clone();
            let has_media_at = move |source: &str, _| source == "127.0.0.1" && flows.load(Ordering::Relaxed);
            let mut brake = Brake::new(&socket, Box::new(has_media_at));

            // The client's kernel acknowledges what fits into its buffer, which is far less than the limit.
            let mut written = 0;
            while let Ok(bytes) = brake.admit(&socket, 4096, Duration::ZERO) {
                socket.write_all(&vec![0; bytes as usize]).unwrap();
                written += bytes;
                assert!(written < 2 << 20, "the download is not held back");
            }
            Self {
                brake,
                socket,
                client,
                has_media,
            }
        }
    }

    #[test]
    fn a_download_waits_for_its_client() {
        let Stalled {
            mut brake,
            socket,
            mut client,
            ..
        } = Stalled::new();
        let reader = std::thread::spawn(move || client.read_to_end(&mut Vec::new()).unwrap());
        assert_eq!(brake.admit(&socket, 100, Duration::MAX).unwrap(), 100);
        drop(socket);
        reader.join().unwrap();
    }

    #[test]
    fn a_waiting_download_goes_on_when_the_frames_end() {
        let mut stalled = Stalled::new();
        stalled.has_media.store(false, Ordering::Relaxed);
        while stalled.brake.window.is_some() {
            stalled
                .brake
                .admit(&stalled.socket, 1, Duration::from_secs(60))
                .unwrap();
        }
        assert_eq!(
            stalled
                .brake
                .admit(&stalled.socket, 1 << 30, Duration::ZERO)
                .unwrap(),
            1 << 30
        );
    }

    #[test]
    fn a_waiting_download_ends_when_it_is_interrupted() {
        let mut stalled = Stalled::new();
        stalled.brake.window = Some(Window::new(Duration::ZERO, 0, Instant::now()));
        stalled.brake.in_flight_bytes = 0;
        stalled.socket.shutdown(Shutdown::Both).unwrap();
        let error = stalled
            .brake
            .admit(&stalled.socket, 100, Duration::MAX)
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::BrokenPipe);
    }
}
