//! Rewrites the `target` of a log line. The target is a module path on which operators filter, so the folders that only
//! organise the source tree are removed from it.

/// Prefixes of module paths, and what a log line shows instead. The first match applies.
const RENAMED: [(&str, &str); 35] = [
    ("drover::base::http::", "drover::private::"),
    ("drover::base::push_client", "drover::gateway"),
    ("drover::base::", "drover::"),
    ("drover::os::", "drover::"),
    ("drover::protocols::weald::", "drover::"),
    ("drover::protocols::", "drover::"),
    ("drover::server::preflight", "drover::serve::preflight"),
    ("drover::server::", "drover::"),
    ("drover::cli::", "drover::"),
    (
        "drover_backends::scylla::connection::",
        "drover_backends::scylla::",
    ),
    (
        "drover_backends::scylla::membership::witness",
        "drover_backends::scylla::history",
    ),
    (
        "drover_backends::scylla::operations::log::write",
        "drover_backends::scylla::log",
    ),
    (
        "drover_backends::scylla::operations::log::",
        "drover_backends::scylla::",
    ),
    (
        "drover_backends::scylla::operations::control::",
        "drover_backends::scylla::",
    ),
    ("drover_backends::scylla::store", "drover_backends::scylla"),
    ("drover_common::", "drover_storage::"),
    ("drover_storage::anchor", "drover_storage::folder"),
    ("drover_storage::embedded::layout::", "drover_storage::embedded::"),
    ("drover_storage::embedded::checks::", "drover_storage::embedded::"),
    (
        "drover_storage::embedded::control::",
        "drover_storage::embedded::",
    ),
    ("drover_storage::embedded::closed::", "drover_storage::embedded::"),
    (
        "drover_storage::segments::layout::parse",
        "drover_storage::segments::recover",
    ),
    ("drover_storage::segments::layout::", "drover_storage::segments::"),
    (
        "drover_storage::segments::read::cursor",
        "drover_storage::segments::reader",
    ),
    ("drover_storage::segments::read::", "drover_storage::segments::"),
    (
        "drover_storage::segments::write::open",
        "drover_storage::segments",
    ),
    ("drover_storage::segments::write::", "drover_storage::segments::"),
    ("drover_storage::segments::write", "drover_storage::segments"),
    (
        "drover_storage::segments::upkeep::compactor",
        "drover_storage::segments::maintenance",
    ),
    (
        "drover_storage::segments::upkeep::steps",
        "drover_storage::segments::maintenance",
    ),
    ("drover_storage::segments::upkeep::", "drover_storage::segments::"),
    ("drover_storage::segments::closed::", "drover_storage::segments::"),
    ("drover_transport::front_end::bound", "drover_transport::relay"),
    ("drover_transport::front_end::", "drover_transport::"),
    ("drover_transport::shard::", "drover_transport::"),
];

/// The line with its target renamed, or `None` if it stays as it is.
pub(super) fn rename(line: &[u8]) -> Option<String> {
    const JSON_KEY: &str = r#""target":""#;
    let line = str::from_utf8(line).ok()?;

    // A field may contain text that looks like the target. The real target comes after the fields in a JSON line, and
    // before them in a text line, so the search starts from that end.
    let start = if line.starts_with('{') {
        line.rfind(JSON_KEY)? + JSON_KEY.len()
    } else {
        line[..line.find(": ")?].rfind(' ')? + 1
    };

    let (before, target) = line.split_at(start);
    RENAMED
        .iter()
        .find_map(|(path, shown)| Some([before, shown, target.strip_prefix(path)?].concat()))
}
