//! Checks the manual's links and runs its tutorials, in the repository or as a package has installed them.

use crate::environment::isolated;
use crate::relay::free_address;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

fn read(page: &Path) -> String {
    fs::read_to_string(page).unwrap()
}

/// The files below `folder` with one of these extensions. Skips hidden folders, build caches and npm's packages.
pub fn files(folder: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in folder.read_dir().unwrap().map(Result::unwrap) {
        let (name, path) = (entry.file_name(), entry.path());
        if path.is_dir()
            && name != "target"
            && name != "node_modules"
            && !name.to_string_lossy().starts_with('.')
        {
            found.extend(files(&path, extensions));
        } else if extensions
            .iter()
            .any(|wanted| path.extension() == Some(wanted.as_ref()))
        {
            found.push(path);
        }
    }
    found
}

/// Each text that stands between `open` and the next `close`.
pub fn between<'a>(text: &'a str, open: &'a str, close: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(open)
        .skip(1)
        .filter_map(move |rest| Some(rest.split_once(close)?.0))
}

fn has_heading(page: &Path, anchor: &str) -> bool {
    read(page)
        .lines()
        .filter(|line| line.starts_with('#'))
        .any(|heading| {
            let words = heading.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
            words.trim().to_lowercase().replace(' ', "-") == anchor
        })
}

/// Expects that each relative link in the pages below `folder` leads to a file, and to a heading if it names one.
pub fn assert_links_resolve(folder: &Path) {
    let mut dead = Vec::new();
    for page in files(folder, &["md"]) {
        let text = read(&page);
        for link in between(&text, "](", ")").filter(|link| !link.contains("://")) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() {
                page.clone()
            } else {
                page.parent().unwrap().join(path)
            };
            if !target.exists() || !(anchor.is_empty() || has_heading(&target, anchor)) {
                dead.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
}

/// The search path, with the folder of `program` first.
pub fn path_with(program: impl AsRef<Path>) -> String {
    let folder = program.as_ref().parent().unwrap();
    format!("{}:{}", folder.display(), std::env::var("PATH").unwrap())
}

/// The script for one `sh` block of a tutorial. A reader leaves `drover serve` running in a terminal of its own, so the
/// script leaves it in the background until its own end, and goes on once the relay answers.
fn script_of(block: &str) -> String {
    let Some(settings) = block.strip_suffix("drover serve\n") else {
        return block.to_owned();
    };

    format!(
        "{settings}drover serve >/dev/null &
        trap 'kill $! 2>/dev/null || :; wait' EXIT
        until drover healthcheck 2>/dev/null; do kill -0 $!; sleep 0.1; done\n"
    )
}

/// A shell that runs a page's `sh` blocks as written, but on free ports. `home` is also its working folder.
pub fn tutorial_shell(page: &Path, program: impl AsRef<Path>, home: &Path) -> Command {
    let public = free_address();
    let script = between(&read(page), "```sh\n", "```")
        .map(script_of)
        .collect::<String>()
        .replace("8443", public.rsplit(':').next().unwrap());

    let mut shell = isolated("sh");
    shell
        .args(["-ec", &script])
        .current_dir(home)
        .env("HOME", home)
        .env("PATH", path_with(program))
        .env("WEALD_RELAY_OBSERVABILITY_LISTEN", free_address());
    shell
}

/// Runs a page's [`tutorial_shell`], and expects the page's first `text` block in the output.
pub fn follow_tutorial(page: &Path, shell: &mut Command) {
    let text = read(page);
    let expected = between(&text, "```text\n", "```").next().unwrap();

    let output = shell.output().unwrap();
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains(expected),
        "{output:?}"
    );
}
