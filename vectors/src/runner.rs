//! Runs the scripts: founds the workspace, probes the relay's capabilities, and then runs the scripts concurrently.
//! Those that close a connection, reserve a seat or change shared state run one at a time. A *probe* is a script that
//! finds out whether the relay offers a feature; rules that need a missing feature are skipped. After a failure, and
//! after a script that closes a connection, the runner checks that the relay is still alive. If it is gone or full, it
//! reports the remaining rules as not run.

pub use crate::error::Error;

use crate::connection::{FULL, ScriptConnection, Stop, Target};
use crate::founding::{Invite, found};
use crate::frames::Form;
use crate::interpret;
use crate::report::{Line, Report, Verdict};
use crate::run::RunState;
use crate::script::{self, Script};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;

/// The number of concurrent scripts. It is small, so that their connections stay well below the relay's connection
/// limit, which in Drover is 256 by default.
const CONCURRENT_SCRIPTS: usize = 8;

/// The pauses between liveness checks of a relay that does not answer.
const RETRY_DELAY: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(1)];

/// Which scripts to run, and against which relay.
#[derive(Clone, Debug)]
pub struct Options {
    /// The relay.
    pub target: Target,
    /// The invites with which the run founds its workspaces. The first is for the workspace that all scripts share. The
    /// optional second one is for the rules that need a device of another workspace.
    pub invites: Vec<Invite>,
    /// Rule names, prefixes of rule names, or case ids such as `W02.13`. Empty selects all rules.
    pub only: Vec<String>,
    /// A folder of scripts to run instead of those built in.
    pub scripts: Option<PathBuf>,
    /// The wire forms in which to run each script.
    pub forms: Vec<Form>,
    /// Whether to run the rules that wait for real timeouts.
    pub slow: bool,
}

/// Runs the scripts that the options select.
///
/// # Errors
/// If the run could not start. A broken rule is not an error; it is in the report.
pub async fn conform(options: &Options) -> Result<Report, Error> {
    let scripts = script::all(options.scripts.as_deref())?;
    if let Some(word) = options
        .only
        .iter()
        .find(|word| !scripts.iter().any(|script| matches_filter(script, word)))
    {
        return Err(Error::NoSuchRule(word.clone()));
    }

    let begun = Instant::now();
    let mut chosen = Vec::new();
    for form in &options.forms {
        for script in scripts.iter().filter(|script| script.forms.contains(form)) {
            let is_chosen =
                options.only.is_empty() || options.only.iter().any(|word| matches_filter(script, word));
            if script.probe || is_chosen {
                chosen.push((script.clone(), *form));
            }
        }
    }

    let mut id = [0; 16];
    getrandom::fill(&mut id).expect("the operating system's random source");
    let mut run = RunState::new(id);
    // Scripts use at most two workspaces: the shared one, and one for the devices that must be foreign to it.
    for invite in options.invites.iter().take(2) {
        found(&options.target, &mut run, invite, &chosen).await?;
    }
    let founded = run.workspaces.len();
    let runner = Runner {
        run: Arc::new(run),
        target: options.target.clone(),
        gone: Arc::default(),
    };

    let (probes, rules): (Vec<_>, Vec<_>) = chosen
        .into_iter()
        .enumerate()
        .map(|(index, (script, form))| Check { index, script, form })
        .partition(|check| check.script.probe);

    let mut missing: BTreeMap<(Form, String), String> = BTreeMap::new();
    for line in runner.run_concurrently(probes).await {
        if let Verdict::Failed(why) = line.verdict {
            // The probe for the capability that scripts list as `X` in `needs` is named `can X`.
            let name = line.rule.trim_start_matches("can ").to_owned();
            missing.insert((line.form, name), why);
        }
    }

    let mut lines = Vec::new();
    let mut ready = Vec::new();
    for check in rules {
        match why_skipped(&check, options, &missing, founded) {
            Some(why) => lines.push(Line::new(
                check.index,
                &check.script,
                check.form,
                Verdict::Skipped(why),
            )),
            None => ready.push(check),
        }
    }
    lines.extend(runner.run_rules(ready).await);

    lines.sort_by_key(|line| line.index);
    let missing = missing
        .into_iter()
        .map(|((form, name), why)| (format!("{name} ({})", form.name()), why))
        .collect();
    let gone = runner.gone.lock().await.take();
    Ok(Report {
        lines,
        missing,
        gone,
        took: begun.elapsed(),
    })
}

/// One script in one wire form.
#[derive(Clone)]
struct Check {
    /// The position of the check's line in the report.
    index: usize,
    script: Script,
    form: Form,
}

/// The reason to skip a check, or `None` if it can run. `missing` lists the capabilities that the relay was found to
/// lack, and `founded` is the number of workspaces that the run has founded.
fn why_skipped(
    check: &Check,
    options: &Options,
    missing: &BTreeMap<(Form, String), String>,
    founded: usize,
) -> Option<String> {
    let lacks = |capability: &str| missing.contains_key(&(check.form, capability.to_owned()));
    // Every check with frames encoded as CBOR maps needs this capability. Its probe runs only in that form, so checks
    // with arrays never lack it.
    if lacks("map form") {
        return Some("the relay does not speak the map form".to_owned());
    }

    for need in &check.script.needs {
        if need == "second workspace" {
            if founded < 2 {
                return Some("needs a second invite".to_owned());
            }
        } else if lacks(need) {
            return Some(format!("the relay does not offer {need}"));
        }
    }

    if check.script.slow && !options.slow {
        return Some("waits out real time (--slow)".to_owned());
    }
    if options.target.endpoint.url.is_quic() && check.script.needs_websocket() {
        return Some("applies to WebSocket only".to_owned());
    }
    None
}

fn matches_filter(script: &Script, word: &str) -> bool {
    let is_case = script.spec.split([' ', ',', ';']).any(|part| part == word);
    !script.probe && (script.rule.starts_with(word) || is_case)
}

#[derive(Clone)]
struct Runner {
    run: Arc<RunState>,
    target: Target,
    /// Why the relay is considered gone, if it is. The lock is held during the liveness check, so no script starts
    /// meanwhile.
    gone: Arc<Mutex<Option<String>>>,
}

impl Runner {
    /// Runs the checks, concurrently where they allow it. Those that change shared state run last.
    async fn run_rules(&self, checks: Vec<Check>) -> Vec<Line> {
        let (alone, others): (Vec<_>, Vec<_>) = checks.into_iter().partition(|check| check.script.alone);
        let mut lines = Vec::new();

        // All scripts run with frames as CBOR arrays first, and then with frames as maps. Only an ERROR that is an
        // array states the limit that was exceeded, and the runs with maps need to know those limits.
        for form in Form::ALL {
            let of_form = others.iter().filter(|check| check.form == form).cloned();
            // Scripts that close a connection run one at a time, so that a crash of the relay can be attributed to one.
            // So do those that reserve a seat. Otherwise they would wait for each other's codes to be hashed, and on a
            // slow relay that wait would outlast the time that a connection has to log in.
            let (in_turn, together): (Vec<_>, Vec<_>) =
                of_form.partition(|check| check.script.has_an_end() || check.script.reserves_a_seat());
            lines.extend(self.run_concurrently(together).await);
            for check in in_turn {
                lines.push(self.run_script(check).await);
            }
        }

        for check in alone {
            lines.push(self.run_script(check).await);
        }
        lines
    }

    async fn run_script(&self, check: Check) -> Line {
        let Check { index, script, form } = check;
        if self.gone.lock().await.is_some() {
            return Line::new(index, &script, form, Verdict::NotRun);
        }

        let begun = Instant::now();
        let verdict = match interpret::run(&script, form, &self.target, &self.run).await {
            Ok(_) if script.has_an_end() && !self.accepts_connections().await => {
                self.crashed(&script.rule).await
            }
            Ok(verdict) => verdict,
            Err(Stop::Full(why)) => {
                self.gone.lock().await.get_or_insert_with(|| FULL.to_owned());
                Verdict::CutOff(why)
            }
            Err(stop) if self.is_gone().await => Verdict::CutOff(stop.to_string()),
            Err(stop) => Verdict::Failed(stop.to_string()),
        };
        Line {
            took: begun.elapsed(),
            ..Line::new(index, &script, form, verdict)
        }
    }

    /// Whether the relay still accepts new connections, allowing for a short delay.
    async fn accepts_connections(&self) -> bool {
        ScriptConnection::open(&self.target, Form::Array).await.is_ok() || !self.is_gone().await
    }

    /// The verdict for a script whose connection closed as expected, after which the relay accepted no new one. The
    /// rule passes if the relay is merely at its connection limit. Otherwise the relay has crashed, and the rule fails.
    async fn crashed(&self, rule: &str) -> Verdict {
        let mut gone = self.gone.lock().await;
        if gone.as_deref() == Some(FULL) {
            return Verdict::Kept;
        }
        let how = gone.take().unwrap_or_default();
        *gone = Some(format!("with the connection it had to end in {rule}: {how}"));
        Verdict::Failed(format!(
            "the relay ended the connection as it has to, and then took no new one: {how}"
        ))
    }

    /// Whether the relay has gone away, which would explain a failed rule. Tries several times, since the relay may need
    /// a moment to accept connections again.
    async fn is_gone(&self) -> bool {
        let mut gone = self.gone.lock().await;
        let mut pauses = RETRY_DELAY.into_iter();
        while gone.is_none() {
            let Err(stop) = self.check_alive().await else {
                return false;
            };
            match pauses.next() {
                Some(pause) => tokio::time::sleep(pause).await,
                None => *gone = Some(stop.to_string()),
            }
        }
        true
    }

    async fn check_alive(&self) -> Result<(), Stop> {
        ScriptConnection::open(&self.target, Form::Array)
            .await?
            .check_alive()
            .await
    }

    async fn run_concurrently(&self, checks: Vec<Check>) -> Vec<Line> {
        let places = Arc::new(Semaphore::new(CONCURRENT_SCRIPTS));
        let mut tasks = JoinSet::new();
        for check in checks {
            let runner = self.clone();
            let places = places.clone();
            tasks.spawn(async move {
                let _place = places.acquire().await;
                runner.run_script(check).await
            });
        }
        tasks.join_all().await
    }
}

/// The default timeout for one answer. A working relay needs a fraction of it.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
