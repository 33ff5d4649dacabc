//! The upgrade from schema 1 or 2, whose one writer held a lease in the `meta` row.
//!
//! The upgrade takes that lease by the rules of the old release, so it cannot run beside an old relay. No record is
//! rewritten, and every step can be repeated after a crash.

use crate::scylla::connection::schema::Schema;
use crate::scylla::connection::statements::VERSION;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::operations::control::directory::Directory;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long the single-writer lease of schemas 1 and 2 must stay unchanged before the upgrade takes it from its holder.
const LEASE: Duration = Duration::from_secs(8);
/// How long a renewal of the single-writer lease of schemas 1 and 2 allows its holder to write. The old release stores
/// the time of the renewal in the column `beat`, so its write timestamps can be this far ahead of that column.
const VALID: Duration = Duration::from_secs(6);
const RENEW_EVERY: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How long this process keeps renewing the old single-writer lease after the upgrade. A relay of the old release may
/// have read the schema version just before the upgrade changed it. Such a relay then finds the lease held, and exits.
const AFTERWARDS: Duration = Duration::from_secs(60);
/// The upper 32 bits of the lease's `holder` while an upgrade holds the lease. Another node that wants to upgrade waits
/// for such a holder, whereas it exits if the holder is a running relay of the old release.
const UPGRADING: i64 = 0x7570_6772;

/// The single-writer lease of schemas 1 and 2, which this process holds during the upgrade.
struct OldLease {
    holder: i64,
    /// The value that this process stores in the lease's `beat` column at each renewal. It doubles as the highest write
    /// timestamp that the upgrade may use. The cluster's nodes later write with timestamps above it, so their writes
    /// supersede the upgrade's, just as the upgrade's supersede the old relay's.
    beat: i64,
    /// Whether a renewal also extends this process's permission to write.
    is_upgrading: bool,
}

/// Returns when the keyspace has the current schema, by this process's work or another's.
pub(super) async fn run(cql: Arc<Cql>, directory: &Directory) -> Result<(), ConnectError> {
    // Raise only the cached version for now, so that the upgrade's own commits do not try to raise the stored one.
    cql.version.fetch_max(VERSION, Relaxed);
    let Some(mut lease) = OldLease::take(&cql).await? else {
        // Another process has upgraded the keyspace meanwhile.
        return cql.prepare_all().await;
    };

    let holder = lease.holder;
    let work = async {
        let connection = cql.connection();
        Schema::new(&connection.session, &cql.options).extend().await?;
        cql.prepare_all().await?;
        // Index the directory's names, and settle those that the old release's interrupted commits left pending.
        directory.recover().await?;
        let raise = Query::RaiseVersion.with((VERSION, holder));
        let is_raised = cql.conditional(&[raise]).await?;
        is_raised.then_some(()).ok_or(ConnectError::InUse)
    };
    let upgraded = tokio::select! {
        biased;
        () = lease.keep(&cql) => Err(ConnectError::InUse),
        upgraded = work => upgraded,
    };

    // `cql.lease` is this process's permission to write, which renewals of the old lease have granted so far. From here
    // on only membership of the cluster may grant it, so end it and stop renewals from extending it.
    lease.is_upgrading = false;
    cql.lease.set_valid_until(0);

    if upgraded.is_ok() {
        tracing::info!("upgraded the keyspace to schema {VERSION}: earlier releases can no longer use it");
        // A relay of the old release that is starting now may have read the old version. Keep the lease held for a
        // while, so that it exits.
        tokio::spawn(async move { timeout(AFTERWARDS, lease.keep(&cql)).await });
    } else {
        // If releasing the lease fails, it runs out by itself.
        let no_holder = None;
        let _ = timeout(RENEW_EVERY, lease.pass_to(&cql, no_holder)).await;
    }
    upgraded
}

impl OldLease {
    /// Waits until the old lease is free or has run out, and takes it. `None` if another process has upgraded the keyspace
    /// meanwhile.
    async fn take(cql: &Cql) -> Result<Option<Self>, ConnectError> {
        let mut seen = None;
        let mut since = Instant::now();
        loop {
            let (version, holder, identity, beat): (Option<i32>, Option<i64>, Option<i64>, Option<i64>) =
                cql.row(Query::Lease.with(())).await?.unwrap_or_default();
            if version >= Some(VERSION) {
                return Ok(None);
            }

            // The lease's holder changes `beat` with every renewal, so a change shows that the holder is running.
            let previous_beat = seen.replace(beat);
            if previous_beat.is_some_and(|previous| previous != beat) {
                // Another upgrade will end, so it is waited for. A relay of the old release keeps the lease for good.
                let is_old_relay = holder.is_some_and(|holder| holder >> 32 != UPGRADING);
                if is_old_relay {
                    return Err(ConnectError::InUse);
                }
                since = Instant::now();
            }

            // No two running processes have the same identity, so a holder with ours is an earlier run that has ended.
            let is_predecessor = identity.is_some() && identity == cql.options.identity;
            if holder.is_none() || is_predecessor || since.elapsed() >= LEASE {
                // An old relay's `beat` is the time of its last renewal, and it may have written for `VALID` after
                // that. The upgrade's timestamps must be higher, or the database would prefer the old relay's writes.
                let floor = beat.unwrap_or(0) + VALID.as_micros() as i64;
                let lease = Self {
                    // The upper half identifies an upgrade, and the random lower half this process.
                    holder: (UPGRADING << 32) | (cql.unique()? & 0xffff_ffff),
                    // The upgrade stores the highest timestamp that it may use, so that later writers start above it.
                    beat: cql.timestamps.next_ceiling(cql.time.wall_us().max(floor), LEASE),
                    is_upgrading: true,
                };

                let sent_ms = cql.time.boot_ms();
                let values = (
                    lease.holder,
                    cql.options.identity,
                    lease.beat,
                    holder,
                    beat,
                    version,
                );
                if cql.conditional(&[Query::TakeLease.with(values)]).await? {
                    lease.allow_writes(cql, sent_ms);
                    cql.timestamps.rise_above(floor);
                    return Ok(Some(lease));
                }
            }

            sleep(POLL_EVERY).await;
        }
    }

    /// Keeps renewing the lease, and returns only when another process has taken it.
    async fn keep(&mut self, cql: &Cql) {
        loop {
            sleep(RENEW_EVERY).await;
            let sent_ms = cql.time.boot_ms();
            match self.pass_to(cql, Some(self.holder)).await {
                Ok(true) if self.is_upgrading => self.allow_writes(cql, sent_ms),
                Ok(false) => return,
                _ => {}
            }
        }
    }

    /// Permits this process to write until `VALID` after `sent_ms`, which is when it sent the request that took or
    /// renewed the lease. Call this only once that request has succeeded.
    fn allow_writes(&self, cql: &Cql, sent_ms: u64) {
        cql.timestamps.set_ceiling(self.beat);
        cql.lease.set_valid_until(sent_ms + VALID.as_millis() as u64);
    }

    /// Stores `holder` as the lease's holder, with a higher `beat` as a sign of life; `None` releases the lease.
    /// Returns whether this process still held the lease.
    async fn pass_to(&mut self, cql: &Cql, holder: Option<i64>) -> Result<bool> {
        self.beat = cql
            .timestamps
            .next_ceiling(cql.time.wall_us(), LEASE)
            .max(self.beat + 1);
        cql.conditional(&[Query::RenewLease.with((holder, self.beat, self.holder))])
            .await
    }
}
