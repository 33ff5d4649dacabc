//! The first invites of new workspaces, and the checks of codes. Hashing a code takes longer than most tests, so they
//! share the results.

use drover_engine::WallTime;
use drover_engine::core::effects::SlowCheck;
use drover_engine::weald::bootstrap::{self, Minted};
use drover_engine::weald::code;
use drover_engine::weald::code::CodeCheck;
use drover_storage::RealmId;
use std::any::Any;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, OnceLock};

/// The arguments of [`mint`], and how many calls its test has made for that realm before.
#[derive(Eq, Hash, PartialEq)]
struct Call {
    realm: RealmId,
    now: WallTime,
    first: bool,
    number: usize,
}

/// The check of an invite's code that a shard has offloaded. No protocol has another kind.
pub(crate) fn code_check(check: Box<dyn SlowCheck>) -> CodeCheck {
    *(check as Box<dyn Any>).downcast().expect("the check of a code")
}

/// The code, the token and the hash of a [`CodeCheck`].
type Check = ([u8; 12], [u8; 16], [u8; 32]);

/// Results by their arguments. A test waits for another only if both need the same one.
type Results<Key, Value> = LazyLock<Mutex<HashMap<Key, Arc<OnceLock<Value>>>>>;

static MINTED: Results<Call, Minted> = LazyLock::new(Mutex::default);
static VERDICTS: Results<Check, bool> = LazyLock::new(Mutex::default);

thread_local! {
    static CALLS: RefCell<Vec<RealmId>> = const { RefCell::new(Vec::new()) };
}

/// Like [`bootstrap::mint`]. No test gets the same invite twice without [`reuse_invites`], but another test may have had it.
pub(crate) fn mint(realm: &RealmId, now: WallTime, first: bool) -> Minted {
    let number = CALLS.with_borrow(|calls| calls.iter().filter(|it| *it == realm).count());
    CALLS.with_borrow_mut(|calls| calls.push(realm.clone()));
    let call = Call {
        realm: realm.clone(),
        now,
        first,
        number,
    };
    let minted = MINTED.lock().unwrap().entry(call).or_default().clone();
    minted
        .get_or_init(|| bootstrap::mint(realm, now, first).expect("a mint"))
        .clone()
}

/// Lets the calling test get its earlier invites again, which saves hashing. It must have no world left that holds them.
pub fn reuse_invites() {
    CALLS.set(Vec::new());
}

/// Like [`code::matches`], which runs once for each check that any test makes.
pub(crate) fn matches(check: &CodeCheck) -> bool {
    let key = (check.code, check.token, check.code_hash);
    let verdict = VERDICTS.lock().unwrap().entry(key).or_default().clone();
    *verdict.get_or_init(|| code::matches(check))
}
