//! Our own code uses current names only. The earlier names are those that `compat` modules define.

use crate::paths::{Segments, absolute, module, paths, tokens};
use crate::{ROOT, sources};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Files whose own public items mention earlier types or adapters, and cannot change or move without changing `tests/api/`.
const EXEMPT: [&str; 5] = [
    // `Effects::store`.
    "engine/src/core/effects.rs",
    // `Event::Stored`.
    "engine/src/core/event.rs",
    // The promised `Rules` and `Shard`, which run through the adapters.
    "engine/src/core/rules.rs",
    "engine/src/shard.rs",
    // `Subject::Store`.
    "storage/src/contract.rs",
];

/// A source file, named relative to the repository.
struct File {
    name: PathBuf,
    text: String,
}

impl File {
    fn is_compat(&self) -> bool {
        module(&self.name).iter().any(|part| part == "compat")
    }

    /// The file's module, beginning with the name of its crate. `None` outside the library crates' `src`.
    fn module(&self) -> Option<Segments> {
        let [member, src, rest @ ..] = &module(&self.name)[..] else {
            return None;
        };
        (src == "src").then(|| [&[format!("drover_{member}")], rest].concat())
    }

    /// The paths in `text`, with `crate` and `super` resolved.
    fn paths(&self, text: &str) -> Vec<Segments> {
        let module = self.module();
        let resolve = |path: &Segments| {
            let (name, inner) = module.as_ref()?.split_first()?;
            Some([vec![name.clone()], absolute(inner, path)?].concat())
        };
        paths(text)
            .into_iter()
            .map(|path| resolve(&path).unwrap_or(path))
            .collect()
    }

    /// The `pub use` statements that take from a `compat` module.
    fn re_exports(&self) -> impl Iterator<Item = &str> {
        let starts = self.text.match_indices("pub use ");
        let statements = starts.filter_map(|(at, _)| self.text[at..].split(';').next());
        statements.filter(|statement| statement.contains("compat::"))
    }
}

/// The names that a `compat` file declares or re-exports.
fn declared(file: &File) -> Vec<&str> {
    let (tokens, mut names) = (tokens(&file.text), Vec::new());
    for (at, window) in tokens.windows(3).enumerate() {
        match window {
            ["pub", "struct" | "enum" | "trait" | "type" | "const", name] => names.push(*name),
            ["pub", "use", _] => {
                let statement = tokens[at..]
                    .split_inclusive(|token| *token == ";")
                    .next()
                    .unwrap();
                let leaves = statement
                    .windows(2)
                    .filter(|pair| [",", "}", ";"].contains(&pair[1]));
                names.extend(leaves.map(|pair| pair[0]));
            }
            _ => {}
        }
    }
    names
}

/// The public paths under which the items of `compat` modules are re-exported.
fn earlier_paths(files: &[File]) -> BTreeSet<Segments> {
    let mut earlier = BTreeSet::new();
    for file in files.iter().filter(|file| !file.is_compat()) {
        let Some(module) = file.module() else { continue };
        for statement in file.re_exports() {
            let mut names: Vec<String> = paths(statement)
                .into_iter()
                .flat_map(|mut path| path.pop())
                .collect();
            if statement.ends_with('*') {
                let is_sibling =
                    |other: &&File| other.is_compat() && other.name.iter().next() == file.name.iter().next();
                names = files
                    .iter()
                    .filter(is_sibling)
                    .flat_map(declared)
                    .map(str::to_owned)
                    .collect();
            }
            earlier.extend(
                names
                    .into_iter()
                    .map(|name| [module.clone(), vec![name]].concat()),
            );
        }
    }
    earlier
}

/// The functions that `compat` files add to current types, as the module beside the file, the type and the function.
fn earlier_functions(files: &[File]) -> BTreeSet<(Segments, [String; 2])> {
    let mut earlier = BTreeSet::new();
    for file in files.iter().filter(|file| file.is_compat()) {
        let Some(module) = file.module() else { continue };
        let parent = module.split(|part| part == "compat").next().unwrap();
        for block in file.text.split("\nimpl").skip(1) {
            let tokens = tokens(block.split("\n}").next().unwrap());
            let owner = tokens
                .iter()
                .find(|token| token.starts_with(char::is_uppercase))
                .unwrap();
            let functions = tokens.windows(3).filter(|window| window[..2] == ["pub", "fn"]);
            earlier.extend(functions.map(|window| (parent.to_vec(), [owner, window[2]].map(str::to_owned))));
        }
    }
    earlier
}

/// Every use of an earlier name, as `FILE: PATH`.
fn uses(files: &[File]) -> BTreeSet<String> {
    let (earlier, functions) = (earlier_paths(files), earlier_functions(files));
    let is_exempt = |file: &File| {
        EXEMPT
            .iter()
            .any(|exempt| file.name.to_str().unwrap().starts_with(exempt))
    };
    let mut found = BTreeSet::new();
    for file in files
        .iter()
        .filter(|file| !file.is_compat() && !is_exempt(file) && file.name != Path::new(file!()))
    {
        let text = file
            .re_exports()
            .fold(file.text.clone(), |text, statement| text.replace(statement, ""));
        let paths = BTreeSet::from_iter(file.paths(&text));
        // `use a::b;` makes `b::C` stand for `a::b::C`.
        let mut imports_by_name = BTreeMap::<_, BTreeSet<_>>::new();
        for import in paths.iter().filter(|import| import.len() > 1) {
            let import = import.strip_suffix(&["self".to_owned()]).unwrap_or(import);
            imports_by_name.entry(import.last()).or_default().insert(import);
        }
        let through_imports = paths.iter().flat_map(|path| {
            let imports = imports_by_name.get(&path.first()).into_iter().flatten();
            imports.map(|import| [*import, &path[1..]].concat())
        });
        for path in paths.iter().cloned().chain(through_imports) {
            // The type is named within that module, or at the root of its crate.
            let is_function = |(parent, name): &(Segments, [String; 2])| {
                path.strip_suffix(name)
                    .is_some_and(|module| module.starts_with(parent) || module == &parent[..1])
            };
            if path.iter().any(|segment| segment == "compat")
                || (1..=path.len()).any(|length| earlier.contains(&path[..length]))
                || functions.iter().any(is_function)
            {
                found.insert(format!("{}: {}", file.name.display(), path.join("::")));
            }
        }
    }
    found
}

#[test]
fn only_compat_modules_use_earlier_names() {
    let file = |(path, text): (PathBuf, String)| File {
        name: path.strip_prefix(ROOT).unwrap().to_owned(),
        text,
    };
    let mut files: Vec<File> = sources(Path::new(ROOT)).into_iter().map(file).collect();
    // The sample shows that each kind of earlier name is recognised.
    let sample = "use drover_engine::{Directory, effects, shard::ShardMessage, weald::inspect::{self}};
        use drover_storage::{Store, compat, handoff, log::{LogStore, Record}};
        Directory::open(); Directory::load(); inspect::report(); drover_wire::frame::Frame;";
    files.push(File {
        name: "sample".into(),
        text: sample.into(),
    });
    let expected = [
        "drover_engine::Directory::open",
        "drover_engine::effects",
        "drover_engine::shard::ShardMessage",
        "drover_engine::weald::inspect::report",
        "drover_storage::compat",
        "drover_storage::handoff",
        "drover_storage::log::LogStore",
        "drover_wire::frame::Frame",
    ];
    assert_eq!(
        uses(&files),
        expected.map(|path| format!("sample: {path}")).into()
    );
}
