//! The commands that a developer uses build each dependency with the same features, and so share it.

use crate::cargo;
use drover_test_support::runs::usual_or_long;
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// What the tests of the whole workspace build.
static ALL: LazyLock<BTreeSet<String>> = LazyLock::new(|| built(&["--workspace"]));

/// Each package that a selection builds, with its features.
fn built(selection: &[&str]) -> BTreeSet<String> {
    let mut packages = tree(selection);

    // A package can have other features in a macro than in the program, and one must not pass for the other.
    let linked = tree(&[selection, &["--edges", "no-build,no-proc-macro"]].concat());
    packages.extend(linked.iter().map(|package| format!("{package} (linked)")));
    packages
}

fn tree(selection: &[&str]) -> BTreeSet<String> {
    let tree = ["tree", "--locked", "--prefix", "none", "--format", "{p} {f}"];
    let tree = cargo(&[&tree, selection].concat(), &[]);
    let lines = tree.lines().filter(|line| !line.is_empty());
    lines.map(|line| line.trim_end_matches(" (*)").into()).collect()
}

#[test]
fn a_build_and_the_tests_of_one_package_use_the_features_of_all_tests() {
    let members = tree(&["--workspace", "--depth", "0"]);
    let names = members.iter().filter_map(|line| line.split(' ').next());
    // The first four have no tests, and the last two need only the C library or loom.
    let exempt = [
        "drover-chat",
        "drover-test-features",
        "drover-test-host",
        "drover-test-support",
        "drover-faults",
        "drover-loom",
    ];
    let tested = names.filter(|name| !exempt.contains(name));
    // Each selection takes Cargo two seconds, so the default run has only the package with the fewest dependencies.
    let tested = tested.filter(|name| usual_or_long(*name == "drover-wire", true));
    for selection in tested.map(|name| ["-p", name]).chain([["--edges", "no-dev"]]) {
        let own = built(&selection);
        let other: Vec<_> = own.difference(&ALL).collect();
        assert!(
            other.is_empty(),
            "with {selection:?}, these have fewer features than with --workspace. Ask for the rest in \
             tests/features/Cargo.toml: {other:#?}"
        );
    }
}

#[test]
fn the_demo_builds_only_the_program_and_its_importer_with_other_features() {
    let demo = built(&["--no-default-features", "--edges", "no-dev"]);
    let other = demo.difference(&ALL).filter_map(|line| line.split(' ').next());
    assert_eq!(
        BTreeSet::from_iter(other),
        BTreeSet::from(["drover", "drover-import"]),
        "ask for the missing features in tests/features/Cargo.toml"
    );
}
