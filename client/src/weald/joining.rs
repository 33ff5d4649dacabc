//! Redeeming an invite: reserve a seat with link and code, fetch the sealed bundles, and commit each group
//! (docs/protocol/invites.md).

pub mod pasted;

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use drover_wire::id::{GroupId, Hash, Nonce, PublicKey, Token};
use drover_wire::weald::access::verify;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::invite::Record;
use drover_wire::weald::join::{Request, Response};

use crate::error::Error;
use crate::identity::Identity;
use crate::random;
use crate::weald::connection::{Exchange, Incoming, encode};

/// The tag of JOIN frames, in both directions.
const JOIN: u8 = 18;

/// The steps of joining. An answer is decoded according to the step of its request.
mod step {
    pub(super) const RESERVE: u8 = 0;
    pub(super) const BUNDLES: u8 = 1;
    pub(super) const COMMIT: u8 = 2;
    pub(super) const RECORD: u8 = 3;
    pub(super) const PARK: u8 = 4;
}

/// An invite link: `https://HOST/join/TOKEN#FRAGMENT` or `weald://join/TOKEN#FRAGMENT`. The fragment is the link's
/// secret and never leaves the device; a relay's own bootstrap invite has none.
#[derive(Clone, PartialEq, Eq)]
pub struct InviteLink {
    /// The relay's host as the link names it.
    pub host: Option<String>,
    /// The invite's token.
    pub token: Token,
    /// What follows `#`.
    pub fragment: Option<String>,
}

impl FromStr for InviteLink {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        pasted::link(text).ok_or(Error::Invalid("not an invite link"))
    }
}

// `Debug` hides the token. The token alone cannot redeem the invite, but it must still stay out of logs.
impl fmt::Debug for InviteLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "InviteLink({:?})", self.host)
    }
}

/// A sealed bundle of an invite: the joining material of one group, sealed to the link's secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedBundle {
    /// The group.
    pub group: GroupId,
    /// The group's epoch that the bundle admits to.
    pub epoch: u64,
    /// Ciphertext.
    pub ct: Bytes,
}

/// Fetches the signed record of a live invite: its issuer, groups and expiry. The signature is verified, but the caller
/// must decide whether to trust the issuer. For a bootstrap invite, compare [`genesis_fingerprint`] with the one that the
/// relay printed. Cancel-safe.
///
/// # Errors
/// [`Error::Protocol`] when the relay serves a record that does not decode or verify; [`Error::Refused`].
pub async fn invite_record(exchange: &mut impl Exchange, token: Token) -> Result<Option<Record>, Error> {
    let answer = ask(exchange, &Request::Record { token: &token.0 }).await?;
    let Response::Record { record } = response(&answer, step::RECORD)? else {
        return Err(Error::Protocol("JOIN record not answered"));
    };
    if record.is_empty() {
        return Ok(None);
    }

    let record = Record::decode(record).map_err(|_| Error::Protocol("undecodable invite record"))?;
    if record.token != token || !verify(&record.issuer, &record.signing_input(), &record.sig) {
        return Err(Error::Protocol("invite record that is not what it claims"));
    }
    Ok(Some(record))
}

/// The fingerprint of the key that signs a relay's bootstrap invite, as the relay prints it: `H("weald genesis v1",
/// public key)`.
pub fn genesis_fingerprint(issuer: &PublicKey) -> Hash {
    Hash::of(&[b"weald genesis v1", &issuer.0])
}

/// One use of an invite (a seat), reserved for a device for ten minutes, or until the invite expires if that is sooner.
/// Meanwhile the relay admits the device although it is not in the access set.
#[derive(Clone, PartialEq, Eq)]
pub struct Reservation {
    token: Token,
    nonce: Nonce,
    device: PublicKey,
    /// When the reservation expires, in milliseconds since the Unix epoch by the relay's clock.
    pub expires_at_ms: u64,
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reservation(until {})", self.expires_at_ms)
    }
}

impl Reservation {
    /// Reserves one use of the invite for `device`. The one-time `code` may be in any spelling that [`pasted::code`]
    /// accepts. The request is allowed both before CONNECT and after authentication.
    /// Not cancel-safe: the seat may be taken although its nonce is lost. [`Reservation::reserve_as`] avoids that.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the text is not a valid code. [`Error::Refused`] with `quota/seats_exhausted`, which the
    /// relay uses for every kind of denial; `quota/rate_limited`; `retry/backpressure`.
    pub async fn reserve(
        exchange: &mut impl Exchange,
        token: Token,
        code: &str,
        device: &Identity,
    ) -> Result<Self, Error> {
        Self::reserve_as(exchange, token, code, device, Nonce(random::bytes())).await
    }

    /// Like [`Reservation::reserve`], with the caller's nonce. Repeating it after a lost answer uses no second seat.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// As [`Reservation::reserve`].
    pub async fn reserve_as(
        exchange: &mut impl Exchange,
        token: Token,
        code: &str,
        device: &Identity,
        nonce: Nonce,
    ) -> Result<Self, Error> {
        let code = pasted::code(code).ok_or(Error::Invalid("not an invite code"))?;
        let code = code.replace('-', "");
        let device = device.public();

        let request = Request::Reserve {
            token: &token.0,
            code: &code,
            nonce: &nonce.0,
            device: &device.0,
        };
        let answer = ask(exchange, &request).await?;
        match response(&answer, step::RESERVE)? {
            Response::Reserved { expires_at_ms } => Ok(Self {
                token,
                nonce,
                device,
                expires_at_ms,
            }),
            _ => Err(Error::Protocol("JOIN reserve not answered")),
        }
    }

    /// The sealed bundles of one of the invite's groups, newest first; empty when the invite is no longer live.
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Refused`]; connection failures.
    pub async fn bundles(
        &self,
        exchange: &mut impl Exchange,
        group: GroupId,
    ) -> Result<Vec<SealedBundle>, Error> {
        let request = Request::Bundles {
            token: &self.token.0,
            group: &group.0,
        };
        let answer = ask(exchange, &request).await?;
        match response(&answer, step::BUNDLES)? {
            Response::Bundles(bundles) => Ok(bundles
                .iter()
                .map(|bundle| SealedBundle {
                    group: bundle.group,
                    epoch: bundle.epoch,
                    ct: answer.0.slice_ref(bundle.ct),
                })
                .collect()),
            _ => Err(Error::Protocol("JOIN bundles not answered")),
        }
    }

    /// Confirms that the device has joined one of the invite's groups. After the last of them, the reserved use of the
    /// invite is spent and the device stays admitted until the invite expires. To stay longer, the device must be added
    /// to the access set by an authorizer. The call may be repeated.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// [`Error::Refused`]; [`Error::Protocol`] for a receipt that is not this commit's.
    pub async fn commit(&self, exchange: &mut impl Exchange, group: GroupId) -> Result<Hash, Error> {
        let request = Request::Commit {
            token: &self.token.0,
            nonce: &self.nonce.0,
            device: &self.device.0,
            group: &group.0,
        };
        let answer = ask(exchange, &request).await?;

        let expected = Hash::of(&[
            b"weald invite scope-commit v1",
            &self.token.0,
            &self.nonce.0,
            &group.0,
        ]);
        match response(&answer, step::COMMIT)? {
            Response::Committed { receipt } if receipt == expected => Ok(receipt),
            _ => Err(Error::Protocol("JOIN commit with a wrong receipt")),
        }
    }

    /// Keeps the reserved seat until the invite expires, for a joiner that cannot finish within the usual ten minutes.
    /// Returns the new expiry in milliseconds since the Unix epoch. Relays that do not support this step refuse it.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// [`Error::Refused`]; connection failures.
    pub async fn park(&mut self, exchange: &mut impl Exchange) -> Result<u64, Error> {
        let request = Request::Park {
            token: &self.token.0,
            nonce: &self.nonce.0,
            device: &self.device.0,
        };
        let answer = ask(exchange, &request).await?;
        match response(&answer, step::PARK)? {
            Response::Parked { expires_at_ms } | Response::Reserved { expires_at_ms } => {
                self.expires_at_ms = expires_at_ms;
                Ok(expires_at_ms)
            }
            _ => Err(Error::Protocol("JOIN park not answered")),
        }
    }
}

async fn ask(exchange: &mut impl Exchange, request: &Request<'_>) -> Result<Incoming, Error> {
    let frame = encode(&Frame::Join {
        body: &request.encode(),
    });
    exchange.exchange(frame, JOIN).await
}

fn response(answer: &Incoming, step: u8) -> Result<Response<'_>, Error> {
    match answer.frame()? {
        Frame::Join { body } => {
            Response::decode(step, body).ok_or(Error::Protocol("undecodable JOIN answer"))
        }
        _ => Err(Error::Protocol("JOIN not answered")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_in_both_spellings() {
        let token = Token([
            0x00, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88, 0x99, 0, 0xaa, 0xbb, 0xcc, 0xdd, 0xee,
        ]);
        let link: InviteLink = "https://relay.example:9/join/00112233445566778899 00aabbccddee"
            .replace(' ', "")
            .parse()
            .expect("link");
        assert_eq!(
            (link.host.as_deref(), link.token, link.fragment),
            (Some("relay.example:9"), token, None)
        );
        let link: InviteLink = "weald://join/0011223344556677889900AABBCCDDEE#secret"
            .parse()
            .expect("link");
        assert_eq!(
            (link.host, link.token, link.fragment.as_deref()),
            (None, token, Some("secret"))
        );
        for bad in [
            "",
            "https://a/other/00",
            "weald://join/00",
            "weald://join/zz112233445566778899aabbccddeeff",
        ] {
            assert!(bad.parse::<InviteLink>().is_err(), "{bad}");
        }
    }

    /// See docs/protocol/invites.md.
    #[test]
    fn the_genesis_fingerprint_is_the_worked_example() {
        let hex: String = genesis_fingerprint(&Identity::from_seed(&[9; 32]).public())
            .0
            .iter()
            .map(|b| format!("{b:02x}"))
            .collect();
        assert_eq!(
            hex,
            "3308908059f399fb6d7b7ffcf02230e564d1d59f5771fffab556967eee30740a"
        );
    }
}
