//! Points in time, with one type for each clock.
//!
//! Both clocks count milliseconds, but from different origins, and only the wall clock can jump. So neither type
//! converts to the other. A length of time is a plain `u64`, whose name ends in `_ms`.
//!
//! ```
//! use drover_media::time::MonoTime;
//!
//! let began_at = MonoTime::from_ms(1_000);
//! let due_at = began_at + 250;
//! assert!(began_at < due_at);
//! assert_eq!(due_at.ms_since(began_at), 250);
//! assert_eq!(began_at.ms_since(due_at), 0);
//! ```
//!
//! Points on different clocks cannot be compared:
//!
//! ```compile_fail,E0308
//! use drover_media::time::{MonoTime, WallTime};
//!
//! let is_earlier = MonoTime::ZERO < WallTime::ZERO;
//! ```

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

/// Defines the type of one clock. Its operators overflow as those of `u64` do, and it prints as the bare number.
macro_rules! point_in_time {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// The clock's origin.
            pub const ZERO: Self = Self(0);
            /// A point that the clock never reaches.
            pub const MAX: Self = Self(u64::MAX);

            /// The point that lies `ms` milliseconds after the clock's origin.
            #[inline]
            pub const fn from_ms(ms: u64) -> Self {
                Self(ms)
            }

            /// The milliseconds since the clock's origin, for the wire, records, logs and metrics.
            #[inline]
            pub const fn as_ms(self) -> u64 {
                self.0
            }

            /// The milliseconds from `earlier` to this point, or zero if `earlier` is in fact later.
            #[inline]
            pub const fn ms_since(self, earlier: Self) -> u64 {
                self.0.saturating_sub(earlier.0)
            }

            /// The point `ms` milliseconds later, but at most [`Self::MAX`].
            #[inline]
            pub const fn saturating_add(self, ms: u64) -> Self {
                Self(self.0.saturating_add(ms))
            }

            /// The point `ms` milliseconds earlier, but at least [`Self::ZERO`].
            #[inline]
            pub const fn saturating_sub(self, ms: u64) -> Self {
                Self(self.0.saturating_sub(ms))
            }

            /// The point `ms` milliseconds earlier, or `None` if that is before the clock's origin.
            #[inline]
            pub fn checked_sub(self, ms: u64) -> Option<Self> {
                self.0.checked_sub(ms).map(Self)
            }
        }

        impl Add<u64> for $name {
            type Output = Self;

            #[inline]
            fn add(self, ms: u64) -> Self {
                Self(self.0 + ms)
            }
        }

        impl AddAssign<u64> for $name {
            #[inline]
            fn add_assign(&mut self, ms: u64) {
                self.0 += ms;
            }
        }

        impl Sub<u64> for $name {
            type Output = Self;

            #[inline]
            fn sub(self, ms: u64) -> Self {
                Self(self.0 - ms)
            }
        }

        impl Sub for $name {
            type Output = u64;

            #[inline]
            fn sub(self, earlier: Self) -> u64 {
                self.0 - earlier.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

point_in_time! {
    /// A point on the monotonic clock, in milliseconds. The shards share one origin, which is when the process began, so
    /// it means nothing to another process. A throttle outside the shards may count from its own start instead.
    MonoTime
}

point_in_time! {
    /// A point on the wall clock, in Unix milliseconds. That clock can be set forward or back.
    WallTime
}
