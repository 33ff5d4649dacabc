//! Behaviour of the engine, rule by rule, with virtual time and the real embedded store. There is one module per area,
//! and each test's name or comment states the rule that it checks. The shards run on the host in `tests/host`.
#![expect(clippy::unwrap_used, unreachable_pub)]

mod protocols;

mod cases {
    mod access;
    mod admission;
    mod blobs;
    mod calls;
    mod collector;
    mod commits;
    mod costs;
    mod crash;
    mod dropping;
    mod failover;
    mod handshake_cache;
    mod handshake_order;
    mod history;
    mod id_files;
    mod invites;
    mod joining;
    mod keys;
    mod layers;
    mod map_form;
    mod neighbours;
    mod nodes;
    mod orphaned_invites;
    mod overdue;
    mod quotas;
    mod recovery;
    mod retention;
    mod seats;
    mod sending;
    mod shares;
    mod slow;
    mod states;
    mod subscribing;
    mod sweeps;
    mod tenants;
    mod wake;
    mod wraps;
}
