//! Fills in what a shard knows of the rows of a listing. It loads nothing, and adds no realm.

use crate::core::Mail;
use crate::weald::context::Reply;
use crate::weald::realm::figures::{Contents, Version};
use crate::weald::tenant::rows::{Row, Unlisted};
use crate::weald::{Posted, Weald};

impl Row {
    /// The mail for the shard of these rows. It fills them all in one turn.
    pub fn mail(rows: Vec<Self>, reply: Reply<Vec<Self>>) -> Mail {
        Posted::Rows(rows, reply).into()
    }
}

impl Weald {
    pub(crate) fn fill_row(&mut self, row: &mut Row) {
        let Some(generation) = self.env.serving(&row.realm) else {
            let is_held = self.env.holds.has(&row.realm);
            row.unlisted = Some(if is_held {
                Unlisted::Absent
            } else {
                Unlisted::Elsewhere
            });
            return;
        };
        let mut version = Version {
            generation,
            holds: 0,
            loads: 0,
        };
        let Some(realm_idx) = self.realms.find(&row.realm) else {
            return row.has_version(version);
        };
        let (io, realm) = (&self.loads.io[realm_idx], self.realms.get(realm_idx));
        (version.holds, version.loads) = (io.holds, (io.loads as u32) << 1 | u32::from(realm.is_some()));
        row.has_version(version);
        if let Some(realm) = realm {
            row.contents = Some(Contents::of(realm, self.env.directory.group_count(&realm.id)));
        }
        self.tenants
            .fill(row, realm_idx, generation, self.env.now.mono_ms);
    }
}
