//! Forms that save a line and cost the reader time, and for which clippy has no lint. Tests may use them, but
//! must not pass without having run.

use crate::{ROOT, sources};
use std::path::Path;

/// Fails with the lines of production code that match. They are given to `matches` without their indentation.
#[track_caller]
fn assert_no_production_line(matches: impl Fn(&str) -> bool) {
    let mut found = Vec::new();
    for (file, text) in sources(Path::new(ROOT)) {
        let file = file.strip_prefix(ROOT).unwrap().to_str().unwrap();
        let is_for_tests = ["tests", "fuzz/", "/simulation/"]
            .iter()
            .any(|part| file.contains(part));
        if is_for_tests || !file.contains("src/") {
            continue;
        }

        let code = text.split("mod tests {").next().unwrap();
        for (number, line) in (1..).zip(code.lines()) {
            if matches(line.trim()) {
                found.push(format!("{file}:{number}: {}", line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Whether the line has the form `let (a, b) = (x, y);`.
fn binds_a_tuple_literal(line: &str) -> bool {
    let Some((_, value)) = line
        .strip_prefix("let (")
        .and_then(|rest| rest.split_once(") = ("))
    else {
        return false;
    };

    // In `(0..n).map(f).unzip()`, the first parenthesis closes before any comma of its own.
    let mut depth = 0;
    for character in value.chars() {
        match character {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth == 0 => return false,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => return line.ends_with(");"),
            _ => {}
        }
    }
    false
}

#[test]
fn each_value_has_a_let_of_its_own() {
    assert!(binds_a_tuple_literal("let (mut a, b) = (f(1, 2), None);"));
    assert!(!binds_a_tuple_literal(
        "let (a, b) = (0..9).map(|n| (n, n)).unzip();"
    ));

    assert_no_production_line(binds_a_tuple_literal);
}

#[test]
fn a_condition_is_an_if_and_not_a_filter() {
    assert_no_production_line(|line| line.contains(".filter(|_|"));
}

/// What is not promised goes into a crate's `internal` module under its plain name (CONTRIBUTING.md).
#[test]
fn no_function_is_hidden_behind_a_prefix() {
    assert_no_production_line(|line| line.contains("fn internal_"));
}

/// The numbers of the lines where a test gives up: it returns without a value from an `if` or an `else` at its top
/// level, or it returns while it says that it skips.
fn early_returns(text: &str) -> Vec<usize> {
    let mut found = Vec::new();
    let mut test_indent = None;
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        if code == "#[test]" || code.starts_with("#[tokio::test") {
            test_indent = Some(indent);
        } else if code == "}" && test_indent == Some(indent) {
            test_indent = None;
        }

        let Some(test_indent) = test_indent else { continue };
        let gives_up = code == "return;" && indent == test_indent + 8
            || code.ends_with("else { return };") && indent == test_indent + 4
            || code.starts_with("return ") && code.contains("skip");
        if gives_up {
            found.push(number);
        }
    }
    found
}

#[test]
fn a_test_that_cannot_run_is_ignored_and_does_not_return() {
    let bad =
        "#[test]\nfn a() {\n    if b {\n        return;\n    }\n}\nfn c() {\n    if d {\n        return;";
    assert_eq!(early_returns(bad), [4]);

    for (file, text) in sources(Path::new(ROOT)) {
        let lines = early_returns(&text);
        assert!(
            lines.is_empty(),
            "{}, lines {lines:?}: name what the test needs in #[ignore], as docs/internals/testing.md describes",
            file.display()
        );
    }
}
