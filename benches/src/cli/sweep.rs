//! `--vary`: every combination of the values given, and the checks that precede the first run.

use crate::base::error::{Doing, Error};
use crate::base::options::Options;
use crate::base::options::calls::CallOptions;
use crate::base::options::env::varied_settings;
use crate::base::options::network::{CONGESTION, has_link};
use crate::link::access::check_only;
use crate::link::shape::handover::check_handover;
use crate::link::shape::steps::check_steps;
use crate::link::shape::{self, Shapes};
use crate::link::{self, namespace};
use std::collections::BTreeSet;
use std::process::{Command, Stdio};

/// The most combinations that `--vary` may ask for. More are refused as a mistake, since they would take hours.
const COMBINATIONS_MAX: usize = 1000;
/// Roughly how long it takes to start a relay, for the estimate of a sweep's duration.
const START_S: f64 = 0.5;
/// Roughly how long the warm-up before each measured window and the draining after it take together.
const WINDOW_S: f64 = 1.0;

/// Every combination, as `NAME=VALUE` pairs in the order of the options. The last option changes fastest.
pub(crate) fn combinations(args: &Options) -> Result<Vec<Vec<String>>, Error> {
    let mut combinations = vec![Vec::new()];
    let mut names = BTreeSet::new();
    for vary in &args.vary {
        let refuse = |why: &str| Error::Usage(format!("--vary {vary}: {why}"));
        let parts = vary.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, values) = parts.ok_or_else(|| refuse("NAME=A,B expected"))?;
        let values: Vec<&str> = values.split(',').map(str::trim).collect();
        if !names.insert(if name == "congestion" { CONGESTION } else { name }) {
            return Err(refuse("an earlier --vary has this setting"));
        }
        for value in &values {
            let applied = CallOptions::default().vary(&format!("{name}={value}"));
            applied.map_err(|why| refuse(&why))?;
        }
        if combinations.len() * values.len() > COMBINATIONS_MAX {
            return Err(refuse(&format!("more than {COMBINATIONS_MAX} combinations")));
        }

        let extended = |before: &Vec<String>| {
            let with = |value: &&str| [&before[..], &[format!("{name}={value}")]].concat();
            values.iter().map(with).collect::<Vec<_>>()
        };
        combinations = combinations.iter().flat_map(extended).collect();
    }
    Ok(combinations)
}

/// Applies one combination of `--vary` to `args`. `adapt`, `key-frame` and `report-ms` are options of calls, and `congestion` sets the
/// controller of both TCP and QUIC. Any other name in lower case is a parameter of the emulated link, and the rest are settings of
/// the relay.
pub(crate) fn apply(combination: &[String], args: &mut Options) {
    for pair in combination {
        if args
            .call
            .vary(pair)
            .expect("`combinations` has checked the value")
        {
            continue;
        }

        if let Some(name) = pair.strip_prefix("congestion=") {
            args.network.congestion = Some(name.to_owned());
            args.env.push(format!("{CONGESTION}={name}"));
        } else if pair.starts_with(|first: char| first.is_ascii_lowercase()) {
            args.network.link.push(pair.clone());
        } else {
            args.env.push(pair.clone());
        }
    }
}

/// The options of each combination.
fn variants(args: &Options) -> Result<Vec<Options>, Error> {
    let variant = |combination: &Vec<String>| {
        let mut variant = args.clone();
        apply(combination, &mut variant);
        variant
    };
    Ok(combinations(args)?.iter().map(variant).collect())
}

/// Adds the settings that make QUIC's windows large enough for the link of every combination.
pub(crate) fn size_windows(args: &mut Options) -> Result<(), Error> {
    let settings = link::windows::settings_for(&variants(args)?)?;
    args.env.extend(settings);
    Ok(())
}

/// Checks the emulated link and the relay's settings of every combination, and describes the link in the report.
/// Returns whether the measurement runs over an emulated link.
///
/// For a link, this may start the process again: see [`namespace::gain_privileges`].
pub(crate) fn prepare(args: &Options) -> Result<bool, Error> {
    let variants = variants(args)?;
    for variant in variants.iter().filter(|variant| variant.call != args.call) {
        crate::scenario::table::check(variant)?;
    }
    // All combinations set the same parameters, so either every variant has a link or none has.
    let is_linked = has_link(&variants[0]);

    // Gaining the privileges for the emulated link may restart the process. So it is done before any bandwidth trace is
    // read, because a trace may be a pipe, which can be read only once. A failure to gain them is returned only later,
    // since a mistake in the options is the more useful error.
    let privileges = if is_linked {
        crate::base::options::network::check(args)?;
        namespace::gain_privileges()
    } else if args.scenario.traits.makes_own_links {
        namespace::gain_privileges()
    } else {
        Ok(())
    };

    let mut checked = BTreeSet::new();
    let mut controllers = Vec::new();
    for variant in &variants {
        let shapes = Shapes::parse(&variant.network.link)?;
        check_handover(variant, &shapes)?;
        check_steps(variant, &shapes)?;
        check_only(variant, &shapes)?;
        let tcp = link::tcp_congestion(variant, &shapes);
        if controllers.iter().all(|(known, _)| *known != tcp) {
            controllers.push((tcp, variant));
        }
        if checked.insert(&variant.env) {
            // In a sweep, a refused setting would otherwise show only when its variant has its turn.
            if args.is_spawned() && !args.vary.is_empty() {
                check_settings(variant)?;
            }
            // The client is built only to check the variant's QUIC settings.
            crate::base::options::quic_client::client(variant)?;
        }
    }
    privileges?;

    if is_linked {
        // Setting up a link with each congestion controller shows before the first run whether the kernel allows it.
        for (_, variant) in &controllers {
            link::through(variant, || Ok(()))?;
        }

        let mut parts: Vec<String> = args
            .network
            .link
            .iter()
            .map(|pair| shape::describe(pair))
            .collect();
        parts.push(format!("seed {}", args.seed));
        let tcp: Vec<&str> = controllers.iter().map(|(name, _)| name.as_str()).collect();
        let link = format!(
            "emulated, {}; TCP congestion control {}",
            parts.join(", "),
            tcp.join(", ")
        );
        args.shared.conditions().insert("Link".into(), link);
    }
    Ok(is_linked)
}

/// Asks each program that will be spawned whether it accepts a variant's settings.
fn check_settings(variant: &Options) -> Result<(), Error> {
    let this = match &variant.spawn_command {
        Some(program) => program.clone(),
        None => std::env::current_exe().doing("find this program")?,
    };
    let dir = tempfile::tempdir().doing("make a temporary directory")?;
    for program in variant.against.iter().chain([&this]) {
        let mut command = Command::new(program);
        command.arg("--check-config").stdin(Stdio::null());
        // TLS is on whatever the transport, because some settings, such as a QUIC listener, are refused without it.
        command
            .envs(crate::server::spawn::SETTINGS)
            .env("WEALD_RELAY_TLS", "dev")
            .env("DROVER_DATA_DIR", dir.path());
        for (name, value) in variant.env.iter().filter_map(|pair| pair.split_once('=')) {
            // In a run, `{name}` becomes a random keyspace name. For the check, any valid name will do.
            command.env(name, value.replace("{name}", "bench"));
        }

        let done = command.output().doing("check the relay's settings")?;
        if !done.status.success() {
            let said = String::from_utf8_lossy(&done.stderr);
            let varied = varied_settings(variant).join(" ");
            let with = if varied.is_empty() {
                "its settings"
            } else {
                &varied
            };
            return Err(Error::Usage(format!("the relay refuses {with}: {}", said.trim())));
        }
    }
    Ok(())
}

/// Says how long `variants` variants will take, each with `windows` measured windows per run.
pub(crate) fn forecast(args: &Options, variants: usize, windows: usize) -> String {
    let runs = variants.saturating_mul(args.runs);
    let settling_s = Shapes::parse(&args.network.link).map_or(0.0, |link| link.settling_time().as_secs_f64());
    let seconds = runs as f64 * (START_S + windows as f64 * (args.seconds + WINDOW_S + settling_s));
    let time = match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    };
    // A search for the highest load takes an unknown number of steps, so the estimate is then only a lower bound.
    let bound = if args.until_p99.is_some() {
        "at least"
    } else {
        "about"
    };
    format!("the sweep has {variants} variants and {runs} runs, and will take {bound} {time}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;
    use std::assert_matches;

    #[test]
    fn several_options_multiply_and_each_value_reaches_the_link_or_the_relay() {
        let line = "media --spawn --link delay=5 --vary congestion=bbr,cubic --vary DROVER_SHARDS=1,2 --vary up.loss=0,1,2";
        let mut args = parse(line).expect("arguments");
        let all = combinations(&args).expect("combinations");
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 12);
        apply(&all[5], &mut args);
        assert_eq!(args.network.link, ["delay=5", "up.loss=2"]);
        assert_eq!(
            varied_settings(&args),
            ["DROVER_QUIC_CONGESTION=bbr", "DROVER_SHARDS=2"]
        );
        assert!(forecast(&args, 12, 1).ends_with("36 runs, and will take about 4 min"));
    }

    #[test]
    fn the_controller_and_the_key_frame_are_varied_without_a_link() {
        let mut args = parse("media --spawn --traffic video --vary adapt=fixed,nada --vary key-frame=1,4")
            .expect("arguments");
        let all = combinations(&args).expect("combinations");
        apply(&all[2], &mut args);
        assert_eq!(
            (args.call.adapt.map(|it| it.name), args.call.key_frame),
            (Some("nada"), Some(1))
        );
        assert!(!crate::base::options::network::sweeps_link(&args));

        for (wrong, reason) in [
            ("media --traffic video --vary adapt=nada,gcc", "fixed or nada"),
            ("media --traffic video --vary key-frame=4,0", "from 1 to 60"),
            ("media --traffic video --vary report-ms=20,0", "from 1 to 1000"),
            ("media --vary key-frame=1,4", "for --traffic video"),
            ("ingest --vary adapt=nada", "media"),
        ] {
            let said = prepare(&parse(&format!("{wrong} --spawn")).expect(wrong)).expect_err(wrong);
            assert!(said.to_string().contains(reason), "{wrong}: {said}");
        }
    }

    fn sized(options: &str) -> String {
        let mut args = parse(&format!("fanout --spawn {options}")).expect("arguments");
        let stated = args.env.len();
        size_windows(&mut args).expect("a link");
        args.env[stated..].join(" ").replace("DROVER_QUIC_", "")
    }

    #[test]
    fn windows_grow_with_the_link_unless_they_are_stated() {
        assert_eq!(sized("--link delay=20,rate=10000"), "");
        assert_eq!(sized("--link delay=300"), "");

        // The path holds 1 500 000 bytes, and its queue 102 400.
        let path = "delay=300,queue=100";
        assert_eq!(
            sized(&format!("--link {path},up.rate=20000")),
            "STREAM_WINDOW=3204800"
        );
        assert_eq!(
            sized(&format!("--link {path} --vary rate=20000,1000")),
            "STREAM_WINDOW=3204800"
        );
        assert_eq!(
            sized(&format!("--link {path},handover=1,next.rate=20000")),
            "STREAM_WINDOW=3204800"
        );

        let long = "--link delay=300,down.rate=30000,queue=2200";
        assert_eq!(sized(long), "STREAM_WINDOW=8388608 SEND_WINDOW=8388608");
        for stated in ["--env", "--vary"] {
            let options = format!("{long} {stated} DROVER_QUIC_STREAM_WINDOW=9000");
            assert_eq!(sized(&options), "SEND_WINDOW=8388608");
        }
    }

    #[test]
    fn a_repeated_name_and_too_many_combinations_are_refused() {
        let many = ["A", "B", "C", "D"]
            .map(|name| format!("--vary {name}=1,2,3,4,5,6"))
            .join(" ");
        for wrong in ["--vary A=1 --vary A=2", "--vary A", "--vary =1", &many] {
            let args = parse(&format!("media --spawn {wrong}")).expect("arguments");
            assert_matches!(combinations(&args), Err(Error::Usage(_)), "{wrong}");
        }
    }
}
