//! A push notification for an absent device, as [`wake`](crate::core::effects::ThreadEffects::wake) takes it.

use drover_storage::RealmId;
use std::fmt;

/// An opaque device handle, issued by the push gateway (ringer). It never appears in output.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WakeHandle(pub [u8; 16]);

impl fmt::Debug for WakeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// What a device is woken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Category {
    /// A call was offered.
    Call,
    /// The relay has accepted a handshake message for a group.
    Handshake,
    /// An envelope was newly stored.
    Message,
}

impl Category {
    /// The category's bit in a registration's mask.
    pub const fn bit(self) -> u8 {
        match self {
            Self::Message => 1,
            Self::Call => 2,
            Self::Handshake => 4,
        }
    }

    /// The category's name in a request to the push gateway (ringer).
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Call => "call",
            Self::Handshake => "handshake",
        }
    }
}

/// One absent device to be woken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wake {
    /// The realm that holds the device's push registration. The registration is deleted if the push gateway no longer
    /// knows the handle.
    pub realm: RealmId,
    /// The opaque name under which the push gateway knows the device.
    pub handle: WakeHandle,
    /// The reason for the wake.
    pub category: Category,
}
