//! Issuing and administering invites: for authorizers (docs/protocol/invites.md).

use argon2::{Algorithm, Argon2, Params, Version};
use bytes::Bytes;
use drover_wire::cbor::{Reader, Writer};
use drover_wire::id::{GroupId, Hash, PublicKey, Signature, Token};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::invite::{Record, canonical_code, grouped_code};
use drover_wire::weald::invite_admin::{RefreshAnswer, Request};

use crate::clock::now_ms;
use crate::error::Error;
use crate::identity::Identity;
use crate::limits::SEALED_BYTES_MAX;
use crate::random;
use crate::weald::connection::{Exchange, Incoming, encode};
use crate::weald::joining::SealedBundle;

/// The tag of INVITE frames, in both directions.
const INVITE: u8 = 20;

/// The kinds of INVITE request. An answer begins with the kind of its request.
mod kind {
    pub(super) const MAY_INVITE: u8 = 0;
    pub(super) const CREATE: u8 = 1;
    pub(super) const LIST: u8 = 2;
    pub(super) const REVOKE: u8 = 3;
}

/// An invite to be issued. It admits to the groups that it has bundles for, which must include the workspace's root
/// group.
#[derive(Clone, Debug)]
pub struct InviteDraft {
    /// The workspace's root group.
    pub root: GroupId,
    /// How many devices may redeem the invite, 1 to 64.
    pub seats: u8,
    /// Lifetime in milliseconds; seven days is usual.
    pub life_ms: u64,
    /// Capabilities, at most 64, such as `chat.read`.
    pub capabilities: Vec<String>,
    /// The X25519 public key that is derived from the secret in the invite's link. The bundles are encrypted to it.
    pub update_pub: [u8; 32],
    /// One sealed bundle per group, at most 256.
    pub bundles: Vec<SealedBundle>,
}

/// An issued invite. Link and code travel separately; the code is not kept anywhere else.
#[derive(Clone)]
pub struct IssuedInvite {
    /// The invite's token, which goes into the link.
    pub token: Token,
    /// The one-time code for the invited person: twelve symbols, in three blocks of four.
    pub code: String,
    /// Expiry in milliseconds since the Unix epoch.
    pub expires_ms: u64,
}

/// One invite in the relay's list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InviteSummary {
    /// The invite's token.
    pub token: Token,
    /// When the relay stored the invite, in milliseconds since the Unix epoch.
    pub issued_at_ms: u64,
    /// Expiry in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// How many more devices may redeem the invite.
    pub remaining: u8,
    /// How many devices may redeem the invite in total.
    pub seats: u8,
    /// The number of groups that the invite admits to.
    pub scope_count: u64,
    /// `live`, `revoked` or `spent`.
    pub state: String,
}

/// Whether this device may administer invites: whether it is an authorizer now. Cancel-safe.
///
/// # Errors
/// [`Error::Refused`]; connection failures.
pub async fn may_invite(exchange: &mut impl Exchange) -> Result<bool, Error> {
    let answer = ask(exchange, |w| {
        w.array(1).uint(kind::MAY_INVITE);
    })
    .await?;
    read(&answer, kind::MAY_INVITE, |r| r.uint()).map(|yes| yes == 1)
}

/// Issues an invite signed by `issuer`, which has to be the session's device. Hashing the code takes some 20 ms and
/// 19 MiB, on purpose. Not cancel-safe: the invite may be stored although its code is lost.
///
/// # Errors
/// [`Error::ClockSkew`] when the local clock is more than five minutes off; [`Error::Invalid`] for a draft the relay would
/// refuse; [`Error::Refused`], which is `quota/seats_exhausted` with the [limit](crate::Refusal::limit) if the workspace
/// has all the devices that it may have; connection failures.
pub async fn create_invite(
    exchange: &mut impl Exchange,
    issuer: &Identity,
    draft: &InviteDraft,
) -> Result<IssuedInvite, Error> {
    // The offset from the relay's clock is known only while a session is established.
    exchange.clock().ok_or(Error::Lost)?.permits_issuing()?;

    let token = Token(random::bytes());
    // A code has twelve symbols of five bits, so 60 of the 64 random bits are used.
    let code = grouped_code(u64::from_ne_bytes(random::bytes()) >> 4);
    let record = draft.record(issuer, token, &code, now_ms())?;

    let body = record.encode();
    let answer = ask(exchange, |w| {
        w.array(2).uint(kind::CREATE).bytes(&body);
    })
    .await?;
    let stored = read(&answer, kind::CREATE, |r| r.fixed::<16>().copied())?;
    if stored != token.0 {
        return Err(Error::Protocol("invite stored under another token"));
    }

    Ok(IssuedInvite {
        token,
        code,
        expires_ms: record.expires_ms,
    })
}

/// The workspace's invites. Cancel-safe.
///
/// # Errors
/// [`Error::Refused`] with `denied/writer_not_in_access_set` if the device is not an authorizer; connection failures.
pub async fn list_invites(exchange: &mut impl Exchange) -> Result<Vec<InviteSummary>, Error> {
    let answer = ask(exchange, |w| {
        w.array(1).uint(kind::LIST);
    })
    .await?;

    read(&answer, kind::LIST, |r| {
        let count = r.array()?;
        (0..count)
            .map(|_| {
                r.array_of(7)?;
                Ok(InviteSummary {
                    token: Token(*r.fixed()?),
                    issued_at_ms: r.uint()?,
                    expires_ms: r.uint()?,
                    remaining: r.u8()?,
                    seats: r.u8()?,
                    scope_count: r.uint()?,
                    state: String::from_utf8_lossy(r.bytes()?).into_owned(),
                })
            })
            .collect()
    })
}

/// Revokes an invite. Devices that joined with it and are not yet in the access set lose their access. The answer is
/// the same if the token is unknown. Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// As [`list_invites`].
pub async fn revoke_invite(exchange: &mut impl Exchange, token: Token) -> Result<(), Error> {
    let answer = ask(exchange, |w| {
        w.array(2).uint(kind::REVOKE).bytes(token);
    })
    .await?;
    read(&answer, kind::REVOKE, |r| r.fixed::<16>().map(drop))
}

/// As [`offer_bundle`], but succeeds whether or not the relay accepted the bundle.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// As [`offer_bundle`].
pub async fn refresh_bundle(
    exchange: &mut impl Exchange,
    token: Token,
    bundle: &SealedBundle,
) -> Result<(), Error> {
    offer_bundle(exchange, token, bundle).await.map(drop)
}

/// Sends a newer bundle (the encrypted material for joining a group) for one of a live invite's groups, and returns
/// whether the relay accepted it. This is needed after an MLS commit has made the invite's original bundle stale.
/// Joiners are offered the three newest bundles and the original one. Only authorizers may do this.
/// Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Invalid`] for a bundle of 0 or more than 262 144 bytes; [`Error::Refused`]; connection failures.
pub async fn offer_bundle(
    exchange: &mut impl Exchange,
    token: Token,
    bundle: &SealedBundle,
) -> Result<RefreshAnswer, Error> {
    if bundle.ct.is_empty() || bundle.ct.len() > SEALED_BYTES_MAX {
        return Err(Error::Invalid("bundle of 0 or more than 262 144 bytes"));
    }
    let body = Request::Refresh {
        token: &token.0,
        group: &bundle.group.0,
        epoch: bundle.epoch,
        ct: &bundle.ct,
    }
    .encode();

    let answer = exchange
        .exchange(encode(&Frame::Invite { body: &body }), INVITE)
        .await?;
    match answer.frame()? {
        Frame::Invite { body } => RefreshAnswer::decode(body)
            .map_err(|_| Error::Protocol("undecodable answer to an INVITE refresh")),
        _ => Err(Error::Protocol("INVITE refresh not answered")),
    }
}

impl InviteDraft {
    /// Checks the draft against the relay's limits, and returns its signed record.
    fn record(&self, issuer: &Identity, token: Token, code: &str, now_ms: u64) -> Result<Record, Error> {
        let mut bundles: Vec<_> = self
            .bundles
            .iter()
            .map(|b| (b.group, b.epoch, b.ct.to_vec()))
            .collect();
        bundles.sort();
        let scopes: Vec<_> = bundles.iter().map(|(group, ..)| *group).collect();

        let mut caps: Vec<_> = self
            .capabilities
            .iter()
            .map(|cap| cap.as_bytes().to_vec())
            .collect();
        caps.sort();
        caps.dedup();

        if !(1..=64).contains(&self.seats) || self.life_ms == 0 {
            return Err(Error::Invalid("seats outside 1 to 64, or no life"));
        }
        let has_duplicate = scopes.windows(2).any(|pair| pair[0] == pair[1]);
        if scopes.len() > 256 || caps.len() > 64 || has_duplicate {
            return Err(Error::Invalid(
                "too many groups or capabilities, or a group twice",
            ));
        }
        if !scopes.contains(&self.root) {
            return Err(Error::Invalid("the root group is not among the bundles"));
        }
        if bundles
            .iter()
            .any(|(.., ct)| ct.is_empty() || ct.len() > SEALED_BYTES_MAX)
        {
            return Err(Error::Invalid("bundle of 0 or more than 262 144 bytes"));
        }

        // An invite identifies its workspace by the id of the root group. `signed` fills in `issuer` and `sig`.
        let record = Record {
            token,
            workspace: self.root.0,
            issuer: PublicKey([0; 32]),
            issued_at_ms: now_ms,
            expires_ms: now_ms.saturating_add(self.life_ms),
            uses: self.seats,
            code_hash: code_hash(code, &token)?,
            scopes,
            caps,
            update_pub: self.update_pub,
            bundles,
            sig: Signature([0; 64]),
        };
        Ok(record.signed(issuer.key()))
    }
}

/// The hash of a one-time code under its invite's token: Argon2id, 19 456 KiB, two passes, one lane.
///
/// # Errors
/// [`Error::Invalid`] if the text is not a valid code.
pub fn code_hash(code: &str, token: &Token) -> Result<Hash, Error> {
    let symbols = canonical_code(code).ok_or(Error::Invalid("not an invite code"))?;
    let params = Params::new(19_456, 2, 1, Some(32)).map_err(|_| Error::Invalid("argon2 parameters"))?;
    let mut out = [0; 32];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(&symbols, &token.0, &mut out)
        .map_err(|_| Error::Invalid("argon2"))?;
    Ok(Hash(out))
}

async fn ask(
    exchange: &mut impl Exchange,
    write: impl FnOnce(&mut Writer<&mut Vec<u8>>),
) -> Result<Incoming, Error> {
    let mut body = Vec::new();
    write(&mut Writer::new(&mut body));
    let frame: Bytes = encode(&Frame::Invite { body: &body });
    exchange.exchange(frame, INVITE).await
}

/// Reads the answer to an INVITE request, `[kind, field]`, and checks that it is of the expected kind.
fn read<'a, T>(
    answer: &'a Incoming,
    kind: u8,
    field: impl FnOnce(&mut Reader<'a>) -> Result<T, drover_wire::cbor::Error>,
) -> Result<T, Error> {
    const BAD: Error = Error::Protocol("undecodable INVITE answer");
    let Frame::Invite { body } = answer.frame()? else {
        return Err(BAD);
    };

    let mut reader = Reader::new(body);
    let parse = || {
        reader.array_of(2)?;
        let answered = reader.uint()?;
        Ok::<_, drover_wire::cbor::Error>((answered, field(&mut reader)?))
    };
    let (answered, value) = parse().map_err(|_| BAD)?;
    reader.finish().map_err(|_| BAD)?;

    if answered == u64::from(kind) {
        Ok(value)
    } else {
        Err(BAD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples of vectors/weald/invites.json.
    #[test]
    fn the_code_hash_is_the_vectors() {
        let hash = code_hash(
            "28t5-cy4t-qkff",
            &Token([
                0x00, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd, 0xee,
                0xff,
            ]),
        )
        .expect("a code");
        let hex: String = hash.0.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            "c7b6fc098f6ffadaad1246fa8dc141cdf090147325cafc5fd7c49d82235746db"
        );
    }

    #[test]
    fn a_draft_the_relay_would_refuse_is_not_signed() {
        let root = GroupId([7; 32]);
        let good = InviteDraft {
            root,
            seats: 1,
            life_ms: 1000,
            capabilities: vec!["chat.write".into(), "chat.read".into()],
            update_pub: [0; 32],
            bundles: vec![SealedBundle {
                group: root,
                epoch: 1,
                ct: Bytes::from_static(b"sealed"),
            }],
        };
        let record = |draft: &InviteDraft| {
            draft.record(
                &Identity::from_seed(&[1; 32]),
                Token([1; 16]),
                "0000-0000-0000",
                5,
            )
        };
        let made = record(&good).expect("good");
        assert!(made.caps.is_sorted() && made.expires_ms == 1005);
        assert!(
            record(&InviteDraft {
                seats: 0,
                ..good.clone()
            })
            .is_err()
        );
        assert!(
            record(&InviteDraft {
                root: GroupId([8; 32]),
                ..good.clone()
            })
            .is_err()
        );
        let twice = InviteDraft {
            bundles: [good.bundles.clone(), good.bundles.clone()].concat(),
            ..good
        };
        assert!(record(&twice).is_err());
    }
}
