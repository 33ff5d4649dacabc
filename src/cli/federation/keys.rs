//! The offline commands: `keygen`, `trust add`, `trust check`, `sign` and `verify`.

use crate::base::file_user::{Intent, for_operator, give_to_folder_owner};
use crate::base::output::Output;
use crate::base::random;
use crate::config::sections::federation as settings;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::os::symlink::file_to_replace;
use crate::protocols::federation::report;
use drover_client::clock::now_ms;
use drover_client::federation::files;
use drover_common::atomic_file::{IfExists, Staged};
use drover_wire::federation::json::{self, Value};
use drover_wire::federation::text::{TIME_RULE, format_time, normalize_time};
use drover_wire::federation::{Code, Envelope, Fault, Identity, Trust, Uuid};
use drover_wire::text_file;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create the key file of a hub or an edge, and print its public key
    Keygen {
        /// The new identity: 1 to 64 characters of A-Z a-z 0-9 _ . -
        edge_id: String,
        #[command(flatten)]
        key: KeyFile,
        /// Overwrite an existing key file
        #[arg(long)]
        force: bool,
    },
    /// Edit or check a trust file
    #[command(subcommand)]
    Trust(TrustCommand),
    /// Sign an envelope and print it. Fills in event_id, origin_edge, created_at and protocol_version if they are missing
    Sign {
        /// The envelope as JSON [default: standard input]
        file: Option<PathBuf>,
        #[command(flatten)]
        key: KeyFile,
    },
    /// Check an envelope's format, origin and signature. Exits 0 if it is valid, 1 with the error code if not
    Verify {
        /// The envelope as JSON [default: standard input]
        file: Option<PathBuf>,
        #[command(flatten)]
        trust: TrustFile,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TrustCommand {
    /// Add a peer or update its record. Creates the file if it is missing
    Add(Box<Add>),
    /// Validate a trust file and list its peers. Exits 0 if it is valid, 1 if not
    Check(TrustFile),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Add {
    /// The peer's id
    edge_id: String,
    /// Its public key, as keygen printed it
    #[arg(value_parser = |text: &str| Ok::<_, String>(text.trim().to_owned()))]
    public_key: String,
    /// Make it this edge's hub, at wss://HOST:PORT or quic://HOST:PORT
    #[arg(long, value_name = "URL", value_parser = |url: &str| drover_client::federation::Link::check_url(url).map(|()| url.to_owned()))]
    hub: Option<String>,
    /// The start of the key's validity, such as 2030-01-31T00:00:00Z or 2030-01-31T01:00:00+01:00
    #[arg(long, value_name = "TIME", value_parser = time)]
    not_before: Option<String>,
    /// The end of the key's validity
    #[arg(long, value_name = "TIME", value_parser = time)]
    not_after: Option<String>,
    /// Revoke the peer or trust it again
    #[arg(long, value_parser = ["active", "revoked"])]
    status: Option<String>,
    /// Whether it may originate envelopes
    #[arg(long)]
    send: Option<bool>,
    /// Whether it may be a target
    #[arg(long)]
    receive: Option<bool>,
    /// Replace a different key under the same id, or a different hub
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    trust: TrustFile,
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyFile {
    /// The key file [default: DROVER_FEDERATION_KEY_FILE]
    #[arg(long, value_name = "PATH")]
    key_file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TrustFile {
    /// The trust file [default: DROVER_FEDERATION_TRUST_FILE]
    #[arg(long, value_name = "PATH")]
    trust_file: Option<PathBuf>,
}

impl Command {
    pub(super) fn run(self, config: &Config, out: &mut Output<'_>) -> Result<(), Failure> {
        let path = |given: &Option<PathBuf>, flag, key: Key| {
            let path = given.clone().or(config.text(key).map(PathBuf::from));
            path.ok_or_else(|| Failure::usage(format!("{flag} or {} is required", key.name())))
        };
        let key_path = |key: &KeyFile| path(&key.key_file, "--key-file", Key::FederationKeyFile);
        let trust_path =
            |trust: &TrustFile| path(&trust.trust_file, "--trust-file", Key::FederationTrustFile);

        match &self {
            // These two commands create a file. If the settings give a relative path that is missing here, but exists
            // beside the settings file or in the data folder, they would create a second one, and are refused.
            Self::Keygen { key, .. } if key.key_file.is_none() => {
                config.refuse_duplicate(Key::FederationKeyFile)?
            }
            Self::Trust(TrustCommand::Add(add)) if add.trust.trust_file.is_none() => {
                config.refuse_duplicate(Key::FederationTrustFile)?;
            }
            // Turn off terminal escaping for the print below, because an envelope's form is defined byte for byte.
            Self::Sign { .. } => _ = out.verbatim(),
            _ => {}
        }

        let path = match &self {
            Self::Keygen { key, .. } | Self::Sign { key, .. } => key_path(key)?,
            Self::Trust(TrustCommand::Add(add)) => trust_path(&add.trust)?,
            Self::Trust(TrustCommand::Check(trust)) | Self::Verify { trust, .. } => trust_path(trust)?,
        };
        let intent = match self {
            Self::Keygen { .. } | Self::Trust(TrustCommand::Add(_)) => Intent::Write,
            _ => Intent::Read,
        };
        let _operator = for_operator(&path, intent);

        let text = match self {
            Self::Keygen { edge_id, force, .. } => keygen(&edge_id, &path, force)?,
            Self::Trust(TrustCommand::Add(add)) => add.run(&path)?,
            Self::Trust(TrustCommand::Check(_)) => check(&path)?,
            Self::Sign { file, .. } => {
                sign(&files::read_key(&path)?, &input(config, file)?).map_err(invalid)?
            }
            Self::Verify { file, .. } => {
                verify(&files::read_trust(&path)?, &input(config, file)?).map_err(invalid)?
            }
        };
        // `out` remembers a failed write, which becomes the exit code when the command ends.
        let _ = out.print(&(text + "\n"));
        Ok(())
    }
}

fn time(text: &str) -> Result<String, &'static str> {
    normalize_time(text).ok_or(TIME_RULE)
}

fn invalid(fault: Fault) -> Failure {
    Failure::found(format!("invalid envelope: {}: {fault}", fault.code))
}

/// Reads an envelope from a file or standard input, without its final newline.
fn input(config: &Config, file: Option<PathBuf>) -> Result<String, Failure> {
    let bytes_max = config.number(Key::FederationMaxEnvelopeBytes);
    let mut bytes = Vec::new();
    let path = file.unwrap_or("-".into());
    // Read two bytes beyond the limit: one for the final newline, and one to detect that the input is too long.
    let mut read = |reader: &mut dyn Read| reader.take(bytes_max + 2).read_to_end(&mut bytes);
    let result = if path == Path::new("-") {
        read(&mut io::stdin())
    } else {
        let _operator = for_operator(&path, Intent::Read);
        File::open(&path).and_then(|mut file| read(&mut file))
    };
    result.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;

    bytes.pop_if(|last| *last == b'\n');
    if bytes.len() as u64 > bytes_max {
        return Err(invalid(Fault::new(
            Code::TooLarge,
            "",
            format!("must be at most {bytes_max} bytes long"),
        )));
    }
    String::from_utf8(bytes).map_err(|_| invalid(Fault::new(Code::BadJson, "", "must be UTF-8")))
}

/// Writes atomically, so that a running hub never reads half a file. A replaced file keeps its owner if that is permitted.
fn write(path: &Path, text: &str, mode: u32, if_exists: IfExists) -> Result<(), Failure> {
    let attempt = || {
        let path = file_to_replace(path)?;
        let staged = Staged::new(&path, text.as_bytes(), mode)?;

        give_to_folder_owner(staged.hidden_path());
        if let Ok(old) = path.metadata()
            && crate::os::syscall_filter::may_change_owner()
        {
            let _ = fchown(staged.file(), Some(old.uid()), Some(old.gid()));
        }
        staged.publish(if_exists)
    };
    attempt().map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => {
            Failure::usage(format!("{} exists; --force overwrites it", path.display()))
        }
        _ => Failure::output(format!("{}: {error}", path.display())).writing(&error),
    })
}

fn keygen(edge_id: &str, path: &Path, force: bool) -> Result<String, Failure> {
    let identity = Identity::new(edge_id, &random()).map_err(|error| Failure::usage(error.to_string()))?;
    let if_exists = if force {
        IfExists::Replace
    } else {
        IfExists::Refuse
    };
    write(path, &identity.key_file(), 0o600, if_exists)?;
    Ok(identity.public_key().to_string())
}

impl Add {
    fn run(&self, path: &Path) -> Result<String, Failure> {
        let mut file = json!({ "version": 1 });
        let mut old = Trust::default();
        let mut mode = 0o644;
        if let Ok(metadata) = path.metadata() {
            old = files::read_trust(path)?;
            mode = metadata.mode();
            let read = fs::read(path).and_then(|bytes| Ok(serde_json::from_str(&text_file::decode(&bytes))?));
            file = read.map_err(|error| Failure::config(format!("{}: {error}", path.display())))?;
        }

        let id = &*self.edge_id;
        let key = self.public_key.to_ascii_lowercase();
        if !self.force && old.peers.get(id).is_some_and(|peer| peer.key.to_string() != key) {
            return Err(Failure::usage(format!(
                "{id} has a different key; give a new key a new id, or use --force"
            )));
        }
        let was_hub = old.hub().is_some_and(|(hub, _)| hub == id);
        // `--hub URL` makes this peer the hub.
        let becomes_hub = self.hub.is_some();
        if !self.force && becomes_hub && old.hub().is_some() && !was_hub {
            return Err(Failure::usage(
                "the file names a different hub; --force replaces it",
            ));
        }

        // The peer's record is taken out, updated with the options that were given, and put back.
        let mut edges = file["edges"].as_array().cloned().unwrap_or_default();
        let listed = edges.extract_if(.., |edge| edge["edge_id"] == id).next();
        let mut record = if was_hub {
            file["hub"].take()
        } else {
            listed.unwrap_or_default()
        };
        let given = json!({
            "edge_id": id, "public_key": key, "url": self.hub, "not_before": self.not_before, "not_after": self.not_after,
            "status": self.status, "send": self.send, "receive": self.receive,
        });
        let given = given.as_object().into_iter().flatten();
        for (name, value) in given.filter(|(_, value)| !value.is_null()) {
            record[name] = value.clone();
        }
        if was_hub || becomes_hub {
            file["hub"] = record;
        } else {
            edges.push(record);
        }
        file["edges"] = edges.into();

        let text = format!("{file:#}\n");
        Trust::parse(&text).map_err(|error| Failure::usage(error.to_string()))?;
        write(path, &text, mode, IfExists::Replace)?;
        let verb = if old.peers.contains_key(id) {
            "updated"
        } else {
            "added"
        };
        Ok(format!("{verb} {id} in {}", path.display()))
    }
}

fn check(path: &Path) -> Result<String, Failure> {
    let trust = files::read_trust(path).map_err(|error| Failure::found(error.to_string()))?;
    let mut text = format!("{} is valid", path.display());
    for (id, peer) in &trust.peers {
        text += &format!("\n{} {:7} {id}", peer.key, report::standing(peer));
        if !peer.send {
            text += ", may not send";
        }
        if !peer.receive {
            text += ", may not receive";
        }
        if let Some((_, url)) = trust.hub().filter(|(hub, _)| hub == id) {
            text += &format!(", hub at {url}");
        }
    }
    text.extend(settings::hub_url_fault(&trust).map(|fault| format!("\nwarning: edges will refuse {fault}")));
    Ok(text)
}

/// Completes and signs a draft of an envelope. The draft may have a byte order mark, `null` for an absent field, and a
/// time with an offset, since these are normalised before signing.
fn sign(identity: &Identity, text: &str) -> Result<String, Fault> {
    let text = text.trim_start_matches('\u{feff}');
    let Some(Value::Object(given)) = json::parse(text) else {
        return Err(Fault::of_json(text));
    };

    let mut members = BTreeMap::from([
        ("event_id", Uuid::new(now_ms(), random()).to_string().into()),
        ("origin_edge", identity.edge_id().into()),
        ("created_at", format_time(now_ms()).into()),
        ("protocol_version", "1".into()),
    ]);

    for (key, value) in given.iter().filter(|(_, value)| *value != Value::Null) {
        let value = match &**key {
            "created_at" => {
                let time = value.as_str().and_then(normalize_time);
                time.ok_or_else(|| Fault::new(Code::BadField, key, TIME_RULE))?
                    .into()
            }
            _ => value.clone(),
        };
        members.insert(key, value);
    }

    let signed = identity.sign_envelope(&Value::object(members));
    if Envelope::parse_explained(&signed)?.origin_edge != identity.edge_id() {
        let rule = format!("must be {}, the id in the key file", identity.edge_id());
        return Err(Fault::new(Code::OriginMismatch, "origin_edge", rule));
    }
    Ok(signed)
}

fn verify(trust: &Trust, text: &str) -> Result<String, Fault> {
    let envelope = Envelope::parse_explained(text)?;
    let key = trust
        .origin_key(&envelope.origin_edge, now_ms())
        .map_err(|code| {
            let rule = match code {
                Code::ExpiredKey => {
                    "must be an edge whose key is valid now; see not_before and not_after in the trust file"
                }
                _ => "must be an active edge of the trust file that may send",
            };
            Fault::new(code, "origin_edge", rule)
        })?;
    envelope.verify(key).map_err(|code| {
        Fault::new(
            code,
            "signature",
            "must match the other fields and the origin's key",
        )
    })?;
    Ok(format!(
        "valid: {} signed by {}",
        envelope.event_id, envelope.origin_edge
    ))
}
