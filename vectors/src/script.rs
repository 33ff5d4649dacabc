//! Parses the script files. A script is one rule and the steps that check it. vectors/README.md describes the format.

use crate::frames::Form;
use crate::values::{Bad, bad};
use serde_json::{Map, Value as Json, json};
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::Path;

/// The newest version of the Weald protocol. An `opens` step offers it by default.
pub(crate) const NEWEST_VERSION: u64 = 4;

/// The files of scripts, in the order of the report.
const FILES: &[(&str, &str)] = &[
    ("capabilities", include_str!("../weald/scripts/capabilities.json")),
    ("session", include_str!("../weald/scripts/session.json")),
    ("states", include_str!("../weald/scripts/states.json")),
    ("refusals", include_str!("../weald/scripts/refusals.json")),
    ("sending", include_str!("../weald/scripts/sending.json")),
    ("recon", include_str!("../weald/scripts/recon.json")),
    ("plumbing", include_str!("../weald/scripts/plumbing.json")),
    ("live", include_str!("../weald/scripts/live.json")),
    ("wake", include_str!("../weald/scripts/wake.json")),
    ("limits", include_str!("../weald/scripts/limits.json")),
    ("retention", include_str!("../weald/scripts/retention.json")),
    ("calls", include_str!("../weald/scripts/calls.json")),
    ("blobs", include_str!("../weald/scripts/blobs.json")),
    ("map", include_str!("../weald/scripts/map.json")),
    ("invites", include_str!("../weald/scripts/invites.json")),
    ("access", include_str!("../weald/scripts/access.json")),
];

/// Which relays a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The protocol requires the rule of every relay.
    Required,
    /// The rule states Drover's own choice, where the protocol leaves the behaviour open or was amended. A failure is
    /// reported, but does not mean that another relay is faulty.
    Drover,
}

/// One rule and how it is checked.
#[derive(Clone, Debug)]
pub struct Script {
    /// The rule's unique name, such as `send.hash-mismatch`.
    pub rule: String,
    /// The rule in words, as the report shows it.
    pub text: String,
    /// Where the rule is specified, with the case ids that `drover conform --only` accepts.
    pub spec: String,
    /// Whether the protocol requires the rule, or only Drover.
    pub level: Level,
    /// The wire forms that the rule applies to.
    pub forms: Vec<Form>,
    /// The capabilities (optional features) that the relay must have. If it lacks one, the script is skipped.
    pub needs: Vec<String>,
    /// Whether the script waits for a real timeout.
    pub slow: bool,
    /// Whether the script changes shared state. Such scripts run last, one at a time, in file order.
    pub alone: bool,
    /// Whether the script only finds out if the relay has a capability (an optional feature), instead of checking a
    /// rule. If it fails, the scripts that need the capability are skipped.
    pub probe: bool,
    /// The actors (simulated devices) that are in no workspace's access set.
    pub strangers: Vec<String>,
    /// Actors who belong to a second workspace, not to the one that all scripts share.
    pub outsiders: Vec<String>,
    /// Actors who are recovery keys of the first workspace, not devices.
    pub recovery: Vec<String>,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

/// One step: an action or an expectation on one connection.
#[derive(Clone, Debug)]
pub struct Step {
    /// The connection: an actor's name, or `name.2` for another connection of the same actor.
    pub who: String,
    /// The action or expectation.
    pub what: What,
}

/// The action or expectation of a step. See vectors/README.md, "Steps".
#[derive(Clone, Debug)]
#[expect(missing_docs)]
pub enum What {
    Opens {
        groups: Option<Json>,
        version: u64,
        until: Until,
        form: Option<Form>,
    },
    Sends {
        message: Message,
        form: Option<Form>,
    },
    Gets {
        frame: Frame,
    },
    GetsAll {
        frames: Vec<Frame>,
    },
    Refused {
        code: String,
        retry_after: Json,
        detail: Json,
        closes: bool,
    },
    Closed {
        status: Option<u16>,
    },
    Fences,
    Closes,
    Exhausts(Box<Exhausts>),
    Publishes {
        change: Map<String, Json>,
        refused: Option<(String, Json)>,
    },
    Lets {
        values: Map<String, Json>,
    },
    Repeats {
        times: Json,
        steps: Vec<Step>,
    },
    Waits {
        seconds: u64,
    },
}

/// A rate limit test, which repeats one frame until the relay refuses it.
#[derive(Clone, Debug)]
pub struct Exhausts {
    /// The message that is sent repeatedly. In its fields, `$n` stands for the number of the repetition, from 0.
    pub message: Message,
    /// The response to each accepted frame; `None` for frames without one.
    pub answer: Option<Frame>,
    /// The limit in the specification. A relay may use another, but must then state it in the refusal.
    pub figure: u64,
    /// The error code of the refusal.
    pub code: String,
    /// The refusal's retry delay in seconds.
    pub retry_after: u64,
    /// Whether the rate limit's window is aligned to the clock's minutes rather than starting with the first frame.
    pub aligned: bool,
    /// If set, the refusal states a limit of the whole relay, and one connection gets that divided by this number.
    pub(crate) share: Option<NonZeroU64>,
    /// The most frames that can be sent before another limit applies. If the relay accepts all, the rule is skipped.
    pub(crate) most: Option<u64>,
}

/// How far an `opens` step takes the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum Until {
    Fresh,
    Challenged,
    Ready,
}

/// A frame that a script sends or expects.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame's name, as in schema.json.
    pub name: String,
    /// Values to send, or patterns to match.
    pub fields: Map<String, Json>,
}

/// What a connection can send.
#[derive(Clone, Debug)]
#[expect(missing_docs)]
pub enum Message {
    Frame(Frame),
    Raw(String),
    Text(String),
    Ping,
}

/// Loads the built-in scripts, or those in the `.json` files of `folder`.
///
/// # Errors
/// [`Bad`] names the file and the rule that is invalid.
pub fn all(folder: Option<&Path>) -> Result<Vec<Script>, Bad> {
    let files = match folder {
        None => FILES
            .iter()
            .map(|(file, text)| ((*file).to_owned(), (*text).to_owned()))
            .collect(),
        Some(folder) => read(folder).map_err(|error| Bad(format!("{}: {error}", folder.display())))?,
    };

    let mut scripts = Vec::new();
    for (file, text) in &files {
        let within = |Bad(what): Bad| Bad(format!("{file}.json: {what}"));
        let mut json: Json = serde_json::from_str(text).map_err(|error| within(Bad(error.to_string())))?;
        // Values and patterns with several keys are recognised only with the keys in sorted order. serde_json keeps the
        // written order instead if any crate in the build enables its `preserve_order` feature.
        json.sort_all_objects();
        scripts.extend(parse(&json).map_err(within)?);
    }

    // A probe only finds out whether the relay has an optional feature, so probes alone would check nothing.
    if scripts.iter().all(|script| script.probe) {
        return bad("there is no rule in them");
    }
    let mut seen = BTreeSet::new();
    for script in &scripts {
        if !seen.insert(&script.rule) {
            return bad(format!("{} is there twice", script.rule));
        }
    }
    Ok(scripts)
}

/// Reads each file's name and text. Files named like built-in ones come first, in the order of [`FILES`]; the
/// others follow by name.
fn read(folder: &Path) -> std::io::Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            let name = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            files.push((name, std::fs::read_to_string(&path)?));
        }
    }

    let place = |name: &str| {
        FILES
            .iter()
            .position(|(file, _)| *file == name)
            .unwrap_or(FILES.len())
    };
    files.sort_by_cached_key(|(name, _)| (place(name), name.clone()));
    Ok(files)
}

/// Parses one file of scripts. The member `scripts` has them in full. The member `rows` has them in a short form, which
/// is expanded here.
pub fn parse(file: &Json) -> Result<Vec<Script>, Bad> {
    let mut scripts = Vec::new();
    for json in array(&file["scripts"]) {
        let rule = json["rule"].as_str().unwrap_or("a script without a rule");
        scripts.push(script(json).map_err(|Bad(what)| Bad(format!("{rule}: {what}")))?);
    }
    for json in array(&file["rows"]) {
        let rule = json["rule"].as_str().unwrap_or("a row without a rule");
        scripts.push(row(json).map_err(|Bad(what)| Bad(format!("{rule}: {what}")))?);
    }
    Ok(scripts)
}

/// Expands a row, the short form of a script: one actor reaches a session state, sends a message and is refused.
fn row(json: &Json) -> Result<Script, Bad> {
    let keys = [
        "rule",
        "text",
        "spec",
        "level",
        "forms",
        "needs",
        "state",
        "sends",
        "refused",
        "retry_after",
        "detail",
        "closes",
    ];
    only(json, &keys)?;

    let state = json["state"].as_str().unwrap_or("ready");
    let mut options = Map::new();
    for key in ["retry_after", "detail", "closes"] {
        if let Some(value) = json.get(key) {
            options.insert(key.to_owned(), value.clone());
        }
    }

    let mut steps = vec![json!(["member", "opens", {"until": state}])];
    steps.push(json!(["member", "sends", json["sends"]]));
    steps.push(match &json["refused"] {
        // A row without an error code, such as one that sends BYE, expects the connection to close.
        Json::Null => json!(["member", "closed"]),
        code => json!(["member", "refused", code, options]),
    });

    let mut whole = json.as_object().cloned().unwrap_or_default();
    for key in ["state", "sends", "refused", "retry_after", "detail", "closes"] {
        whole.remove(key);
    }
    whole.insert("steps".into(), steps.into());
    script(&whole.into())
}

/// Parses a script in its full form. Each key is explained at the field of [`Script`] with the same name.
fn script(json: &Json) -> Result<Script, Bad> {
    let keys = [
        "rule",
        "text",
        "spec",
        "level",
        "forms",
        "needs",
        "slow",
        "alone",
        "probe",
        "strangers",
        "outsiders",
        "recovery",
        "steps",
    ];
    only(json, &keys)?;

    let text = |key: &str| match json[key].as_str() {
        Some(text) if !text.is_empty() => Ok(text.to_owned()),
        _ => bad(format!("{key} is missing")),
    };

    // Outsiders are members of a second workspace. Strangers are in no workspace, so they need none.
    let outsiders = names(&json["outsiders"]);
    let mut needs = names(&json["needs"]);
    if !outsiders.is_empty() {
        needs.push("second workspace".into());
    }

    Ok(Script {
        rule: text("rule")?,
        text: text("text")?,
        spec: text("spec")?,
        level: match json["level"].as_str() {
            None => Level::Required,
            Some("drover") => Level::Drover,
            Some(other) => return bad(format!("no level {other}")),
        },
        forms: match names(&json["forms"]) {
            forms if forms.is_empty() => Form::ALL.to_vec(),
            forms => forms.iter().map(|name| form(name)).collect::<Result<_, _>>()?,
        },
        needs,
        slow: json["slow"] == true,
        alone: json["alone"] == true,
        probe: json["probe"] == true,
        strangers: names(&json["strangers"]),
        outsiders,
        recovery: names(&json["recovery"]),
        steps: steps(&json["steps"])?,
    })
}

impl Script {
    /// The prefix for the names of the script's actors (simulated devices) and groups. It differs for each rule and
    /// wire form, so that scripts do not share devices or groups by accident.
    pub fn scope_name(&self, form: Form) -> String {
        format!("{}/{}", form.name(), self.rule)
    }

    /// Every actor with a connection in the script. One that is only named in a value is not included.
    pub fn actors(&self) -> BTreeSet<String> {
        fn walk(steps: &[Step], out: &mut BTreeSet<String>) {
            for step in steps {
                match &step.what {
                    What::Repeats { steps, .. } => walk(steps, out),
                    What::Lets { .. } | What::Waits { .. } => {}
                    _ => {
                        out.insert(step.actor().to_owned());
                    }
                }
            }
        }
        let mut out = BTreeSet::new();
        walk(&self.steps, &mut out);
        out
    }

    /// Whether the script expects a connection to close, on either side's initiative. A relay that crashes would also
    /// pass that step, so the caller has to check afterwards that the relay is alive.
    pub fn has_an_end(&self) -> bool {
        any(&self.steps, |what| {
            matches!(
                what,
                What::Closed { .. } | What::Closes | What::Refused { closes: true, .. }
            )
        })
    }

    /// Whether the script asks for a seat of an invite, for which the relay has to hash a code.
    pub(crate) fn reserves_a_seat(&self) -> bool {
        any(
            &self.steps,
            |what| matches!(what, What::Sends { message: Message::Frame(frame), .. } if frame.name == "JOIN_RESERVE"),
        )
    }

    /// Whether the script uses up a rate limit that may reset at each full minute of the relay's clock. Any `refused`
    /// step that expects a retry delay of 60 seconds counts, whatever its code. An `exhausts` step does not, since it
    /// allows for the reset itself.
    pub(crate) fn fills_a_minute_budget(&self) -> bool {
        any(
            &self.steps,
            |what| matches!(what, What::Refused { retry_after, .. } if *retry_after == 60),
        )
    }

    /// Whether the script uses text messages, pings or close statuses, which QUIC does not have.
    pub fn needs_websocket(&self) -> bool {
        any(&self.steps, |what| {
            matches!(
                what,
                What::Sends {
                    message: Message::Text(_) | Message::Ping,
                    ..
                } | What::Closed { status: Some(_) }
            )
        })
    }
}

fn any(steps: &[Step], is_wanted: fn(&What) -> bool) -> bool {
    steps.iter().any(|step| match &step.what {
        What::Repeats { steps, .. } => any(steps, is_wanted),
        what => is_wanted(what),
    })
}

impl Step {
    /// The actor that owns the connection.
    pub fn actor(&self) -> &str {
        self.who.split('.').next().unwrap_or(&self.who)
    }
}

pub(crate) fn steps(json: &Json) -> Result<Vec<Step>, Bad> {
    let steps: Vec<Step> = array(json)
        .enumerate()
        .map(|(index, json)| step(json).map_err(|Bad(what)| Bad(format!("step {index}, {json}: {what}"))))
        .collect::<Result<_, _>>()?;
    if steps.is_empty() {
        return bad("no steps");
    }
    Ok(steps)
}

/// Parses one step: an array of the connection's name, a verb, and up to two arguments.
fn step(json: &Json) -> Result<Step, Bad> {
    let parts: Vec<&Json> = array(json).collect();
    let text_at = |index: usize| parts.get(index).and_then(|part| part.as_str());
    let (Some(who), Some(verb)) = (text_at(0), text_at(1)) else {
        return bad("who does what?");
    };
    let null = Json::Null;
    let first = parts.get(2).copied().unwrap_or(&null);
    let second = parts.get(3).copied().unwrap_or(&null);
    if parts.len() > 4 {
        return bad("a step has four parts at most");
    }

    let optional_form = |json: &Json| json["form"].as_str().map(form).transpose();
    let what = match verb {
        "opens" => {
            only(first, &["groups", "version", "until", "form"])?;
            What::Opens {
                groups: first.get("groups").cloned(),
                version: first["version"].as_u64().unwrap_or(NEWEST_VERSION),
                until: match first["until"].as_str() {
                    None | Some("ready") => Until::Ready,
                    Some("challenged") => Until::Challenged,
                    Some("fresh") => Until::Fresh,
                    Some(other) => return bad(format!("no state {other}")),
                },
                form: optional_form(first)?,
            }
        }
        "sends" => {
            only(second, &["form"])?;
            What::Sends {
                message: message(first)?,
                form: optional_form(second)?,
            }
        }
        "gets" => What::Gets { frame: frame(first)? },
        "gets in any order" => What::GetsAll {
            frames: array(first).map(frame).collect::<Result<_, _>>()?,
        },
        "refused" => {
            only(second, &["retry_after", "detail", "closes"])?;
            What::Refused {
                code: code(first)?,
                retry_after: second.get("retry_after").cloned().unwrap_or(json!(0)),
                detail: second.get("detail").cloned().unwrap_or(json!("")),
                closes: second["closes"] == true,
            }
        }
        "closed" => {
            only(first, &["status"])?;
            What::Closed {
                status: first["status"].as_u64().map(|status| status as u16),
            }
        }
        "fences" => What::Fences,
        "closes" => What::Closes,
        "exhausts" => {
            // `figure` is the limit in the specification, and `aligned` means that it resets at each full minute. The
            // defaults describe the refusal of a per-minute rate limit.
            only(
                second,
                &[
                    "answer",
                    "figure",
                    "code",
                    "retry_after",
                    "aligned",
                    "share",
                    "most",
                ],
            )?;
            What::Exhausts(Box::new(Exhausts {
                message: message(first)?,
                answer: second.get("answer").map(frame).transpose()?,
                figure: match second["figure"].as_u64() {
                    Some(figure) => figure,
                    None => return bad("figure is missing"),
                },
                code: second["code"].as_str().unwrap_or("quota/rate_limited").to_owned(),
                retry_after: second["retry_after"].as_u64().unwrap_or(60),
                aligned: second["aligned"] == true,
                share: second["share"].as_u64().and_then(NonZeroU64::new),
                most: second["most"].as_u64(),
            }))
        }
        "publishes" => {
            only(first, &["add", "remove", "set", "confirm", "signed_by"])?;
            only(second, &["refused", "detail"])?;
            What::Publishes {
                change: first.as_object().cloned().unwrap_or_default(),
                refused: match second.get("refused") {
                    Some(json) => Some((code(json)?, second.get("detail").cloned().unwrap_or(json!("")))),
                    None => None,
                },
            }
        }
        "lets" => What::Lets {
            values: first.as_object().cloned().unwrap_or_default(),
        },
        "repeats" => What::Repeats {
            times: first.clone(),
            steps: steps(second)?,
        },
        "waits" => What::Waits {
            seconds: first.as_u64().unwrap_or_default(),
        },
        other => return bad(format!("nobody {other}")),
    };
    Ok(Step {
        who: who.to_owned(),
        what,
    })
}

fn message(json: &Json) -> Result<Message, Bad> {
    let object = json.as_object().into_iter().flatten();
    let parts: Vec<(&str, &Json)> = object.map(|(key, value)| (key.as_str(), value)).collect();
    Ok(match parts[..] {
        [("raw", Json::String(expression))] => Message::Raw(expression.clone()),
        [("text", Json::String(text))] => Message::Text(text.clone()),
        [("ping", _)] => Message::Ping,
        _ => Message::Frame(frame(json)?),
    })
}

fn frame(json: &Json) -> Result<Frame, Bad> {
    let object = json.as_object().into_iter().flatten();
    let parts: Vec<(&String, &Json)> = object.collect();
    match parts[..] {
        [(name, Json::Object(fields))] => Ok(Frame {
            name: name.clone(),
            fields: fields.clone(),
        }),
        _ => bad(format!("no frame: {json}")),
    }
}

fn code(json: &Json) -> Result<String, Bad> {
    match json.as_str() {
        Some(code) if code.split('/').count() == 2 => Ok(code.to_owned()),
        _ => bad(format!("no code: {json}")),
    }
}

fn form(name: &str) -> Result<Form, Bad> {
    let found = Form::ALL.into_iter().find(|form| form.name() == name);
    found.ok_or_else(|| Bad(format!("no form {name}")))
}

fn array(json: &Json) -> impl Iterator<Item = &Json> {
    json.as_array().into_iter().flatten()
}

fn names(json: &Json) -> Vec<String> {
    array(json)
        .filter_map(|name| Some(name.as_str()?.to_owned()))
        .collect()
}

/// Fails if the object has a key that is not among `keys`.
fn only(json: &Json, keys: &[&str]) -> Result<(), Bad> {
    match json
        .as_object()
        .into_iter()
        .flatten()
        .find(|(key, _)| !keys.contains(&key.as_str()))
    {
        Some((key, _)) => bad(format!("{key} means nothing here")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An invalid script is an error, so it cannot pass without checking anything.
    #[test]
    fn mistakes_in_scripts_are_reported() {
        let script = |changes: Json| {
            let mut json = json!({"rule": "r", "text": "t", "spec": "s", "steps": [["a", "opens"]]});
            for (key, value) in changes.as_object().unwrap() {
                json[key] = value.clone();
            }
            parse(&json!({"scripts": [json]})).map_err(|Bad(what)| what)
        };
        assert_eq!(script(json!({})).unwrap()[0].forms, Form::ALL);
        for (changes, mention) in [
            (json!({"sloow": true}), "sloow"),
            (json!({"level": "mine"}), "mine"),
            (json!({"forms": ["tree"]}), "tree"),
            (json!({"steps": []}), "no steps"),
            (json!({"steps": [["a", "jumps"]]}), "jumps"),
            (json!({"steps": [["a", "refused", "code"]]}), "code"),
            (
                json!({"steps": [["a", "refused", "c/d", {"detial": ""}]]}),
                "detial",
            ),
            (json!({"steps": [["a", "opens", {"until": "noon"}]]}), "noon"),
            (json!({"text": ""}), "text"),
        ] {
            let what = script(changes).unwrap_err();
            assert!(what.contains(mention), "{what}");
        }
        let row = json!({"rows": [{"rule": "r", "text": "t", "spec": "s", "state": "fresh", "sends": {"raw": "00"},
            "refused": "reject/noncanonical_cbor"}]});
        assert_eq!(parse(&row).unwrap()[0].steps.len(), 3);
    }

    #[test]
    fn scripts_that_reserve_a_seat_are_known() {
        let scripts = all(None).unwrap();
        for (rule, reserves) in [
            ("invite.codes", true),
            ("invite.right-code-refunds", true),
            ("send.acknowledged", false),
        ] {
            let script = scripts.iter().find(|script| script.rule == rule).unwrap();
            assert_eq!(script.reserves_a_seat(), reserves, "{rule}");
        }
    }

    /// These scripts fail on a correct relay if a full minute passes while they run, so the runner must know them.
    #[test]
    fn scripts_that_fill_a_minute_budget_are_known() {
        let scripts = all(None).unwrap();
        let filling = scripts.iter().filter(|script| script.fills_a_minute_budget());
        assert_eq!(
            filling.map(|script| script.rule.as_str()).collect::<Vec<_>>(),
            ["limit.ingress-group", "limit.blob-requests", "media.bytes"]
        );
    }

    /// An expected close is detected wherever it is in the script, also inside `repeats`.
    #[test]
    fn scripts_with_an_end_are_known() {
        let has_an_end = |steps: Json| {
            let json = json!({"rule": "r", "text": "t", "spec": "s", "steps": steps});
            parse(&json!({"scripts": [json]})).unwrap()[0].has_an_end()
        };
        assert!(!has_an_end(json!([["a", "opens"], ["a", "refused", "c/d"]])));
        for steps in [
            json!([["a", "opens"], ["a", "refused", "c/d", {"closes": true}]]),
            json!([["a", "opens"], ["a", "closed", {"status": 1000}]]),
            json!([["a", "closes"], ["a", "opens"]]),
            json!([["a", "repeats", 3, [["a", "opens"], ["a", "closed"]]]]),
        ] {
            assert!(has_an_end(steps.clone()), "{steps}");
        }
    }
}
