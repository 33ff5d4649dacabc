//! Key material that the relay stores but cannot read: one-time key packages in each device's list (its queue of unused
//! packages), and group secrets sealed for recovery.

use bytes::Bytes;
use drover_wire::id::PublicKey;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{BytesListBuf, FRAME_BYTES_MAX, Frame, Keys};
use drover_wire::weald::wrap::Wrap;

use crate::error::Error;
use crate::limits::{KEY_FETCH_MAX, KEY_PACKAGE_BYTES_MAX, SEALED_BYTES_MAX};
use crate::weald::connection::{Exchange, encode};

const WRAP: u8 = 16;
const KEYS: u8 = 22;

/// Atomically adds key packages to this device's list for 90 days, and returns how many it now holds. The limit is 100.
/// Needs protocol version 2.
///
/// A publish whose answer was lost may have been stored, and sending it again stores it twice. So first check
/// whether the number of stored packages has grown: see [`crate::SessionInfo::key_packages_remaining`] of the next
/// session. Not cancel-safe: cancelling loses the answer in the same way.
///
/// # Errors
/// [`Error::Invalid`] for a package over 131 072 bytes, or packages that together don't fit into one frame;
/// [`Error::Refused`] with `quota/seats_exhausted` for a full list; connection failures.
pub async fn publish_key_packages<T: AsRef<[u8]>>(
    exchange: &mut impl Exchange,
    packages: &[T],
) -> Result<u32, Error> {
    if packages
        .iter()
        .any(|package| package.as_ref().len() > KEY_PACKAGE_BYTES_MAX)
    {
        return Err(Error::Invalid("key package over 131 072 bytes"));
    }

    let list: BytesListBuf = packages.iter().collect();
    let frame = encode(&Frame::Keys(Keys::Publish {
        packages: list.as_list(),
    }));
    if frame.len() > FRAME_BYTES_MAX {
        return Err(Error::Invalid("key packages that don't fit into one frame"));
    }

    let answer = exchange.exchange(frame, KEYS).await?;
    match answer.frame()? {
        Frame::Keys(Keys::Published { remaining }) => Ok(remaining),
        _ => Err(Error::Protocol("KEYS publish not answered")),
    }
}

/// Takes up to `count` key packages, 1 to 8, from a device's list, oldest first. None is served twice. The result is
/// empty if the list is empty. Not cancel-safe: the packages in the answer are lost.
///
/// # Errors
/// [`Error::Invalid`] for another count; [`Error::Refused`] with `denied/writer_not_in_access_set` for a device that is
/// not in the session's workspace; connection failures.
pub async fn fetch_key_packages(
    exchange: &mut impl Exchange,
    device: PublicKey,
    count: u8,
) -> Result<Vec<Bytes>, Error> {
    if !(1..=KEY_FETCH_MAX).contains(&count) {
        return Err(Error::Invalid("count outside 1 to 8"));
    }

    let frame = encode(&Frame::Keys(Keys::Fetch { device, count }));
    let answer = exchange.exchange(frame, KEYS).await?;
    match answer.frame()? {
        Frame::Keys(Keys::None) => Ok(Vec::new()),
        Frame::Keys(Keys::Bundles { packages }) if packages.len() <= usize::from(count) => {
            Ok(packages.iter().map(|package| answer.share(package)).collect())
        }
        _ => Err(Error::Protocol("KEYS fetch not answered")),
    }
}

/// The outcome of storing a wrap, which is a group secret that is encrypted to a recovery key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrapStored {
    /// The wrap is now current. The one it replaced is kept for 30 days.
    Now,
    /// The relay already has a wrap of this epoch or a later one under the same tag. The value is the stored epoch, if
    /// the relay named it. Repeating a wrap whose acknowledgement was lost also gives this result.
    NotNewer(Option<u64>),
}

/// Stores a wrap, which is a group secret that is encrypted to a recovery key, under the wrap's tag. The protocol has
/// no request that reads it back. Devices recover from the copies in the group's log,
/// [`crate::weald::payload::RecoveryWrap`]. Cancel-safe, but a cancelled request may still take effect.
///
/// # Errors
/// [`Error::Invalid`] for a ciphertext of 0 or more than 262 144 bytes; [`Error::Refused`]; connection failures.
pub async fn store_wrap(exchange: &mut impl Exchange, wrap: &Wrap<'_>) -> Result<WrapStored, Error> {
    if wrap.ct.is_empty() || wrap.ct.len() > SEALED_BYTES_MAX {
        return Err(Error::Invalid("wrap of 0 or more than 262 144 bytes"));
    }

    let frame = encode(&Frame::Wrap { body: &wrap.encode() });
    let answer = match exchange.exchange(frame, WRAP).await {
        Err(Error::Refused(refusal)) if refusal.code == Code::WrapNotNewer => {
            return Ok(WrapStored::NotNewer(refusal.limit()));
        }
        answer => answer?,
    };
    match answer.frame()? {
        Frame::Wrap { body } if body == wrap.tag.0 => Ok(WrapStored::Now),
        _ => Err(Error::Protocol("WRAP not acknowledged")),
    }
}
