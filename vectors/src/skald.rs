//! Checks a Skald relay with the vectors in `skald/`. The README there describes the files. The first rule checks this
//! client's own cryptography against `keys.json`. The others are the steps of `script.json`, which send and expect the
//! frames of `frames.json` on named connections. A frame must match byte for byte, except that errors are compared by
//! their code and unexpected presence events are skipped. A `skip-to` step skips any other frame.

use crate::connection::FULL;
use crate::report::SKALD_RULE_PREFIX;
use crate::report::{Line, Report, Verdict};
use crate::script::Level;
use crate::{Form, Target, hex};
use drover_client::Error::Unavailable;
use drover_client::raw::{Outgoing, RawConnection, Received};
use drover_client::skald::{self, Keys, Message, NamespaceId, Payload};
use drover_client::wire::skald::{Frame, PATH, challenge_bytes};
use serde_json::Value;
use std::collections::HashMap;
use std::time::{Duration, Instant};

const KEYS: &str = include_str!("../skald/keys.json");
const FRAMES: &str = include_str!("../skald/frames.json");
const SCRIPT: &str = include_str!("../skald/script.json");

type Checked<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Plays the script. Each rule builds on those before it, so a required rule that fails skips the rest.
///
/// # Errors
/// If the relay cannot be reached at all.
pub async fn conform(target: &Target) -> Result<Report, String> {
    let began = Instant::now();
    connect(target).await?;

    let mut player = Player {
        target,
        connections: HashMap::new(),
    };
    let mut report = Report {
        lines: Vec::new(),
        missing: Vec::new(),
        gone: None,
        took: Duration::ZERO,
    };

    let keys = serde_json::json!({"rule": "keys", "case": "SK.2", "text": "this client derives, signs and seals correctly"});
    let script: Vec<Value> = serde_json::from_str(SCRIPT).expect("built-in JSON");
    for (index, rule) in [keys].iter().chain(&script).enumerate() {
        let started = Instant::now();
        let field = |name| rule[name].as_str().unwrap_or_default().to_owned();

        let to_verdict =
            |result: Checked| result.map_or_else(|why| Verdict::Failed(why.to_string()), |()| Verdict::Kept);
        let mut verdict = match (report.required_failures().next(), rule["steps"].as_array()) {
            _ if report.gone.is_some() => Verdict::NotRun,
            (Some(failed), _) => Verdict::Skipped(format!("needs {}", failed.rule)),
            (None, Some(steps)) => to_verdict(player.play(steps).await),
            (None, None) => to_verdict(check_keys()),
        };

        // If the relay is at its connection limit or has gone away, the rule is reported as cut off rather than failed.
        if let Verdict::Failed(why) = &verdict {
            report.gone = if why == FULL {
                Some(FULL.into())
            } else {
                connect(target).await.err()
            };
            if report.gone.is_some() {
                verdict = Verdict::CutOff(why.clone());
            }
        }

        report.lines.push(Line {
            index,
            rule: format!("{SKALD_RULE_PREFIX}{}", field("rule")),
            text: field("text"),
            spec: field("case"),
            level: if field("level") == "drover" {
                Level::Drover
            } else {
                Level::Required
            },
            // Only Weald has two wire forms. Skald's single one is recorded as the first of them.
            form: Form::Array,
            verdict,
            took: started.elapsed(),
        });
    }
    report.took = began.elapsed();
    Ok(report)
}

fn vector(file: &str, name: &str) -> Vec<u8> {
    let file: Value = serde_json::from_str(file).expect("built-in JSON");
    file[name]
        .as_str()
        .and_then(hex::decode)
        .expect("a built-in vector")
}

fn keys(owner: &str) -> Keys {
    Keys::from_seed(
        &vector(KEYS, &format!("{owner}_seed"))
            .try_into()
            .expect("32 bytes"),
    )
}

fn check_keys() -> Checked {
    let same = |name: &str, bytes: &[u8]| {
        (vector(KEYS, name) == bytes)
            .then_some(())
            .ok_or(format!("{name} differs"))
    };
    let signed = challenge_bytes(vector(KEYS, "challenge_nonce")[..].try_into()?);
    same("signed_bytes", &signed)?;

    let agent = keys("agent");
    let client = keys("client");
    for (owner, keys) in [("agent", &agent), ("client", &client)] {
        same(&format!("{owner}_ed25519_private"), &keys.identity().seed())?;
        same(&format!("{owner}_ed25519_public"), &keys.public().0)?;
        same(&format!("{owner}_x25519_public"), &keys.contact().x25519)?;
        same(&format!("{owner}_signature"), &keys.identity().sign(&signed).0)?;
    }
    same("namespace_id", &NamespaceId::of(&agent.public()).0)?;

    // The plaintext begins with a version byte and a compression byte, which `seal` adds itself.
    let payload = Payload::Json(vector(KEYS, "plaintext_to_agent").split_off(2));
    let live = false;
    let sealed = client.channel_to_agent(&agent.contact())?.seal(&payload, live);
    same("nonce_to_agent", &sealed.nonce)?;
    same("sealed_to_agent", &sealed.ciphertext)?;

    let mut channel = agent.channel_to_client(&client.contact())?;
    same("nonce_to_client", &channel.seal(&payload, live).nonce)?;
    let opened = channel.open(&Message {
        peer: client.public(),
        ..sealed
    });
    if opened != Some(payload) {
        return Err("the sealed message does not open".into());
    }
    Ok(())
}

/// Opens a connection. While the relay answers 429, because its limit of WebSocket upgrades per minute is reached, this
/// retries for up to 65 seconds.
async fn connect(target: &Target) -> Result<RawConnection, String> {
    let endpoint = skald::endpoint_at(&target.endpoint, PATH).map_err(|error| error.to_string())?;
    let began = Instant::now();
    loop {
        match RawConnection::open_explained(&endpoint).await {
            Err((Unavailable { status: 503, .. }, _)) => return Err(FULL.into()),
            Err((Unavailable { status: 429, .. }, _)) if began.elapsed().as_secs() < 65 => {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            result => return result.map_err(|(_, reason)| reason),
        }
    }
}

struct Player<'a> {
    target: &'a Target,
    connections: HashMap<String, RawConnection>,
}

impl Player<'_> {
    async fn play(&mut self, steps: &[Value]) -> Checked {
        for step in steps.iter().filter_map(Value::as_str) {
            let mut words = step.split(' ');
            let mut next_word = || words.next().unwrap_or_default();
            let name = next_word();
            let verb = next_word();
            let frame = next_word();
            let count = next_word();

            if matches!(verb, "open" | "login") {
                self.connections
                    .insert(name.to_owned(), connect(self.target).await?);
            }

            let connection = self.connections.get_mut(name).ok_or("no such connection")?;
            for _ in 0..count.parse().unwrap_or(1) {
                let result = tokio::time::timeout(self.target.timeout, act(connection, verb, frame)).await;
                result
                    .unwrap_or_else(|_| Err("timed out".into()))
                    .map_err(|why| format!("{step}: {why}"))?;
            }
        }
        Ok(())
    }
}

/// Carries out one action of the script, such as `login` or `send`. `name` selects the test vector of the frame to send
/// or to expect, and is empty if the action needs none.
async fn act(connection: &mut RawConnection, verb: &str, name: &str) -> Checked {
    let mut frame = if name.is_empty() {
        Vec::new()
    } else {
        vector(FRAMES, name)
    };
    match verb {
        "open" => return challenge(connection).await.map(drop),
        "login" => {
            let signer = keys(if name == "auth_agent" { "agent" } else { "client" });
            // The vector ends in a signature, which is replaced with one over this connection's challenge.
            frame.truncate(frame.len() - 64);
            let nonce = challenge(connection).await?;
            frame.extend(signer.identity().sign(&challenge_bytes(&nonce)).0);
        }
        "send" => {}
        "closed" => return expect(connection, None, false).await,
        _ => {
            let skip_others = verb == "skip-to";
            return expect(connection, Some(frame.as_slice()), skip_others).await;
        }
    }
    Ok(connection.send(Outgoing::Binary(frame.into())).await?)
}

async fn challenge(connection: &mut RawConnection) -> Checked<[u8; 32]> {
    let Received::Binary(frame) = connection.receive().await? else {
        return Err("no challenge".into());
    };
    let nonce = frame
        .strip_prefix(&vector(FRAMES, "challenge")[..4])
        .and_then(|nonce| nonce.try_into().ok());
    Ok(nonce.ok_or("a malformed challenge")?)
}

/// Waits for this frame or, with `None`, for the close.
async fn expect(connection: &mut RawConnection, wanted: Option<&[u8]>, skip_others: bool) -> Checked {
    loop {
        let got = match connection.receive().await? {
            Received::Binary(got) if Some(&got[..]) == wanted => return Ok(()),
            Received::Closed(_) if wanted.is_none() => return Ok(()),
            Received::Binary(got) => got,
            other => return Err(format!("got {other:?}").into()),
        };
        match (Frame::decode(&got)?, Frame::decode(wanted.unwrap_or_default())?) {
            (Some(Frame::Error(got)), Some(Frame::Error(wanted))) if got.code == wanted.code => return Ok(()),
            (Some(Frame::AuthError(got)), Some(Frame::AuthError(wanted))) if got.code == wanted.code => {
                return Ok(());
            }
            (Some(Frame::PresenceEvent(_)), _) => {}
            _ if skip_others => {}
            (Some(error @ (Frame::Error(_) | Frame::AuthError(_))), _) => {
                return Err(format!("got {error:?}").into());
            }
            _ => return Err(format!("got {}", hex::encode(&got[..got.len().min(100)])).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_client::wire::skald::Login;

    #[test]
    fn the_client_reproduces_the_key_vectors() {
        check_keys().unwrap();
    }

    #[test]
    fn every_frame_is_encoded_again_byte_for_byte() {
        let nonce = vector(KEYS, "challenge_nonce").try_into().unwrap();
        for name in serde_json::from_str::<HashMap<&str, &str>>(FRAMES)
            .unwrap()
            .into_keys()
        {
            let bytes = vector(FRAMES, name);
            match Frame::decode(&bytes) {
                Ok(Some(Frame::Auth(auth))) => {
                    let signature = <[u8; 64]>::try_from(auth.signature).unwrap().into();
                    assert_eq!(
                        Login::verify(&bytes, &nonce).unwrap().frame(signature).to_vec(),
                        bytes
                    );
                }
                Ok(Some(frame)) => assert_eq!(frame.to_vec(), bytes),
                Ok(None) => assert_eq!(name, "empty"),
                Err(_) => assert_eq!(name, "undecodable"),
            }
        }
    }
}
