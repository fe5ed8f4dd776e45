//! Tests of the datastore's quota: which writes it admits, and how it counts writes in flight.
//!
//! A namespace may hold at most a multiple of the space that is still free. The multiple depends on
//! the write's *priority*, and on whether the namespace is the largest one:
//!
//! ```text
//!                      Ordinary  Small  Healing  Status  System
//! largest namespace           4      5        9      19      19
//! any other                  20     22       25      30      30
//! ```
//!
//! With a quota of 100, a lone namespace's `Ordinary` writes thus stop at 80, with 20 free.

use super::limit::Priority::{self, Healing, Ordinary, Small, Status, System};
use super::*;
use caravel_api::{Encoded, Key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

const MB: usize = 1_000_000;
const LIMIT: Limit = Limit {
    bytes: 10_000_000,
    baseline: 0,
    servers: 1,
};

/// An object with `bytes` of data, and its key. `collection` is `GROUP/RESOURCE`, or
/// `GROUP/RESOURCE/NAMESPACE`.
fn object(collection: &str, bytes: usize, is_terminating: bool) -> (Key, Encoded) {
    let key = Key::from(format!("/registry/{collection}/name"));
    let mut json =
        json!({"metadata": {"namespace": key.object().namespace}, "data": "x".repeat(bytes)});
    if is_terminating {
        json["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    }
    (key, Encoded::new(json.to_string()).unwrap())
}

fn create_txn(collection: &str, bytes: usize) -> Txn {
    let (key, object) = object(collection, bytes, false);
    Txn::create(key, object)
}

#[test]
fn only_growth_is_limited_and_large_objects_of_clients_get_no_priority() {
    use Author::{Client, Controller, Node, Server};
    let lease = "coordination.k8s.io/leases/a";
    // An object is given by its bytes of data, and by whether it is terminating.
    let live = |bytes: usize| (bytes, false);
    let terminating = |bytes: usize| (bytes, true);
    // The columns are the author, the collection, the old object, the new object, and the expected
    // priority, which is `None` if the write is always admitted.
    #[rustfmt::skip]
    let cases = [
        (Client, "core/secrets/a", None, live(0), Some(Ordinary)),
        (Client, "core/secrets/a", Some(live(MB)), live(MB), None),
        (Client, "core/secrets/a", Some(live(0)), live(100), Some(Small)),
        (Client, "core/secrets/a", Some(live(0)), live(MB), Some(Ordinary)),
        // Only the write that begins a deletion is exempt, and not every terminating object.
        (Client, "core/pods/a", Some(live(0)), terminating(500), None),
        (Client, "core/pods/a", Some(terminating(0)), terminating(MB), Some(Ordinary)),
        (Client, "core/pods/a", None, terminating(0), Some(Ordinary)),
        // A Lease is charged a minimum size, so growth below that size adds nothing.
        (Client, lease, None, live(500), Some(Small)),
        (Client, lease, Some(live(500)), live(1500), None),
        (Client, lease, Some(live(500)), live(MB), Some(Ordinary)),
        (Client, lease, None, live(MB), Some(Ordinary)),
        (Client, "core/resourcequotas/a", None, live(500), Some(Status)),
        (Client, "core/secrets/kube-system", None, live(500), Some(System)),
        (Client, "core/secrets/kube-system", None, live(MB), Some(Ordinary)),
        (Client, "core/namespaces", None, live(0), Some(Small)),
        (Controller, "core/pods/a", None, live(20_000), Some(Healing)),
        (Controller, "core/pods/a", Some(terminating(0)), terminating(500), Some(Status)),
        (Controller, "core/nodes", Some(live(0)), live(500), Some(System)),
        // Nothing depends on Events, so they get the lowest priority from any author.
        (Controller, "core/events/kube-system", None, live(0), Some(Ordinary)),
        (Node, "core/events/a", None, live(0), Some(Ordinary)),
        (Node, "core/pods/a", Some(live(0)), live(20_000), Some(Status)),
        (Node, "core/nodes", None, live(20_000), Some(System)),
        (Server, "core/services/default", None, live(500), None),
    ];
    for (author, collection, old, new, expected) in cases {
        let build = |(bytes, is_terminating)| object(collection, bytes, is_terminating);
        let (key, encoded) = build(new);
        let snapshot = Snapshot::detached(old.map(build));
        let growth = Growth::of(&Txn::create(key, encoded), author, &snapshot);
        assert_eq!(
            growth.map(|growth| growth.priority),
            expected,
            "{author:?} {collection} {old:?} {new:?}"
        );
    }
}

#[test]
fn the_datastore_quota_rejects_writes_of_the_largest_namespace_first() {
    // The columns are the size of the largest namespace, the size of all objects, the size of all
    // objects when the quota took effect (`baseline`), and the priorities with which the largest
    // namespace may still write. Sizes are percentages of the quota.
    #[rustfmt::skip]
    let cases: [(u64, u64, u64, &[Priority]); 9] = [
        (80, 80, 0, &[Ordinary, Small, Healing, Status, System]),
        (81, 81, 0, &[Small, Healing, Status, System]),
        // 10 is free, and 60 exceeds 5 x 10 (`Small`) but not 9 x 10 (`Healing`).
        (60, 90, 0, &[Healing, Status, System]),
        (30, 90, 0, &[Ordinary, Small, Healing, Status, System]),
        // `System` writes have a quota of 105.
        (86, 96, 0, &[System]),
        (10, 96, 0, &[Ordinary, Small, Healing, Status, System]),
        (1, 105, 0, &[]),
        // With a baseline of 200, the priorities above `Ordinary` have a quota of 250.
        (205, 205, 200, &[Small, Healing, Status, System]),
        (250, 250, 200, &[]),
    ];
    for (largest_size, total, baseline, expected) in cases {
        let limit = Limit {
            bytes: 100,
            baseline,
            ..LIMIT
        };
        let mut allowed = vec![Ordinary, Small, Healing, Status, System];
        // The writer is itself the largest namespace.
        let largest = || largest_size;
        allowed.retain(|priority| limit.allows(*priority, largest_size, total, largest));
        assert_eq!(allowed, expected, "{largest_size} {total} {baseline}");
    }
}

/// Grows `namespace` by as much as the limit allows, up to `wanted`, and returns the bytes added.
fn grow(sizes: &mut [u64], namespace: usize, priority: Priority, wanted: u64) -> u64 {
    let mut added = 0;
    // Try each power of two, from the largest to the smallest, as in a binary search.
    for step in (0..24).rev().map(|power| 1 << power) {
        let largest = || sizes.iter().copied().max().unwrap();
        let total = sizes.iter().sum::<u64>() + step;
        if added + step <= wanted && LIMIT.allows(priority, sizes[namespace] + step, total, largest)
        {
            sizes[namespace] += step;
            added += step;
        }
    }
    added
}

/// However much one namespace writes with high priorities, smaller namespaces can still make
/// `Ordinary` writes.
#[test]
fn high_priority_writes_of_one_namespace_do_not_block_ordinary_writes_of_smaller_ones() {
    const TENANT_PRIORITIES: [Priority; 4] = [Ordinary, Small, Healing, Status];
    for seed in 0..500 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut sizes = vec![0; random.random_range(2..6)];
        for _ in 0..random.random_range(1..20) {
            let writer = random.random_range(0..sizes.len());
            let priority = TENANT_PRIORITIES[random.random_range(0..TENANT_PRIORITIES.len())];
            let added = grow(
                &mut sizes,
                writer,
                priority,
                random.random_range(0..LIMIT.bytes / 2),
            );
            assert!(sizes.iter().sum::<u64>() < LIMIT.bytes, "{seed}");
            if added == 0 {
                continue;
            }
            // `ordinary_limit` is a lower bound of 20 x free, the size up to which a smaller
            // namespace may make `Ordinary` writes. The write was admitted, so the writer holds at
            // most 19 x free if it is the largest namespace, and else at most 30 x free. So
            // 20 x free is at least the writer's size in the first case, and 20/30 of it otherwise.
            let is_largest = sizes.iter().all(|size| *size <= sizes[writer]);
            let ordinary_limit = if is_largest {
                sizes[writer]
            } else {
                sizes[writer] / 3 * 2
            };
            for other in (0..sizes.len()).filter(|other| sizes[*other] < ordinary_limit) {
                // Each byte that `other` adds raises its size by 1, and lowers 20 x free by 20. So
                // it must be able to grow by 1/21 of the gap between the two.
                let wanted = (ordinary_limit - sizes[other]) / 21;
                let room = grow(&mut sizes.clone(), other, Ordinary, wanted);
                assert_eq!(room, wanted, "{seed}: {other} after {writer} in {sizes:?}");
            }
        }
    }
}

#[test]
fn each_higher_priority_gives_a_smaller_namespace_more_room() {
    let (largest, smaller) = (0, 1);
    let mut sizes = [0, 0];
    grow(&mut sizes, largest, Status, u64::MAX);
    for priority in [Ordinary, Small, Healing, Status, System] {
        assert!(
            grow(&mut sizes, smaller, priority, u64::MAX) > 0,
            "{priority:?}"
        );
    }
}

/// Writes in flight count against the quota, so concurrent writers cannot exceed it together.
#[test]
fn concurrent_writers_cannot_exceed_the_datastore_quota() {
    let txn = create_txn("core/secrets/a", MB);
    // `expected` is the number of 1 MB writes that one server admits at the same time. A lone
    // namespace may fill just under 8 of the 10 MB. With three servers, each write in flight counts
    // three times, so the third write needs 2 x 3 + 1 MB, and a fourth would need 10 MB.
    for (servers, expected) in [(1, 7), (3, 3)] {
        let quota = DatastoreQuota::default();
        quota.set(Limit { servers, ..LIMIT });
        let reserve = |txn| quota.reserve(txn, Author::Client, || Snapshot::detached([]));
        let reserve_20_writes = || Vec::from_iter((0..20).filter_map(|_| reserve(&txn).ok()));
        // These reservations are dropped at once, as if their writes had failed. That must release
        // their space.
        assert_eq!(reserve_20_writes().len(), expected);
        // These writes are committed, but this server has not applied them yet. Their space stays
        // reserved, so another large write is told to retry (429).
        for reservation in reserve_20_writes() {
            reservation.keep_until(Revision(1));
        }
        assert_eq!(reserve(&txn).err().map(|error| error.code), Some(429));
        let small = create_txn("core/secrets/b", 1000);
        assert!(reserve(&small).is_ok());

        // Once the writes are applied, their reservations are released, and the large write is
        // refused for lack of space (507).
        let applied = Snapshot::detached([object("core/configmaps/a", 7 * MB, false)]);
        let refused = quota.reserve(&txn, Author::Client, || applied.clone());
        assert_eq!(refused.err().map(|error| error.code), Some(507));
        let ledger = quota.0.lock();
        assert_eq!((ledger.total, ledger.namespaces.len()), (0, 0));
    }
}
