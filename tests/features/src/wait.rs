//! Waits for something that must happen, and fails the test if it does not.

use std::fmt::Debug;
use std::panic::Location;
use std::time::{Duration, Instant};

/// How long a test waits, unless it has a [`Wait`] of its own.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// What an attempt returns. `true`, `Some` and `Ok` end the wait, and the last `Err` is shown if it times out.
pub trait Outcome {
    /// What the wait returns.
    type Value;

    /// The value, or why there is none yet.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "it never happened".into())
    }
}

impl<T, E: Debug> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|why| format!("{why:?}"))
    }
}

/// A timeout, and the pause between two attempts.
#[derive(Clone, Copy)]
pub struct Wait {
    timeout: Duration,
    /// `None` for a pause that grows as the wait goes on.
    fixed_pause: Option<Duration>,
}

impl Wait {
    /// Tries for [`TIMEOUT`]: at first every 10 ms, and later up to 100 ms apart. The pause grows because many attempts
    /// ask a relay for its metrics, which takes an unoptimised build several milliseconds of CPU time.
    pub const USUAL: Self = Self {
        timeout: TIMEOUT,
        fixed_pause: None,
    };
    /// Only yields between attempts.
    pub const BUSY: Self = Self::USUAL.every_ms(0);

    /// With another timeout.
    pub const fn at_most_s(self, seconds: u64) -> Self {
        Self {
            timeout: Duration::from_secs(seconds),
            ..self
        }
    }

    /// With a fixed pause.
    pub const fn every_ms(self, pause_ms: u64) -> Self {
        Self {
            fixed_pause: Some(Duration::from_millis(pause_ms)),
            ..self
        }
    }

    /// The pause before the next attempt of a wait that started at `began`.
    fn pause(self, began: Instant) -> Duration {
        let growing = (began.elapsed() / 10).clamp(Duration::from_millis(10), Duration::from_millis(100));
        self.fixed_pause.unwrap_or(growing)
    }

    /// See [`until`].
    #[track_caller]
    pub fn until<O: Outcome>(self, mut attempt: impl FnMut() -> O) -> O::Value {
        let began = Instant::now();
        loop {
            match attempt().into_result() {
                Ok(value) => return value,
                Err(why) => assert!(began.elapsed() < self.timeout, "timed out: {why}"),
            }

            let pause = self.pause(began);
            if pause.is_zero() {
                std::thread::yield_now()
            } else {
                std::thread::sleep(pause)
            }
        }
    }

    /// See [`eventually`].
    #[track_caller]
    pub fn eventually<O: Outcome>(
        self,
        mut attempt: impl AsyncFnMut() -> O,
    ) -> impl Future<Output = O::Value> {
        let caller = Location::caller();
        async move {
            let began = Instant::now();
            let mut last = String::from("the first attempt did not end");
            let attempts = async {
                loop {
                    match attempt().await.into_result() {
                        Ok(value) => return value,
                        Err(why) => last = why,
                    }

                    let pause = self.pause(began);
                    if pause.is_zero() {
                        tokio::task::yield_now().await
                    } else {
                        tokio::time::sleep(pause).await
                    }
                }
            };
            let ended = tokio::time::timeout(self.timeout, attempts).await;
            ended.unwrap_or_else(|_| panic!("timed out at {caller}: {last}"))
        }
    }

    /// See [`soon`].
    #[track_caller]
    pub fn soon<T>(self, future: impl IntoFuture<Output = T>) -> impl Future<Output = T> {
        let caller = Location::caller();
        async move {
            let ended = tokio::time::timeout(self.timeout, future).await;
            ended.unwrap_or_else(|_| panic!("timed out at {caller}"))
        }
    }
}

/// Repeats an attempt until it succeeds, and blocks the thread meanwhile.
#[track_caller]
pub fn until<O: Outcome>(attempt: impl FnMut() -> O) -> O::Value {
    Wait::USUAL.until(attempt)
}

/// Repeats an attempt until it succeeds, and lets other tasks run meanwhile.
#[track_caller]
pub fn eventually<O: Outcome>(attempt: impl AsyncFnMut() -> O) -> impl Future<Output = O::Value> {
    Wait::USUAL.eventually(attempt)
}

/// Awaits a future that must not hang.
#[track_caller]
pub fn soon<T>(future: impl IntoFuture<Output = T>) -> impl Future<Output = T> {
    Wait::USUAL.soon(future)
}
