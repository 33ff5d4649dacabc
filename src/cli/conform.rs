//! `drover conform`: checks any relay by its URL. What is checked, and how, is in `vectors/`.
//!
//! This file turns the arguments into a run, and prints or writes its report as a table, JSON or JUnit. A Weald run uses
//! up an unredeemed bootstrap invite of the relay, given directly or read from its log; `conform skald` needs none. Rules
//! that are specific to Drover fail the run only with `--strict`.

use super::invite_log;
use crate::base::output::Output;
use crate::failure::Failure;
use crate::os::runtime::runtime;
use clap::{Args, ValueEnum};
use drover_client::joining::invite_record;
use drover_client::joining::pasted;
use drover_client::{Connection, Endpoint, InviteLink, RelayUrl, Tls};
use drover_common::small_file;
use drover_vectors::{ANSWER_TIMEOUT, Error, Form, Invite, Mode, Options, Target, conform};
use drover_wire::id::Token;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What follows `drover conform`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("invites").required(true).multiple(true))]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct ConformArgs {
    #[command(subcommand)]
    protocol: Option<Protocol>,
    /// The relay, such as ws://127.0.0.1:8443 or wss://relay.example/relay
    #[arg(required = true)]
    url: Option<String>,
    /// A bootstrap invite of the relay, not redeemed yet: its link and its code. A second one adds the rules about
    /// foreign workspaces
    #[arg(long, num_args = 1..=2, value_names = ["LINK", "CODE"], group = "invites")]
    invite: Vec<String>,
    /// The code of an invite that was given as a link alone
    #[arg(long, requires = "invite")]
    code: Vec<String>,
    /// Read invites from what the relay or `drover workspace new` printed
    #[arg(long, value_name = "FILE", group = "invites")]
    bootstrap_from_log: Vec<PathBuf>,
    /// Trust this certificate authority, or this self-signed certificate, for wss
    #[arg(long, value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// Run only rules with this name prefix, or those that test this case (W02.13)
    #[arg(long, value_name = "RULE")]
    only: Vec<String>,
    /// Print every rule with the ids that --only takes, and run nothing
    #[arg(long, group = "invites", exclusive = true)]
    list: bool,
    /// Run the scripts of this folder instead of those built in
    #[arg(long, value_name = "DIR")]
    scripts: Option<PathBuf>,
    /// Test only this wire form (default: both)
    #[arg(long, value_enum)]
    form: Vec<FormArg>,
    /// Include rules that wait for timeouts; adds several minutes
    #[arg(long)]
    slow: bool,
    /// Also fail on rules that are specific to Drover
    #[arg(long, global = true)]
    strict: bool,
    /// How long one answer may take
    #[arg(long = "patience", value_name = "SECONDS", default_value_t = ANSWER_TIMEOUT.as_secs(), value_parser = clap::value_parser!(u64).range(1..=600), global = true)]
    timeout_s: u64,
    /// Write JUnit XML. `-` is standard output
    #[arg(long, value_name = "FILE", global = true)]
    junit: Option<PathBuf>,
    /// Write JSON. `-` is standard output
    #[arg(long, value_name = "FILE", global = true)]
    json: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Protocol {
    /// Test a Skald relay
    Skald {
        /// The relay, such as wss://relay.example/v1/ws
        url: String,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FormArg {
    Array,
    Map,
}

/// Runs the checks and prints the table. Exits 75 if the run ended early, otherwise 1 if a required rule is violated.
///
/// The other exit codes are 64 for bad arguments or invites, 69 if the run cannot begin, 74 if a report file cannot be
/// written, and 78 for bad scripts.
pub(crate) fn run(args: &ConformArgs, out: &mut Output<'_>) -> Result<(), Failure> {
    if args.list {
        return list(out);
    }

    let prints_json = args.json.as_deref().is_some_and(is_standard_output);
    let prints_junit = args.junit.as_deref().is_some_and(is_standard_output);
    if prints_json && prints_junit {
        return Err(Failure::usage("only one of --json and --junit can be `-`"));
    }

    let mut options = options(args)?;
    // An invite works for one run only, so create the report files before redeeming it.
    let json = create(args.json.as_deref())?;
    let junit = create(args.junit.as_deref())?;

    let runtime = runtime()?;
    // Logs may hold invites that are used up. A single invite is not checked, since there is no other to choose.
    let invites_are_from_logs = args.invite.is_empty();
    if invites_are_from_logs && options.invites.len() > 1 {
        // An error is ignored here, because the conformance run below meets it too and reports it.
        _ = runtime.block_on(keep_live_invites(&mut options));
    }
    let report = match args.protocol {
        Some(Protocol::Skald { .. }) => runtime
            .block_on(drover_vectors::skald::conform(&options.target))
            .map_err(|error| Failure::unavailable(format!("cannot reach a Skald relay: {error}")))?,
        None => runtime.block_on(conform(&options)).map_err(|error| match error {
            Error::NoSuchRule(_) | Error::Invite { .. } | Error::NoBootstrap(_) => {
                Failure::usage(error.to_string())
            }
            Error::Founding(_) => Failure::unavailable(error.to_string()),
            Error::Scripts(_) => Failure::config(error.to_string()),
        })?,
    };

    let json_text = || format!("{:#}\n", report.json());
    let printed = if prints_json {
        json_text()
    } else if prints_junit {
        report.junit()
    } else {
        report.table()
    };
    // `Output::end` reports a failed write.
    let _ = out.print(&printed);
    write(json, json_text)?;
    write(junit, || report.junit())?;

    let mode = if args.strict { Mode::Strict } else { Mode::Lenient };
    let failed = match report.failures(mode).count() {
        0 => None,
        failed => Some(format!("{failed} rules are not kept")),
    };
    match (report.ended_early(), failed) {
        (None, None) => Ok(()),
        (None, Some(failed)) => Err(Failure::found(failed)),
        (Some(why), None) => Err(Failure::cut_short(why)),
        (Some(why), Some(failed)) => Err(Failure::cut_short(format!("{why}; {failed}"))),
    }
}

/// Prints each rule's name and source, and what it requires of a relay.
fn list(out: &mut Output<'_>) -> Result<(), Failure> {
    let scripts = drover_vectors::script::all(None).map_err(|error| Failure::config(error.to_string()))?;
    let rules = scripts.iter().filter(|script| !script.probe);
    let lines = rules.map(|script| format!("{} ({})\n    {}\n", script.rule, script.spec, script.text));
    let _ = out.print(&String::from_iter(lines));
    Ok(())
}

/// Reduces `options.invites` to the last two that the relay still knows. Invites that were read from a log may have been
/// used already. If the relay knows none of the invites, the list is left unchanged.
async fn keep_live_invites(options: &mut Options) -> Result<(), drover_client::Error> {
    let mut connection = Connection::open(&options.target.endpoint).await?;
    let mut live = Vec::new();
    for invite in options.invites.iter().rev() {
        if live.len() < 2
            && invite_record(&mut connection, Token(invite.token))
                .await?
                .is_some()
        {
            live.insert(0, invite.clone());
        }
    }
    connection.close().await;
    if !live.is_empty() {
        options.invites = live;
    }
    Ok(())
}

/// A report file, with its path for error messages.
type ReportFile<'a> = Option<(&'a Path, File)>;

fn is_standard_output(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn create(path: Option<&Path>) -> Result<ReportFile<'_>, Failure> {
    let Some(path) = path else { return Ok(None) };
    if is_standard_output(path) {
        return Ok(None);
    }

    let file = File::create(path).map_err(|error| unwritten(path, &error))?;
    Ok(Some((path, file)))
}

fn write(file: ReportFile<'_>, text: impl FnOnce() -> String) -> Result<(), Failure> {
    let Some((path, mut file)) = file else {
        return Ok(());
    };
    file.write_all(text().as_bytes())
        .map_err(|error| unwritten(path, &error))
}

fn unwritten(path: &Path, error: &std::io::Error) -> Failure {
    Failure::output(format!("{}: {error}", path.display())).writing(error)
}

fn options(args: &ConformArgs) -> Result<Options, Failure> {
    let url = match &args.protocol {
        Some(Protocol::Skald { url }) => url,
        None => args.url.as_deref().unwrap_or_default(),
    };
    let url: RelayUrl = url
        .parse()
        .map_err(|error| Failure::usage(format!("{url}: {error}")))?;
    let tls = match &args.ca {
        Some(path) => Some(
            Tls::ca_pem(&small_file::read(path).map_err(|error| unreadable(path, &error))?)
                .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?,
        ),
        None => None,
    };

    // An invite's code normally follows its link in the values of `--invite`. If another link or nothing follows, the
    // next unused `--code` is taken instead.
    let mut invites = Vec::new();
    let mut words = args.invite.iter().peekable();
    let mut codes = args.code.iter();
    while let Some(link) = words.next() {
        let code = words
            .next_if(|word| pasted::link(word).is_none())
            .or_else(|| codes.next());
        invites.push(invite(link, code.map_or("", String::as_str))?);
    }
    for path in &args.bootstrap_from_log {
        let found = invite_log::read(path).map_err(|error| unreadable(path, &error))?;
        if found.is_empty() {
            let what = "no invite in it; the code is printed at the first start only";
            return Err(Failure::usage(format!("{}: {what}", path.display())));
        }
        invites.extend(found.into_iter().map(|(link, code)| Invite {
            token: link.token.0,
            code,
        }));
    }

    let forms = match args.form[..] {
        [] => Form::ALL.to_vec(),
        _ => args
            .form
            .iter()
            .map(|form| match form {
                FormArg::Array => Form::Array,
                FormArg::Map => Form::Map,
            })
            .collect(),
    };
    Ok(Options {
        target: Target {
            endpoint: Endpoint { url, tls },
            timeout: Duration::from_secs(args.timeout_s),
        },
        invites,
        only: args.only.clone(),
        scripts: args.scripts.clone(),
        forms,
        slow: args.slow,
    })
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    Failure::usage(format!("{}: {error}", path.display()))
}

fn invite(link: &str, code: &str) -> Result<Invite, Failure> {
    let link: InviteLink = link
        .parse()
        .map_err(|_| Failure::usage("--invite takes a link such as https://HOST/join/TOKEN and a code"))?;
    // A malformed code is refused here, so that the relay does not count it as a wrong guess.
    let what = "the invite's code must be its twelve letters and digits, such as 28T5-CY4T-QKFF";
    Ok(Invite {
        token: link.token.0,
        code: pasted::code(code).ok_or_else(|| Failure::usage(what))?,
    })
}
