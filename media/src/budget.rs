//! MEDIA rate limits of one connection: bytes per minute, frames per second in each stream, the number of streams, and
//! how often errors are reported (docs/protocol/calls.md). Each limit counts within a time window, which starts at its
//! first frame and is measured on the wall clock. A window that starts in the future counts as expired, so setting the
//! clock back blocks no sender.

use crate::frame::MediaFrame;
use crate::limits::{
    BYTE_WINDOW_MS, BYTES_PER_WINDOW, COMPLAINT_MS, FRAMES_PER_STREAM, STREAM_WINDOW_MS, STREAMS_MAX,
};
use crate::time::WallTime;
use drover_wire::id::CallId;
use drover_wire::weald::error::{Code, Refusal};

/// Whether a window of `length_ms` that opened at `began_at` is still open.
fn is_open(began_at: WallTime, length_ms: u64, now: WallTime) -> bool {
    began_at <= now && now - began_at < length_ms
}

/// The number of frames that one audio stream of a call has sent in its current one-second rate-limit window.
#[derive(Clone, Copy, Debug)]
struct Stream {
    call_id: CallId,
    stream: [u8; 4],
    began_at: WallTime,
    frames: u32,
}

/// The bytes of audio that a connection has sent in its current one-minute rate-limit window.
#[derive(Clone, Copy, Debug)]
struct ByteWindow {
    began_at: WallTime,
    bytes: u64,
}

/// The MEDIA rate limits of one connection, created when it first sends MEDIA.
#[derive(Debug, Default)]
pub struct Sender {
    minute: Option<ByteWindow>,
    streams: Vec<Stream>,
    /// When a refusal was last reported to the sender.
    refused_at: Option<WallTime>,
}

impl Sender {
    /// Counts one frame against the connection's rate limits. The caller has checked that its audio is no longer than
    /// [`crate::limits::CT_BYTES_MAX`].
    ///
    /// # Errors
    /// The first limit that the frame exceeds: bytes per minute, frames per second of its stream, or the number of
    /// streams. A refused frame is not counted.
    pub fn charge(&mut self, now: WallTime, frame: &MediaFrame) -> Result<(), Refusal> {
        let limited =
            |limit: u64, retry_s: u32| Err(Refusal::number(Code::GroupIngressLimited, limit).after(retry_s));

        let mut minute = match self.minute {
            Some(window) if is_open(window.began_at, BYTE_WINDOW_MS, now) => window,
            _ => ByteWindow {
                began_at: now,
                bytes: 0,
            },
        };
        minute.bytes += frame.ct_bytes as u64;
        if minute.bytes > BYTES_PER_WINDOW {
            return limited(BYTES_PER_WINDOW, (BYTE_WINDOW_MS / 1000) as u32);
        }

        let retry_s = (STREAM_WINDOW_MS / 1000) as u32;
        self.streams
            .retain(|s| is_open(s.began_at, STREAM_WINDOW_MS, now));
        let open_streams = self.streams.len();
        let is_same_stream = |s: &&mut Stream| s.stream == frame.stream && s.call_id == frame.call_id;
        match self.streams.iter_mut().find(is_same_stream) {
            Some(stream) if stream.frames >= FRAMES_PER_STREAM => {
                return limited(FRAMES_PER_STREAM.into(), retry_s);
            }
            Some(stream) => stream.frames += 1,
            None if open_streams >= STREAMS_MAX => return limited(STREAMS_MAX as u64, retry_s),
            None => self.streams.push(Stream {
                call_id: frame.call_id,
                stream: frame.stream,
                began_at: now,
                frames: 1,
            }),
        }

        // The byte count is stored only after all checks have passed, because a refused frame must not be counted.
        self.minute = Some(minute);
        Ok(())
    }

    /// Whether to report a refused MEDIA frame now. The first is reported, then at most one per second.
    pub fn may_complain(&mut self, now: WallTime) -> bool {
        if self.refused_at.is_some_and(|at| is_open(at, COMPLAINT_MS, now)) {
            return false;
        }
        self.refused_at = Some(now);
        true
    }

    /// The number of streams whose one-second rate-limit window was still running at the last call of [`Self::charge`].
    pub fn streams(&self) -> usize {
        self.streams.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime::from_ms(1_700_000_000_000);

    fn frame(stream: u8, ct_bytes: usize) -> MediaFrame {
        MediaFrame {
            call_id: CallId([1; 16]),
            stream: [0, 0, 0, stream],
            ct_bytes,
        }
    }

    fn limited(limit: u64, retry_s: u32) -> Result<(), Refusal> {
        Err(Refusal::number(Code::GroupIngressLimited, limit).after(retry_s))
    }

    #[test]
    fn sixty_frames_a_second_and_stream() {
        let mut sender = Sender::default();
        for n in 0..60 {
            assert_eq!(sender.charge(NOW + n * 16, &frame(1, 80)), Ok(()));
        }
        assert_eq!(sender.charge(NOW + 999, &frame(1, 80)), limited(60, 1));
        assert_eq!(sender.charge(NOW + 999, &frame(2, 80)), Ok(()), "another stream");
        let other_call = MediaFrame {
            call_id: CallId([2; 16]),
            ..frame(1, 80)
        };
        assert_eq!(
            sender.charge(NOW + 999, &other_call),
            Ok(()),
            "the same stream of another call"
        );
        assert_eq!(sender.charge(NOW + 1000, &frame(1, 80)), Ok(()));
    }

    /// The last byte of the minute is accepted and the next refused. Refused and empty frames cost nothing.
    #[test]
    fn a_mebibyte_a_minute() {
        let mut sender = Sender::default();
        let mut sent = 0;
        let mut at = NOW;
        while sent + 1500 <= BYTES_PER_WINDOW {
            assert_eq!(sender.charge(at, &frame(1, 1500)), Ok(()));
            sent += 1500;
            at += 20;
        }
        let rest = (BYTES_PER_WINDOW - sent) as usize;
        assert_eq!(
            sender.charge(at, &frame(1, rest + 1)),
            limited(BYTES_PER_WINDOW, 60)
        );
        assert_eq!(sender.charge(at, &frame(1, rest)), Ok(()));
        assert_eq!(sender.charge(at, &frame(1, 1)), limited(BYTES_PER_WINDOW, 60));
        assert_eq!(sender.charge(at, &frame(1, 0)), Ok(()));
        assert_eq!(
            sender.charge(NOW + 59_999, &frame(1, 1)),
            limited(BYTES_PER_WINDOW, 60)
        );
        assert_eq!(sender.charge(NOW + 60_000, &frame(1, 1500)), Ok(()));
    }

    #[test]
    fn thirty_two_streams() {
        let mut sender = Sender::default();
        for stream in 0..32 {
            assert_eq!(sender.charge(NOW + u64::from(stream), &frame(stream, 1)), Ok(()));
        }
        for stream in 32..200 {
            assert_eq!(sender.charge(NOW + 500, &frame(stream, 1)), limited(32, 1));
            assert_eq!(sender.streams(), 32);
        }
        assert_eq!(
            sender.charge(NOW + 500, &frame(0, 1)),
            Ok(()),
            "one that has its window"
        );
        assert_eq!(
            sender.charge(NOW + 1000, &frame(200, 1)),
            Ok(()),
            "the first window is over"
        );
    }

    /// Sends 600 frames per second for three seconds, and then steps the clock back.
    #[test]
    fn refusals_are_throttled_and_survive_a_clock_that_steps_back() {
        let mut sender = Sender::default();
        let (mut refused, mut reported) = (0, 0);
        for n in 0..1800_u64 {
            let at = NOW + n * 1000 / 600;
            if sender.charge(at, &frame(1, 80)).is_err() {
                refused += 1;
                reported += u64::from(sender.may_complain(at));
            }
        }
        assert_eq!((refused, reported), (1800 - 3 * 60, 3));
        let back = NOW + 1_990;
        for _ in 0..60 {
            assert_eq!(sender.charge(back, &frame(1, 80)), Ok(()), "a new window");
        }
        assert_eq!(sender.charge(back, &frame(1, 80)), limited(60, 1));
        assert!(sender.may_complain(back - 1), "re-armed");
        let mut sender = Sender::default();
        for n in 0..u64::from(u32::MAX) {
            if sender.charge(NOW + n * 20, &frame(1, 1500)).is_err() {
                break;
            }
        }
        assert_eq!(sender.charge(NOW - 1, &frame(1, 1500)), Ok(()), "the minute too");
    }
}
