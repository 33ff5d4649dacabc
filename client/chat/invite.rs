//! Joining a room with an invite. The invite's code makes the relay admit this device. The secret in the invite's link
//! proves to the inviter that this device may join the room's MLS group.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use drover_client::joining::invite_record;
use drover_client::keys::publish_key_packages;
use drover_client::wire::cbor::{Reader, Writer};
use drover_client::wire::id::{GroupId, PublicKey};
use drover_client::{Client, Connection, Event, Identity, InviteLink, RelayUrl, Reservation};
use openmls::prelude::tls_codec::Serialize;
use openmls::prelude::{
    ApplicationIdExtension, BasicCredential, CredentialWithKey, Extension, Extensions, HpkeCiphertext,
    KeyPackage, MlsMessageOut,
};
use openmls_traits::crypto::OpenMlsCrypto;
use openmls_traits::types::HpkeKeyPair;

use crate::Result;
use crate::provider::{DeviceSigner, Provider, SUITE};

/// The first field of the two handshake messages that are not plain MLS messages: a guest's request to join (the
/// "knock"), and the inviter's answer, which wraps an MLS Welcome.
const KNOCK: u8 = 1;
const WELCOME: u8 = 2;

/// The relay serves each key package once, so further copies let the inviter try again after a lost answer.
const KEY_PACKAGE_COPIES: usize = 8;

/// The length of the HPKE key that precedes a sealed value.
const ENCAPSULATED_KEY_BYTES: usize = 32;

/// A redeemed invite.
pub(crate) struct Invite {
    pub(crate) relay: RelayUrl,
    pub(crate) group: GroupId,
    seal_keys: HpkeKeyPair,
    proof_key: [u8; 32],
}

/// An MLS Welcome that is known to come from the inviter, with the devices that may change the room's members.
pub(crate) struct Welcome {
    pub(crate) message: Vec<u8>,
    pub(crate) hosts: Vec<PublicKey>,
}

impl Invite {
    /// Checks that the invite which the relay serves matches the secret in the link, and then uses the invite up, so
    /// that the relay admits `device`.
    pub(crate) async fn redeem(
        link: &str,
        code: &str,
        device: &Identity,
        provider: &Provider,
    ) -> Result<Self> {
        // A link from the web app consists of the app's own address, then `#`, then the relay's invite link. Only the
        // last of these is needed.
        let link = link
            .rsplit_once("#http")
            .map_or(link.to_owned(), |(_, rest)| format!("http{rest}"));
        let scheme = if link.starts_with("http://") { "ws" } else { "wss" };
        let link: InviteLink = link.parse()?;
        let (Some(host), Some(secret)) = (&link.host, &link.fragment) else {
            return Err(
                "this link is incomplete; press Invite in the web app and copy the whole link".into(),
            );
        };
        let relay: RelayUrl = format!("{scheme}://{host}").parse()?;
        let secret = URL_SAFE_NO_PAD.decode(secret)?;

        let mut connection = Connection::open(&relay.clone().into())
            .await
            .map_err(|error| format!("{error}; check that the relay at {host} is running"))?;
        let record = invite_record(&mut connection, link.token)
            .await?
            .ok_or("this invite has been used or has expired; ask for a new one")?;
        let seal_seed = blake3::derive_key("drover room v1 invite seal", &secret);
        let invite = Self {
            relay,
            group: GroupId(record.workspace),
            seal_keys: provider.derive_hpke_keypair(SUITE.hpke_config(), &seal_seed)?,
            proof_key: blake3::derive_key("drover room v1 invite proof", &secret),
        };

        let (_, _, bundle) = record.bundles.first().ok_or("this is not an invite to a room")?;
        invite
            .check_bundle(bundle, provider)
            .map_err(|_| "this link does not match the relay's invite; copy the whole link again")?;

        let seat = Reservation::reserve(&mut connection, link.token, code, device)
            .await
            .map_err(|error| {
                format!("the code was not accepted ({error}); check it, or ask for a new invite")
            })?;
        seat.commit(&mut connection, invite.group).await?;
        connection.close().await;
        Ok(invite)
    }

    /// Publishes an MLS key package for the inviter to fetch, and then a handshake message that asks it to add this
    /// device.
    pub(crate) async fn ask_to_join(
        &self,
        client: &mut Client,
        name: &str,
        device: &Identity,
        provider: &Provider,
    ) -> Result<()> {
        let key = device.public().0;
        let credential = CredentialWithKey {
            credential: BasicCredential::new(key.to_vec()).into(),
            signature_key: key.to_vec().into(),
        };
        let name = Extension::ApplicationId(ApplicationIdExtension::new(name.as_bytes()));
        let bundle = KeyPackage::builder()
            .leaf_node_extensions(Extensions::single(name)?)
            .build(SUITE, provider, &DeviceSigner(device), credential)?;

        // The package holds the member's name, so it is sealed for the inviter.
        let package = MlsMessageOut::from(bundle.key_package().clone()).tls_serialize_detached()?;
        let sealed = provider.hpke_seal(
            SUITE.hpke_config(),
            &self.seal_keys.public,
            b"key package",
            &[],
            &package,
        )?;
        let sealed = [sealed.kem_output.as_slice(), sealed.ciphertext.as_slice()].concat();
        publish_key_packages(client, &[&sealed; KEY_PACKAGE_COPIES]).await?;

        let proof = self.proof("knock", &key);
        let mut knock = Vec::new();
        Writer::new(&mut knock)
            .array(3)
            .uint(KNOCK)
            .bytes(key)
            .bytes(proof.as_bytes());
        client.publish_handshake(self.group, knock).await?;
        Ok(())
    }

    /// Returns the MLS Welcome in `event`, if there is one with a valid proof for this invite. The relay does not know
    /// the link's secret, so it cannot forge that proof.
    pub(crate) fn welcome_in(&self, event: &Event) -> Option<Welcome> {
        let Event::Handshake { message, .. } = event else {
            return None;
        };
        let mut reader = Reader::new(message);
        reader.array_of(3).ok()?;
        let kind = reader.u8().ok()?;
        let body = reader.bytes().ok()?;
        if kind != WELCOME || self.proof("welcome", body) != *reader.fixed::<32>().ok()? {
            return None;
        }

        let mut reader = Reader::new(body);
        reader.array_of(2).ok()?;
        let message = reader.bytes().ok()?.to_vec();
        let count = reader.array().ok()?;
        let hosts = reader.ids(count).ok()?;
        Some(Welcome { message, hosts })
    }

    /// Decrypts the bundle that the inviter stored with the invite, and checks the proof inside it. Anybody can encrypt
    /// to the invite's public key, so only that proof shows that a holder of the link chose this group.
    fn check_bundle(&self, bundle: &[u8], provider: &Provider) -> Result<()> {
        let (key, ciphertext) = bundle
            .split_at_checked(ENCAPSULATED_KEY_BYTES)
            .ok_or("too short")?;
        let sealed = HpkeCiphertext {
            kem_output: key.to_vec().into(),
            ciphertext: ciphertext.to_vec().into(),
        };
        let opened = provider.hpke_open(
            SUITE.hpke_config(),
            &sealed,
            &self.seal_keys.private,
            b"bundle",
            &[],
        )?;

        let mut reader = Reader::new(&opened);
        reader.array_of(2)?;
        let retention_seed = reader.bytes()?;
        if self.proof("bundle", retention_seed) != *reader.fixed::<32>()? {
            return Err("wrong proof".into());
        }
        Ok(())
    }

    /// Computes a MAC over `purpose`, the group and `subject`, with a key that only holders of the link know. The
    /// result is a `blake3::Hash`, which is compared in constant time.
    fn proof(&self, purpose: &str, subject: &[u8]) -> blake3::Hash {
        let mut input = Vec::new();
        Writer::new(&mut input)
            .array(3)
            .bytes(purpose)
            .bytes(self.group)
            .bytes(subject);
        blake3::keyed_hash(&self.proof_key, &input)
    }
}
