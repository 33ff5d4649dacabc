//! Founding and joining a workspace, admitting devices, files of device keys.

use crate::base::error::Error;
use crate::base::keys::{hex, new_key, random};
use crate::base::options::{Members, Options};
use crate::client::authority::{Authority, exchange};
use crate::client::blocking::{BlockingClient, public_key};
use crate::client::connection::Target;
use drover_client::founding::Genesis;
use drover_client::joining::{invite_record, pasted};
use drover_client::{Identity, Reservation};
use drover_common::small_file;
use drover_wire::id::{GroupId, Token};
use drover_wire::weald::access::LIST_MAX;
use ed25519_dalek::SigningKey;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Devices beside the founder and its recovery key that fit one access set.
pub(crate) const DEVICES_MAX: usize = LIST_MAX - 2;

/// A workspace as the bench uses it: the keys of its admitted devices, and the groups that are known to belong to it.
#[derive(Debug)]
pub(crate) struct Workspace {
    devices: Vec<SigningKey>,
    /// The workspace's known groups, of which there is at least one. Every CONNECT names `groups[0]`, so that the
    /// relay can find the workspace.
    groups: Vec<GroupId>,
    /// Whether the devices may create new groups, which they do by naming them in CONNECT.
    creates_groups: bool,
    /// The founder's key and the current access set. `None` unless this process founded the workspace.
    authority: Option<Authority>,
}

impl Workspace {
    /// Enters a workspace with an invite or a key file.
    pub(crate) fn enter(args: &Options, target: &Target, devices: usize) -> Result<Self, Error> {
        if let Some(path) = &args.keys {
            return Self::load(path);
        }

        // An invite can be redeemed only once, so later runs reuse the devices that the first one admitted, however
        // many they ask for. The founder's key and access set are not kept for them.
        if let Some(Members {
            devices,
            groups,
            creates_groups,
        }) = args.shared.workspace.get().cloned()
        {
            return Ok(Self {
                devices,
                groups,
                creates_groups,
                authority: None,
            });
        }

        let Some((invite, code)) = args.invite() else {
            return Err(Error::Usage(format!(
                "--url needs --metrics HOST:PORT with {} set, or --invite LINK CODE, or --keys FILE",
                crate::base::options::TOKEN
            )));
        };
        let workspace = Self::join(target, invite, code, devices)?;
        if let Some(path) = &args.save_keys {
            workspace.save(path)?;
        }
        args.shared.workspace.get_or_init(|| Members {
            devices: workspace.devices.clone(),
            groups: workspace.groups.clone(),
            creates_groups: workspace.creates_groups,
        });
        Ok(workspace)
    }

    /// Redeems an invite: a bootstrap invite founds the workspace with this many devices, a member invite admits one
    /// device to the groups of its scope.
    pub(crate) fn join(target: &Target, invite: &str, code: &str, devices: usize) -> Result<Self, Error> {
        let code = &pasted::code(code).ok_or_else(|| {
            Error::Usage("an invite code has twelve letters and digits, such as 28T5-CY4T-QKFF".into())
        })?;
        let token = parse_token(invite)
            .ok_or_else(|| Error::Usage(format!("--invite {invite}: no 32 hex digits at its end")))?;

        // This key becomes the new member's device or the founder's key, which is not one of `devices`.
        let key = new_key();
        let mut client = BlockingClient::open(target)?;
        let record = exchange(&mut client, async |client| invite_record(client, token).await)?;
        // Only a member invite has scopes. Any other token is tried as a bootstrap invite, and the relay refuses it if
        // it is none.
        if let Some(record) = record.filter(|record| !record.scopes.is_empty()) {
            let device = Identity::from_seed(key.as_bytes());
            exchange(&mut client, async |client| {
                Reservation::reserve(client, token, code, &device).await
            })?;
            return Ok(Self {
                devices: vec![key],
                groups: record.scopes,
                creates_groups: false,
                authority: None,
            });
        }

        // One access set holds no more. Further connections share these devices (see `device`).
        let devices: Vec<SigningKey> = (0..devices.clamp(1, DEVICES_MAX)).map(|_| new_key()).collect();
        let root = GroupId(random());
        let genesis = Genesis::new(token, code, root, devices.iter().map(public_key));
        Ok(Self {
            devices,
            groups: vec![root],
            creates_groups: true,
            authority: Some(Authority::found(&mut client, key, &genesis)?),
        })
    }

    /// A workspace that a relay has, or will import, with these devices and this root group.
    pub(crate) fn of(devices: Vec<SigningKey>, root: GroupId) -> Self {
        Self {
            devices,
            groups: vec![root],
            creates_groups: true,
            authority: None,
        }
    }

    /// A copy that can connect, but not act as the founder.
    pub(crate) fn without_founder(&self) -> Self {
        Self {
            devices: self.devices.clone(),
            groups: self.groups.clone(),
            creates_groups: self.creates_groups,
            authority: None,
        }
    }

    /// Reads a file that [`save`](Self::save) wrote.
    fn load(path: &Path) -> Result<Self, Error> {
        let text = small_file::read_to_string(path).map_err(|source| Error::File {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text).map_err(|what| Error::Usage(format!("{}: {what}", path.display())))
    }

    /// Reads the text of a key file.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut devices = Vec::new();
        let mut groups = Vec::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (kind, hex) = line.split_once(' ').unwrap_or_default();
            match (kind, parse_hex::<32>(hex)) {
                ("device", Some(seed)) => devices.push(SigningKey::from_bytes(&seed)),
                ("group", Some(id)) => groups.push(GroupId(id)),
                _ => return Err(format!("line {number}: `device HEX` or `group HEX` expected")),
            }
        }

        if devices.is_empty() || groups.is_empty() {
            return Err("at least one device and one group are needed".into());
        }
        Ok(Self {
            devices,
            groups,
            creates_groups: true,
            authority: None,
        })
    }

    /// Writes the devices' private keys and the groups for `--keys` of a later run. Only the owner can read the file.
    fn save(&self, path: &Path) -> Result<(), Error> {
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options
            .open(path)
            .and_then(|mut file| file.write_all(self.to_text().as_bytes()))
            .map_err(|source| Error::Output {
                path: path.to_owned(),
                source,
            })
    }

    /// The text of a key file.
    pub(crate) fn to_text(&self) -> String {
        let mut text =
            String::from("# drover bench --keys: seeds of admitted devices, and a group of theirs\n");
        for group in &self.groups {
            let _ = writeln!(text, "group {}", hex(&group.0));
        }
        for device in &self.devices {
            let _ = writeln!(text, "device {}", hex(device.as_bytes()));
        }
        text
    }

    /// The workspace's founder.
    ///
    /// # Errors
    /// If this process did not found the workspace.
    pub(crate) fn authority(&mut self) -> Result<&mut Authority, Error> {
        self.authority.as_mut().ok_or_else(|| {
            Error::Usage(
                "this scenario founds its workspace: --spawn, or --invite with a bootstrap invite".into(),
            )
        })
    }

    /// Opens a connection as the founder, naming these groups.
    pub(crate) fn connect_founder(
        &mut self,
        target: &Target,
        groups: &[GroupId],
    ) -> Result<BlockingClient, Error> {
        let named: Vec<GroupId> = self.groups[..1].iter().chain(groups).copied().collect();
        BlockingClient::authenticated(target, &self.authority()?.key, &named)
    }

    /// The group that every connection names in CONNECT, so that the relay can find the workspace.
    pub(crate) fn root(&self) -> GroupId {
        self.groups[0]
    }

    /// Replaces the device that this connection number uses.
    pub(crate) fn replace_device(&mut self, connection: usize, device: SigningKey) {
        let place = connection % self.devices.len();
        self.devices[place] = device;
    }

    /// The device of the connection with this number.
    pub(crate) fn device(&self, connection: usize) -> &SigningKey {
        &self.devices[connection % self.devices.len()]
    }

    /// Returns `count` groups: new ones if the devices may create groups, and otherwise the existing ones in
    /// rotation.
    pub(crate) fn groups(&self, count: usize) -> Vec<GroupId> {
        if self.creates_groups {
            (0..count).map(|_| GroupId(random())).collect()
        } else {
            self.groups.iter().copied().cycle().take(count).collect()
        }
    }

    /// Connects as the device for this connection number, and names `group` in CONNECT. The relay creates a group that
    /// is named for the first time.
    pub(crate) fn connect(
        &self,
        target: &Target,
        connection: usize,
        group: GroupId,
    ) -> Result<BlockingClient, Error> {
        BlockingClient::authenticated(target, self.device(connection), &self.named(group))
    }

    /// What a connection that works on `group` names in CONNECT.
    pub(crate) fn named(&self, group: GroupId) -> [GroupId; 2] {
        [self.groups[0], group]
    }
}

/// The token at the end of an invite link, or alone.
pub(crate) fn parse_token(invite: &str) -> Option<Token> {
    pasted::link(invite).map(|link| link.token)
}

fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digits = text.as_bytes();
    let mut out = [0; N];
    if digits.len() != 2 * N {
        return None;
    }
    for (byte, pair) in out.iter_mut().zip(digits.as_chunks::<2>().0) {
        let value = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
        *byte = value(pair[0])? << 4 | value(pair[1])?;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_files_round_trip() {
        let workspace = Workspace {
            devices: vec![new_key(), new_key()],
            groups: vec![GroupId([3; 32])],
            creates_groups: true,
            authority: None,
        };
        let read = Workspace::parse(&workspace.to_text()).expect("a key file");
        assert_eq!(read.devices, workspace.devices);
        assert_eq!(read.groups, workspace.groups);
        assert!(
            Workspace::parse("device 00")
                .expect_err("short")
                .contains("line 1")
        );
        assert!(Workspace::parse("# nothing\n").is_err());
    }

    #[test]
    fn tokens() {
        let token = parse_token("https://h/join/00112233445566778899aabbccddeeff").expect("a token");
        assert_eq!(token.0[..3], [0, 0x11, 0x22]);
        assert_eq!(parse_token("00112233445566778899aabbccddeeff"), Some(token));
        assert_eq!(parse_token("https://h/join/0011"), None);
    }
}
