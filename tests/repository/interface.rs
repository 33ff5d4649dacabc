//! The public items of the promised crates are those that `tests/api/` lists. `UPDATE_DOCS=1` rewrites the lists.

use crate::{ROOT, cargo};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::path::Path;

const PROMISED: [&str; 9] = [
    "drover",
    "drover-backends",
    "drover-client",
    "drover-engine",
    "drover-import",
    "drover-media",
    "drover-storage",
    "drover-transport",
    "drover-wire",
];

/// A line for each item, and then one for each type with the plain traits of `core` that it has, such as `Clone` and `Send`.
fn listing(json: &Path) -> String {
    let builder = public_api::Builder::from_rustdoc_json(json);
    let api = builder.omit_blanket_impls(true).build().unwrap();
    let (mut lines, mut trait_impls) = (Vec::new(), HashSet::new());
    let mut plain_traits = BTreeMap::<String, BTreeSet<String>>::new();
    for item in api.items() {
        let line = item.to_string();
        // A trait's methods are listed with the trait.
        let is_implied =
            item.parent_id().is_some_and(|id| trait_impls.contains(&id)) && line.contains(" fn ");
        let trait_impl = line.split_once(" for ").filter(|_| line.starts_with("impl"));
        trait_impls.extend(trait_impl.map(|_| item.id()));
        match trait_impl.map(|(head, subject)| (head.rsplit(' ').next().unwrap(), subject)) {
            // Only a private type's path begins with `crate`, and no other crate can use an `impl` that names one.
            _ if is_implied
                || line.contains("::internal")
                || line.starts_with("impl") && line.contains("<crate::") => {}
            Some((name, subject)) if name.contains("core::") && !name.contains('>') => {
                let names = plain_traits.entry(subject.split(" where ").next().unwrap().into());
                let short = name.rsplit("::").next().filter(|_| !name.starts_with('!'));
                names.or_default().extend(short.map(str::to_owned));
            }
            _ => lines.push(line),
        }
    }
    let summary = |(subject, names)| format!("{subject}: {}", Vec::from_iter(names).join(" + "));
    lines.extend(plain_traits.into_iter().map(summary));
    lines.dedup();
    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

/// The lines of `text` that `other` lacks.
fn beyond<'a>(text: &'a str, other: &str) -> Vec<&'a str> {
    let other = BTreeSet::from_iter(other.lines());
    text.lines().filter(|line| !other.contains(line)).collect()
}

#[test]
#[ignore = "needs the Rust of Cargo.toml"]
fn the_page_of_each_crate_lists_its_public_items() {
    let release = concat!("cargo ", env!("CARGO_PKG_RUST_VERSION"), ".");
    assert!(
        cargo(&["--version"], &[]).starts_with(release),
        "rustdoc describes a crate differently unless it comes with {release}x"
    );

    let (api, json) = (Path::new(ROOT).join("tests/api"), tempfile::tempdir().unwrap());
    let mut arguments = vec!["test", "--doc", "--locked", "--quiet"];
    arguments.extend(PROMISED.iter().flat_map(|name| ["-p", name]));
    cargo(
        &arguments,
        &[
            ("RUSTDOC", &api.join("rustdoc")),
            ("DROVER_API_JSON", json.path()),
        ],
    );

    let mut changes = Vec::new();
    for name in PROMISED {
        let now = listing(&json.path().join(name.replace('-', "_")).with_extension("json"));
        let file = api.join(name).with_extension("txt");
        let listed = fs::read_to_string(&file).unwrap();
        let added = beyond(&now, &listed);
        for line in &added {
            let is_exhaustive = line.starts_with("pub struct") || line.starts_with("pub enum");
            assert!(!is_exhaustive, "a new public type must be non_exhaustive: {line}");
        }
        // The order of a type's `impl` blocks depends on items that are not listed, so a new order alone is no change.
        let has_changed = !added.is_empty() || !beyond(&listed, &now).is_empty();
        if has_changed && std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(file, &now).unwrap();
        } else {
            changes.extend(added.iter().map(|line| format!("+ {line}")));
            changes.extend(beyond(&listed, &now).iter().map(|line| format!("- {line}")));
        }
    }
    assert!(
        changes.is_empty(),
        "{}\nThe public interface has changed. Plumbing belongs in a crate's `internal` module. To promise the change for \
         good, run: UPDATE_DOCS=1 tests/services/cargo-test --workspace page_of && .ci/semver",
        changes.join("\n")
    );
}
