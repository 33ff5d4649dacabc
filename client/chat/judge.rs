//! Lends OpenMLS to `client/web/test/openmls.test.ts`, which compares the web client's MLS with it. It is no tutorial.
//!
//! Each line of the input is a command for one device, which exists from its first mention on. Bytes are in base64.
//! The answer is a line with `ok` and the results, or with `no` and the reason.
//!
//! | Command | Results |
//! | --- | --- |
//! | `DEVICE package` | the device key, a key package |
//! | `DEVICE join WELCOME` | the epoch's authenticator |
//! | `DEVICE receive MESSAGE` | the plaintext, or after a commit the authenticator or `removed` |
//! | `DEVICE try MESSAGE` | the same, but the device stays as it was |
//! | `DEVICE write TEXT` | the message |
//! | `DEVICE refresh AAD`, `DEVICE remove AAD LEAF` | the commit, the authenticator |
//! | `DEVICE add AAD PACKAGE`, `DEVICE add-with-path AAD PACKAGE` | the commit, the authenticator, the Welcome |

mod provider;

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use drover_client::Identity;
use openmls::prelude::tls_codec::{Deserialize, Serialize};
use openmls::prelude::{
    BasicCredential, CredentialWithKey, KeyPackage, LeafNodeIndex, LeafNodeParameters, MlsGroup,
    MlsGroupJoinConfig, MlsMessageBodyIn, MlsMessageIn, MlsMessageOut, OpenMlsProvider,
    ProcessedMessageContent, ProtocolVersion, SenderRatchetConfiguration, StagedWelcome,
};

use provider::{DeviceSigner, Provider, SUITE};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Device {
    identity: Identity,
    provider: Provider,
    group: Option<MlsGroup>,
}

fn main() {
    let mut devices = HashMap::new();
    for line in std::io::stdin().lines().map_while(std::io::Result::ok) {
        let words: Vec<&str> = line.split(' ').collect();
        let device = devices.entry(words[0].to_owned()).or_insert_with(|| Device {
            identity: Identity::generate(),
            provider: Provider::default(),
            group: None,
        });

        // With debug assertions, OpenMLS panics at some of the messages that it would otherwise refuse.
        let run = std::panic::AssertUnwindSafe(|| device.run(&words[1..]));
        match std::panic::catch_unwind(run) {
            Ok(Ok(results)) => println!("ok {}", results.join(" ")),
            Ok(Err(error)) => println!("no {error:?}"),
            Err(_) => println!("no panic"),
        }
    }
}

impl Device {
    fn run(&mut self, words: &[&str]) -> Result<Vec<String>> {
        match *words {
            ["package"] => self.package(),
            ["join", welcome] => self.join(welcome),
            ["receive", message] => self.receive(message),
            ["try", message] => self.try_receive(message),
            ["write", text] => {
                let group = self.group.as_mut().ok_or("no group")?;
                let signer = DeviceSigner(&self.identity);
                let message = group.create_message(&self.provider, &signer, text.as_bytes())?;
                Ok(vec![encode(&message)?])
            }
            [change, aad, ref rest @ ..] => self.commit(change, aad, rest),
            _ => Err("unknown command".into()),
        }
    }

    fn package(&self) -> Result<Vec<String>> {
        let key = self.identity.public().0;
        let credential = CredentialWithKey {
            credential: BasicCredential::new(key.to_vec()).into(),
            signature_key: key.to_vec().into(),
        };
        let signer = DeviceSigner(&self.identity);
        let bundle = KeyPackage::builder().build(SUITE, &self.provider, &signer, credential)?;
        Ok(vec![
            STANDARD.encode(key),
            encode(&bundle.key_package().clone().into())?,
        ])
    }

    fn join(&mut self, welcome: &str) -> Result<Vec<String>> {
        let MlsMessageBodyIn::Welcome(welcome) = decode(welcome)?.extract() else {
            return Err("no Welcome".into());
        };
        let config = MlsGroupJoinConfig::builder()
            .use_ratchet_tree_extension(true)
            .max_past_epochs(8)
            .sender_ratchet_configuration(SenderRatchetConfiguration::new(10_000, 10_000))
            .build();
        let group = StagedWelcome::new_from_welcome(&self.provider, &config, welcome, None)?
            .into_group(&self.provider)?;
        Ok(vec![authenticator(self.group.insert(group))])
    }

    fn receive(&mut self, message: &str) -> Result<Vec<String>> {
        let group = self.group.as_mut().ok_or("no group")?;
        let message = decode(message)?.try_into_protocol_message()?;
        match group.process_message(&self.provider, message)?.into_content() {
            ProcessedMessageContent::ApplicationMessage(message) => {
                Ok(vec![STANDARD.encode(message.into_bytes())])
            }
            ProcessedMessageContent::StagedCommitMessage(commit) => {
                group.merge_staged_commit(&self.provider, *commit)?;
                Ok(vec![authenticator(group)])
            }
            _ => Err("a proposal".into()),
        }
    }

    /// Even a message that is refused uses up a key, so the storage is put back as it was.
    fn try_receive(&mut self, message: &str) -> Result<Vec<String>> {
        let id = self.group.as_ref().ok_or("no group")?.group_id().clone();
        let before = self
            .provider
            .storage()
            .values
            .read()
            .expect("not poisoned")
            .clone();

        let receive = std::panic::AssertUnwindSafe(|| self.receive(message));
        let result = std::panic::catch_unwind(receive).unwrap_or_else(|_| Err("panic".into()));
        *self.provider.storage().values.write().expect("not poisoned") = before;
        self.group = MlsGroup::load(self.provider.storage(), &id)?;
        result
    }

    fn commit(&mut self, change: &str, aad: &str, arguments: &[&str]) -> Result<Vec<String>> {
        let provider = &self.provider;
        let signer = DeviceSigner(&self.identity);
        let group = self.group.as_mut().ok_or("no group")?;
        group.set_aad(STANDARD.decode(aad)?);

        let (commit, welcome) = match (change, arguments) {
            ("refresh", []) => {
                let bundle = group.self_update(provider, &signer, LeafNodeParameters::default())?;
                (bundle.into_commit(), None)
            }
            ("remove", [leaf]) => {
                let leaves = [LeafNodeIndex::new(leaf.parse()?)];
                let (commit, _, _) = group.remove_members(provider, &signer, &leaves)?;
                (commit, None)
            }
            ("add" | "add-with-path", [package]) => {
                let MlsMessageBodyIn::KeyPackage(package) = decode(package)?.extract() else {
                    return Err("no key package".into());
                };
                let packages = [package.validate(provider.crypto(), ProtocolVersion::Mls10)?];
                let (commit, welcome, _) = if change == "add" {
                    group.add_members_without_update(provider, &signer, &packages)?
                } else {
                    group.add_members(provider, &signer, &packages)?
                };
                (commit, Some(welcome))
            }
            _ => return Err("unknown command".into()),
        };

        group.merge_pending_commit(provider)?;
        let mut results = vec![encode(&commit)?, authenticator(group)];
        results.extend(welcome.as_ref().map(encode).transpose()?);
        Ok(results)
    }
}

/// A value that follows from all of the epoch's secrets.
fn authenticator(group: &MlsGroup) -> String {
    if group.is_active() {
        STANDARD.encode(group.epoch_authenticator().as_slice())
    } else {
        "removed".to_owned()
    }
}

fn encode(message: &MlsMessageOut) -> Result<String> {
    Ok(STANDARD.encode(message.tls_serialize_detached()?))
}

fn decode(message: &str) -> Result<MlsMessageIn> {
    Ok(MlsMessageIn::tls_deserialize_exact(STANDARD.decode(message)?)?)
}
