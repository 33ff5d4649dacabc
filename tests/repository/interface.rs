//! The promised items are those that `tests/api/` lists: the whole client library, and of the other crates what its
//! signatures, its tests and the examples use. `UPDATE_DOCS=1` rewrites the lists.

use crate::paths::{paths, tokens};
use crate::{ROOT, cargo, sources};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::path::Path;

/// The crate whose public items are all promised.
const CLIENT: &str = "drover-client";
/// The crates of which only the items that users are shown are promised.
const OTHERS: [&str; 7] = [
    "drover",
    "drover-benches",
    "drover-engine",
    "drover-import",
    "drover-storage",
    "drover-transport",
    "drover-wire",
];
/// The folders of the programs that show users how to call the crates.
const SHOWN: [&str; 5] = [
    "examples",
    "client/chat",
    "client/examples",
    "client/tests",
    "transport/examples",
];

/// What users are shown of the crates other than the client library.
struct Shown {
    /// The full paths that the programs and the client library's signatures name.
    paths: HashSet<String>,
    /// Every word of the programs, since a method is called without its path.
    words: HashSet<String>,
}

impl Shown {
    fn read(client_listing: &str) -> Self {
        let folders = SHOWN
            .iter()
            .flat_map(|folder| sources(&Path::new(ROOT).join(folder)));
        let programs = String::from_iter(folders.map(|(_, text)| text));

        let named = paths(&programs).into_iter().chain(paths(client_listing));
        let in_own_crate = |path: Vec<String>| path.join("::").replace("drover_client::wire", "drover_wire");
        Self {
            paths: named.map(in_own_crate).collect(),
            words: tokens(&programs).into_iter().map(str::to_owned).collect(),
        }
    }

    /// Whether a line of a listing is about a shown item, or about a member of one that is shown too. A type of the wire
    /// is shown with all its members, because the client library hands its values to the user. The manual describes the whole
    /// interface of a rate controller.
    fn has(&self, line: &str) -> bool {
        let line = line.replace("<'a>::", "::").replace("<'_>::", "::");
        let Some(subject) = paths(&line)
            .into_iter()
            .find(|path| path[0].starts_with("drover"))
        else {
            return false;
        };

        if subject.starts_with(&["drover_benches".into(), "adapt".into()]) {
            return true;
        }

        let is_wire = subject[0] == "drover_wire";
        (2..=subject.len()).any(|length| {
            let (item, members) = subject.split_at(length);
            let is_whole_type = is_wire && item[length - 1].starts_with(char::is_uppercase);
            let are_members_shown = is_whole_type || members.iter().all(|it| self.words.contains(it));
            are_members_shown && self.paths.contains(&item.join("::"))
        })
    }
}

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
fn the_page_of_each_crate_lists_its_promised_items() {
    let release = concat!("cargo ", env!("CARGO_PKG_RUST_VERSION"), ".");
    assert!(
        cargo(&["--version"], &[]).starts_with(release),
        "rustdoc describes a crate differently unless it comes with {release}x"
    );

    let (api, json) = (Path::new(ROOT).join("tests/api"), tempfile::tempdir().unwrap());
    let mut arguments = vec!["test", "--doc", "--locked", "--quiet"];
    arguments.extend([CLIENT].iter().chain(&OTHERS).flat_map(|name| ["-p", name]));
    cargo(
        &arguments,
        &[
            ("RUSTDOC", &api.join("rustdoc")),
            ("DROVER_API_JSON", json.path()),
        ],
    );

    let listing_of = |name: &str| listing(&json.path().join(name.replace('-', "_")).with_extension("json"));
    let mut promised = vec![(CLIENT, listing_of(CLIENT))];
    let shown = Shown::read(&promised[0].1);
    for name in OTHERS {
        let all = listing_of(name);
        promised.push((
            name,
            all.split_inclusive('\n').filter(|line| shown.has(line)).collect(),
        ));
    }

    let mut changes = Vec::new();
    for (name, now) in promised {
        let file = api.join(name).with_extension("txt");
        let listed = fs::read_to_string(&file).unwrap();
        let added = beyond(&now, &listed);
        for line in added.iter().filter(|_| name == CLIENT) {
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
        "{}\nThe promised interface has changed. If that is meant, and the changelog has the upgrade step for anything \
         that was removed, run: UPDATE_DOCS=1 tests/services/cargo-test --workspace page_of && .ci/semver",
        changes.join("\n")
    );
}
