//! Builds the store request of a batch.

use crate::weald::ids::RealmIdx;
use crate::weald::realm::loads::Loads;
use drover_storage::RealmId;
use drover_storage::stream::Part;

/// An append request being built: one part for each realm.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) realms: Vec<RealmIdx>,
    pub(crate) parts: Vec<Part>,
}

impl Parts {
    /// The request's entry for the realm `realm_idx`, which collects its appends and deletions. It is added if there is
    /// none yet.
    pub(crate) fn of(&mut self, realm_idx: RealmIdx, id: &RealmId, loads: &Loads) -> &mut Part {
        let at = match self.realms.iter().rposition(|realm| *realm == realm_idx) {
            Some(at) => at,
            None => {
                self.realms.push(realm_idx);
                self.parts
                    .push(Part::new(id.clone(), loads.generation(realm_idx)));
                self.parts.len() - 1
            }
        };
        &mut self.parts[at]
    }
}
