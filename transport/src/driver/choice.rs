//! Selects the I/O driver of the shard loops, and records the reason.

/// The driver that the operator asks for (`DROVER_IO`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Io {
    /// io_uring if every operation that it needs works here, otherwise epoll.
    #[default]
    Auto,
    /// io_uring through the `io-uring` crate.
    Uring,
    /// io_uring through the `tokio-uring` runtime, for comparison.
    TokioUring,
    /// epoll, which every kernel has.
    Epoll,
}

impl Io {
    /// The valid values of `DROVER_IO`.
    pub const WORDS: &'static [&'static str] = &["auto", "uring", "tokio-uring", "epoll"];

    /// Parses a value of `DROVER_IO`.
    pub fn of_word(word: &str) -> Option<Self> {
        Some(match word {
            "auto" => Self::Auto,
            "uring" => Self::Uring,
            "tokio-uring" => Self::TokioUring,
            "epoll" => Self::Epoll,
            _ => return None,
        })
    }
}

/// The driver that was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IoDriver {
    /// `uring`, `tokio-uring` or `epoll`.
    pub name: &'static str,
    /// Why this driver was chosen, in a few words.
    pub reason: String,
}

/// Chooses the driver for `shards` shards with at most `sockets` sockets each. The error says what does not work here.
pub(crate) fn probe(wanted: Io, shards: usize, sockets: u32) -> Result<IoDriver, String> {
    let try_uring = || super::uring::probe::probe(shards, sockets);
    choose(wanted, try_uring, super::tokio_uring::TokioUring::probe)
}

/// Applies the operator's choice. Each `try_` function tests a driver and says what does not work.
fn choose(
    wanted: Io,
    try_uring: impl FnOnce() -> Result<(), String>,
    try_tokio_uring: impl FnOnce() -> Result<(), String>,
) -> Result<IoDriver, String> {
    let stated = "stated by DROVER_IO";
    let (name, reason) = match wanted {
        Io::Epoll => ("epoll", stated.to_owned()),
        Io::Auto => match try_uring() {
            Ok(()) => ("uring", "all its operations work here".to_owned()),
            Err(what) => ("epoll", format!("io_uring does not work here: {what}")),
        },
        Io::Uring => {
            try_uring()?;
            ("uring", stated.to_owned())
        }
        Io::TokioUring => {
            try_tokio_uring()?;
            ("tokio-uring", stated.to_owned())
        }
    };
    Ok(IoDriver { name, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "asked by .ci/release, which leaves a driver's tests out where it can't work"]
    fn the_requested_driver_works_on_this_machine() {
        let wanted = std::env::var("DROVER_IO").unwrap();
        let io = probe(Io::of_word(&wanted).unwrap(), 1, 64).unwrap();
        assert!(wanted == "auto" || io.name == wanted);
        println!("driver: {}", io.name);
    }

    #[test]
    fn only_auto_falls_back_and_every_choice_has_its_reason() {
        let broken = || Err("multishot accept: no".to_owned());
        let auto = choose(Io::Auto, broken, || unreachable!()).unwrap();
        assert_eq!(auto.name, "epoll");
        assert!(auto.reason.contains("multishot accept: no"));
        assert_eq!(
            choose(Io::Auto, || Ok(()), || unreachable!()).unwrap().name,
            "uring"
        );
        assert!(choose(Io::Uring, broken, || unreachable!()).is_err());
        assert!(choose(Io::TokioUring, || unreachable!(), broken).is_err());
        let epoll = choose(Io::Epoll, || unreachable!(), || unreachable!()).unwrap();
        assert_eq!(epoll.name, "epoll");
        for word in Io::WORDS {
            assert!(Io::of_word(word).is_some());
        }
    }
}
