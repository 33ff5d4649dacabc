//! docs/reference/commands.md, generated from the command line's definition. A test compares the file with it;
//! `UPDATE_DOCS=1 cargo test` writes it.

use super::manual::documented_commands;
use clap::{Arg, Command};
use std::fmt::Write as _;

const HEAD: &str = "\
# Commands

<!-- Generated from the command line's definition: UPDATE_DOCS=1 cargo test -p drover --lib page_of_commands -->

This page lists every command. The bench's flags depend on the scenario, so ask `drover bench SCENARIO --help` for those.
`drover help COMMAND` prints the others too, and the package installs man pages, such as
`man drover-workspace-new`. Under systemd, run commands on the relay's data with [`drover-admin`](../operating/install.md#running-commands).
";

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// Turns a help text into Markdown by escaping each `<` and `*` outside code spans.
fn prose(text: &str) -> String {
    let mut is_code = false;
    let mut escaped = String::new();
    for character in text.trim().chars() {
        match character {
            '`' => is_code = !is_code,
            '<' | '*' if !is_code => escaped.push('\\'),
            _ => {}
        }
        escaped.push(character);
    }
    escaped
}

/// Adds the full stop that clap removes from the end of a help text.
fn sentence(text: &str) -> String {
    let text = prose(text);
    if text.is_empty() || text.ends_with('.') {
        return text;
    }
    text + "."
}

fn row(out: &mut String, name: &str, meaning: &str) {
    let [name, meaning] = [name, meaning].map(|cell| cell.trim().replace('|', "\\|").replace('\n', " "));
    let _ = writeln!(out, "| {name} | {meaning} |");
}

fn quoted(words: impl Iterator<Item = impl AsRef<str>>) -> String {
    Vec::from_iter(words.map(|word| format!("`{}`", word.as_ref()))).join(", ")
}

/// The ways to write an argument, such as `-y` and `--yes`.
fn spellings(argument: &Arg) -> String {
    let short = if argument.get_long().is_some() {
        argument.get_short()
    } else {
        None
    };
    let aliases = argument.get_visible_aliases().unwrap_or_default();
    let mut all = Vec::from_iter(short.map(|short| format!("-{short}")));
    all.push(argument.to_string());
    all.extend(aliases.iter().map(|alias| format!("--{alias}")));
    quoted(all.iter())
}

fn meaning(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut text = sentence(&help.map(ToString::to_string).unwrap_or_default());
    if !argument.get_action().takes_values() {
        return text;
    }

    let mut values = argument.get_possible_values();
    values.retain(|value| !value.is_hide_set());
    if values.iter().any(|value| value.get_help().is_some()) {
        for value in &values {
            let help = value.get_help().map(ToString::to_string).unwrap_or_default();
            let _ = write!(text, "<br>`{}`: {}", value.get_name(), sentence(&help));
        }
        text.push_str("<br>");
    } else if !values.is_empty() {
        let _ = write!(text, " One of {}.", quoted(values.iter().map(|it| it.get_name())));
    }

    let defaults = argument.get_default_values();
    if !defaults.is_empty() && !argument.is_hide_default_value_set() {
        let defaults = quoted(defaults.iter().map(|value| value.to_string_lossy()));
        let _ = write!(text, " Default: {defaults}.");
    }
    text
}

/// Writes a link to the section of each subcommand.
fn subcommands(out: &mut String, command: &Command) {
    let listed = command.get_subcommands().filter(|it| !it.is_hide_set());
    let links = Vec::from_iter(listed.map(|subcommand| {
        let anchor = full_name(subcommand).replace(' ', "-");
        format!("[`{}`](#{anchor})", subcommand.get_name())
    }));
    let _ = writeln!(out, "\nThe commands are {}.", links.join(", "));
}

/// Writes the table of a command's own arguments. A global argument is listed only for the command that declares it.
fn arguments(out: &mut String, command: &Command, parent: Option<&Command>) {
    let is_inherited = |argument: &Arg| {
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        above.any(|other| other.is_global_set() && other.get_id() == argument.get_id())
    };
    let is_listed = |argument: &&Arg| !argument.is_hide_set() && argument.get_id() != "help";
    let own = Vec::from_iter(
        command
            .get_arguments()
            .filter(is_listed)
            .filter(|it| !is_inherited(it)),
    );
    if own.is_empty() {
        return;
    }

    out.push_str("\n| Argument | Meaning |\n| --- | --- |\n");
    for argument in own {
        let mut meaning = meaning(argument);
        if argument.is_global_set() && command.has_subcommands() {
            meaning.push_str(" Its subcommands take it too.");
        }
        row(out, &spellings(argument), &meaning);
    }
}

fn section(out: &mut String, command: &Command, parent: Option<&Command>) {
    let name = full_name(command);
    let level = if name.split(' ').count() > 2 { "###" } else { "##" };
    let about = command.get_long_about().or(command.get_about());
    let about = sentence(&about.map(ToString::to_string).unwrap_or_default());
    let _ = writeln!(out, "\n{level} {name}\n\n{about}");

    let aliases = quoted(command.get_visible_aliases());
    if !aliases.is_empty() {
        let _ = writeln!(out, "\nIt can also be written as {aliases}.");
    }

    let usage = command.clone().render_usage().to_string();
    let forms = Vec::from_iter(usage.trim_start_matches("Usage:").lines().map(str::trim));
    let usage = forms.join("\n");
    if usage.trim_end_matches(" <COMMAND>") != format!("{name} [OPTIONS]") {
        let _ = writeln!(out, "\n```text\n{usage}\n```");
    }

    // Only the program gets a list of its commands, because the sections of other subcommands follow at once.
    if parent.is_none() {
        subcommands(out, command);
    }
    if name != "drover bench" {
        arguments(out, command, parent);
    }

    if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
        let _ = writeln!(out, "\n```text\n{}\n```", notes.to_string().trim_end());
    }
}

fn render() -> String {
    let commands = documented_commands();
    let mut out = HEAD.to_owned();
    for command in &commands {
        let parent_name = full_name(command).rsplit_once(' ').map(|(parent, _)| parent);
        let parent = commands.iter().find(|it| Some(full_name(it)) == parent_name);
        section(&mut out, command, parent);
    }
    out
}

#[test]
fn the_page_of_commands_is_true() {
    let path = "docs/reference/commands.md";
    let page = render();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &page).expect("docs/reference/commands.md can be written");
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        written == page,
        "{path} is out of date: UPDATE_DOCS=1 cargo test -p drover --lib page_of"
    );
}
