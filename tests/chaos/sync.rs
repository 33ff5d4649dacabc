//! After a failed sync nothing more is acknowledged and the process exits with 69. The next start rewrites the
//! unconfirmed data.

use crate::ledger::{Fate, Ledger, OPEN_BUDGETS};
use drover_test_support::faults::{Faults, until};
use drover_test_support::runs::usual_or_long;
use drover_test_support::wait::Wait;

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failed_sync_nothing_is_acknowledged() {
    let cases = [
        // The second one would succeed, and mean nothing.
        "sync EIO times 1 in /store/",
        "sync ENOSPC times 1 in .seg",
        "sync EIO in /store/",
        "sync EIO skip 5 times 1 in .seg",
        "sync EDQUOT times 1 in .seg",
    ];
    for words in cases.into_iter().take(usual_or_long(2, cases.len())) {
        let faults = Faults::new();
        let mut relay = faults.start(&OPEN_BUDGETS);
        let mut ledger = Ledger::open(&relay).await;
        for _ in 0..10 {
            assert_eq!(ledger.send(&relay, 5_000).await, Fate::Acknowledged);
        }
        faults.begin(words);
        let mut refused = 0;
        let send_and_look = async || {
            // Looked at before the SEND: what is acknowledged then was synced before the fault or not at all.
            let hit = faults.has_hit();
            let fate = ledger.send(&relay, 5_000).await;
            if hit {
                assert_ne!(
                    fate,
                    Fate::Acknowledged,
                    "{words}: acknowledged after a failed sync"
                );
                refused += 1;
            }
            relay.child.try_wait().unwrap().ok_or(words)
        };
        let wait = usual_or_long(Wait::USUAL.every_ms(10), Wait::BUSY);
        let ended = wait.eventually(send_and_look).await;
        assert!(faults.has_hit() && refused > 0, "{words}");
        assert_eq!(ended.code(), Some(69), "{words}");
        faults.end();
        relay.kill_and_restart();
        ledger.check(&relay).await;
        ledger.send_until_acknowledged(&relay).await;
        ledger.check(&relay).await;
    }
}

/// As long as syncs fail no start succeeds, since what the last one could not sync has to be.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_can_not_sync_is_refused_and_says_why() {
    let faults = Faults::new();
    let mut relay = faults.start(&OPEN_BUDGETS);
    let mut ledger = Ledger::open(&relay).await;
    assert_eq!(ledger.send(&relay, 5_000).await, Fate::Acknowledged);
    faults.begin("sync EIO in .seg");
    while ledger.send(&relay, 5_000).await == Fate::Acknowledged {}
    until("the end of the process", || {
        relay.child.try_wait().unwrap().is_some()
    })
    .await;
    let (code, said) = relay.kill_and_fail_to_start();
    assert_eq!(code, Some(69), "{said}");
    assert!(said.contains(".seg") && said.contains("os error 5"), "{said}");
    faults.end();
    relay.kill_and_restart();
    ledger.check(&relay).await;
    ledger.send_until_acknowledged(&relay).await;
}

/// A failed write to the control store is undone and passes. After a failed sync the commit may be only in the page
/// cache, so the next start must write it again.
#[tokio::test(flavor = "multi_thread")]
async fn the_control_store_tells_a_failed_write_from_a_failed_sync() {
    let faults = Faults::new();
    let mut relay = faults.start(&[]);
    let creates = |name| {
        relay
            .prepare(&["workspace", "new", name])
            .output()
            .unwrap()
            .status
            .success()
    };
    faults.begin("write ENOSPC half in .jnl");
    assert!(!creates("refused.example"));
    faults.end();
    until("readiness", || {
        relay.private("/readyz").starts_with("HTTP/1.1 200")
    })
    .await;
    assert!(creates("kept.example"));

    faults.begin("sync EIO in .jnl");
    assert!(!creates("unknown.example"));
    assert_eq!(relay.child.wait().unwrap().code(), Some(69));
    faults.begin("write EIO in .jnl");
    assert_eq!(relay.kill_and_fail_to_start().0, Some(69));
    faults.end();
    relay.restart();
    assert!(relay.command(&["workspace", "list"]).contains("kept.example"));
}
