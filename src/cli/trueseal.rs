//! `drover trueseal`.

use crate::base::output::Output;
use crate::cli::context::{Context, config_with};
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::protocols::trueseal::key_file;
use crate::server::serve;
use drover_wire::trueseal::{Keypair, RelayAddress};
use std::ffi::OsString;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

/// The long flags that trueseal-relay, the original TrueSeal server, spells with one dash. That spelling is accepted
/// here too.
const FLAGS: [&str; 8] = [
    "-config",
    "-no-config",
    "-dev",
    "-reset-store",
    "-reset-inboxes",
    "-host",
    "-keyout",
    "-help",
];

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run the TrueSeal relay alone, print its key or address, or make a key
    Trueseal {
        /// Read no settings file
        #[arg(long, global = true)]
        no_config: bool,
        #[command(subcommand)]
        action: Action,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Serve TrueSeal and no other protocol
    Serve {
        /// Log key prefixes, sizes and blob ids. Never use it in production
        #[arg(long)]
        dev: bool,
        /// Drop all inboxes, in a release that cannot migrate them. This release can, and refuses the flag
        #[arg(long)]
        reset_store: bool,
        /// Has no effect
        #[arg(long)]
        reset_inboxes: bool,
    },
    /// Print the relay's public key, creating the key file if it is missing
    Pubkey,
    /// Print the trueseal:// address that devices need
    Address {
        /// The name or IP address that devices connect to [default: WEALD_RELAY_HOSTNAME]
        #[arg(long)]
        host: Option<String>,
    },
    /// Write a new key file and print its public key. Needs no settings, and never replaces a file
    Genkey {
        /// The file to create
        #[arg(long, value_name = "PATH", default_value = "keypair.hex")]
        keyout: PathBuf,
    },
}

/// The command line, with a second dash on each of [`FLAGS`] that follows the word `trueseal`.
pub(crate) fn with_two_dashes(args: &[OsString]) -> Vec<OsString> {
    let mut args = args.to_vec();
    for arg in args.iter_mut().skip(1).skip_while(|arg| **arg != "trueseal") {
        let text = arg.to_string_lossy().into_owned();
        let name = text.split('=').next().unwrap_or_default();
        if FLAGS.contains(&name) {
            *arg = OsString::from_iter(["-".as_ref(), arg.as_os_str()]);
        }
    }
    args
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Trueseal { no_config, action } = self;
        let context = Context {
            file: if no_config {
                Some(Path::new("/dev/null"))
            } else {
                context.file
            },
            ..*context
        };
        // `config_with` forces the listed switches on, whatever the settings say.
        let config = || config_with(&context, &[Key::TrueSeal]);

        let text = match action {
            // The flag is known only because trueseal-relay has it, which also spells it with one dash.
            Action::Serve {
                reset_store: true, ..
            } => {
                return Err(Failure::config(
                    "-reset-store is refused: this release opens every earlier store, so start without it",
                ));
            }
            Action::Serve { dev: true, .. } => {
                return serve::alone(
                    config_with(&context, &[Key::TrueSeal, Key::TrueSealDev])?,
                    Key::TrueSeal,
                );
            }
            Action::Serve { .. } => return serve::alone(config()?, Key::TrueSeal),
            Action::Pubkey => keypair(&config()?)?.public().to_string(),
            // The alternate form spells out both ports, even if they are the defaults.
            Action::Address { host } => format!("{:#}", address(&config()?, host.as_deref())?),
            Action::Genkey { keyout } => genkey(&keyout)?,
        };
        // `Output::end` reports a failed write.
        let _ = out.print(&format!("{text}\n"));
        Ok(())
    }
}

/// The key that `serve` would use, with the warnings that it would log.
fn keypair(config: &Config) -> Result<Keypair, Failure> {
    if key_file::read(config)?.is_none() {
        config.refuse_duplicate(Key::TrueSealKeypairPath)?;
        crate::base::logging::complain(format_args!(
            "no key in {:?}: creating a new one",
            key_file::path(config)
        ));
    }
    let keypair = key_file::read_or_create(config)?;
    if let Some(warning) = key_file::overridden(config, &keypair) {
        crate::base::logging::complain(format_args!("warning: {warning}"));
    }
    Ok(keypair)
}

fn address(config: &Config, host: Option<&str>) -> Result<RelayAddress, Failure> {
    let key = keypair(config)?.public();
    if host.is_none() && !config.is_stated(Key::Hostname) {
        crate::base::logging::complain(
            "warning: the address names localhost: pass a host, or set WEALD_RELAY_HOSTNAME",
        );
    }

    let host = host.map_or(config.hostname(), str::trim);
    // The hostname setting may include Weald's port. Parsing a whole address separates that port from the host, and
    // TrueSeal's ports then replace it.
    let named = match host.parse::<Ipv6Addr>() {
        Ok(_) => format!("trueseal://{key}@[{host}]").parse(),
        Err(_) => format!("trueseal://{key}@{host}").parse(),
    };
    Ok(RelayAddress {
        receive_port: config.address(Key::TrueSealListenReceive).port,
        push_port: config.address(Key::TrueSealListenPush).port,
        ..named.map_err(|_| Failure::usage("the host must be a name or an IP address"))?
    })
}

/// Writes a new key file. Scripts written for trueseal-relay parse the two lines that this returns.
fn genkey(path: &Path) -> Result<String, Failure> {
    let keypair = Keypair::generate();
    key_file::create(path, &keypair).map_err(|error| {
        Failure::config(format!("cannot create the key file {path:?}: {error}")).writing(&error)
    })?;
    Ok(format!(
        "keypair written to {}\nrelay public key (share with clients): {}",
        path.display(),
        keypair.public()
    ))
}
