//! The first invites of new workspaces. Hashing an invite's code takes longer than most tests, so they share them.

use drover_engine::weald::bootstrap::{self, Minted};
use drover_storage::RealmId;
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, OnceLock};

/// The arguments of [`mint`], and how many calls its test has made before.
#[derive(Eq, Hash, PartialEq)]
struct Call {
    realm: RealmId,
    now_ms: u64,
    first: bool,
    number: usize,
}

static MINTED: LazyLock<Mutex<HashMap<Call, Arc<OnceLock<Minted>>>>> = LazyLock::new(Mutex::default);

thread_local! {
    static CALLS: Cell<usize> = const { Cell::new(0) };
}

/// Like [`bootstrap::mint`]. No test gets the same invite twice, but another test may have had it.
pub(super) fn mint(realm: &RealmId, now_ms: u64, first: bool) -> Minted {
    let call = Call {
        realm: realm.clone(),
        now_ms,
        first,
        number: CALLS.replace(CALLS.get() + 1),
    };
    let minted = MINTED.lock().unwrap().entry(call).or_default().clone();
    minted
        .get_or_init(|| bootstrap::mint(realm, now_ms, first).expect("a mint"))
        .clone()
}
