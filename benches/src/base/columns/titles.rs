//! What the title of a column says about its values. All titles are in lower case.

/// Splits a title such as `size_kb` or `time (s)` into its words.
fn words(title: &str) -> impl DoubleEndedIterator<Item = &str> {
    title
        .split(|c: char| !c.is_alphabetic())
        .filter(|word| !word.is_empty())
}

/// Whether a title has one of these words.
pub(crate) fn has_word(title: &str, wanted: &[&str]) -> bool {
    words(title).any(|word| wanted.contains(&word))
}

/// Whether a title names a running number and nothing else, as `frame` and `packet no` do, but `packet_arrival` does not.
pub(crate) fn is_counter(title: &str) -> bool {
    let names = ["frame", "packet", "no", "number", "index", "seq", "id"];
    has_word(title, &names) && words(title).all(|word| names.contains(&word))
}

/// Whether a title names a rate, as `kbit_per_s`, `Mbps` and `throughput` do.
pub(crate) fn is_rate(title: &str) -> bool {
    let is_per_second =
        (title.contains('/') || has_word(title, &["per"])) && has_word(title, &["s", "sec", "second"]);
    let has_unit = words(title).any(|word| word.ends_with("bps") || word == "bitrate");
    // A trace from a drive may also have the vehicle's speed.
    let is_speed = has_word(title, &["speed"]) && !has_word(title, &["kmh", "km", "kph", "mph"]);
    let has_name = has_word(title, &["rate", "bandwidth", "bw", "throughput", "capacity"]);
    is_per_second || has_unit || is_speed || has_name
}

/// Whether a title names an amount in another unit than bytes.
pub(crate) fn is_amount_without_bytes(title: &str) -> bool {
    let units = [
        "bit",
        "bits",
        "kbit",
        "kbits",
        "mbit",
        "mbits",
        "kb",
        "kib",
        "mb",
        "mib",
        "kbytes",
        "kilobytes",
    ];
    let has_other_unit = has_word(title, &units) && !names_bytes(title);
    has_other_unit || (has_word(title, &["packets", "count"]) && !is_size(title))
}

/// Whether a title names a size, in any unit.
pub(crate) fn is_size(title: &str) -> bool {
    has_word(title, &["size", "len", "length"]) || names_bytes(title)
}

fn names_bytes(title: &str) -> bool {
    has_word(title, &["byte", "bytes", "octet", "octets"])
}

/// The unit of time that a title names, in seconds. tshark's `frame.time_relative` and `frame.time_epoch` mean seconds,
/// as do ffprobe's `pts_time` and `dts_time`.
pub(crate) fn unit_s(title: &str) -> Option<f64> {
    if matches!(Vec::from_iter(words(title))[..], ["pts" | "dts", "time"]) {
        return Some(1.0);
    }
    words(title).rev().find_map(|word| match word {
        "s" | "sec" | "secs" | "seconds" | "relative" | "epoch" => Some(1.0),
        "ms" | "milliseconds" => Some(1e-3),
        "us" | "µs" | "μs" | "microseconds" => Some(1e-6),
        "ns" | "nanoseconds" => Some(1e-9),
        _ => None,
    })
}
