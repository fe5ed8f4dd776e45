//! Tests that indexes and views (aggregates over all objects of a kind) give the same results as
//! plain scans, and that their work does not grow with the number of objects.
//!
//! An index maps each object to its *terms*, the strings by which the object can be looked up.
//! `maintain_views(n)` updates all views, and drops those that were not read in its last `n` calls.

use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::{Encoded, Key, Kind};
use k8s_openapi::api::core::v1::Pod;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::{Change, Entry, Expect, Index, Snapshot, State, Txn, View, visits};

static BY_HOSTNAME: Index<Pod> = Index::new(|pod| {
    let hostname = pod.spec.as_ref().and_then(|spec| spec.hostname.clone());
    hostname.into_iter().collect()
});

/// A view of the total bytes of all pods. It also counts the calls of `add`.
#[derive(Clone, Default)]
struct Bytes {
    total: usize,
    additions: usize,
}

impl View for Bytes {
    type Kind = Pod;

    fn add(&mut self, entry: &Arc<Entry>) {
        self.total += entry.json.len();
        self.additions += 1;
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.total -= entry.json.len();
    }
}

fn apply(state: &mut State, change: Change) {
    state
        .apply(&Txn::new().with(change), &mut Vec::new())
        .unwrap();
}

fn put(state: &mut State, key: Key, labels: &str, hostname: &str) {
    let json =
        format!(r#"{{"metadata":{{"labels":{{{labels}}}}},"spec":{{"hostname":{hostname}}}}}"#);
    let object = Encoded::new(json).unwrap();
    apply(
        state,
        Change::Put {
            key,
            expect: Expect::Any,
            object,
        },
    );
}

fn snapshot(state: &State) -> Snapshot {
    Snapshot::new(Arc::new(state.clone()))
}

fn keys<'a>(entries: impl Iterator<Item = &'a Arc<Entry>>) -> Vec<Key> {
    entries.map(|entry| entry.key.clone()).collect()
}

fn change_something(state: &mut State, random: &mut StdRng) {
    let namespace = ["a", "ab", "b"][random.random_range(0..3)];
    let key = Pod::resource_type().key(namespace, &format!("p{}", random.random_range(0..150)));
    if random.random_bool(0.25) {
        return apply(
            state,
            Change::Delete {
                key,
                expect: Expect::Any,
            },
        );
    }
    // Each label gets the value 0, 1 or 2, or is left out.
    let labels: Vec<String> = ["x", "y", "z"]
        .iter()
        .map(|label| (label, random.random_range(0..4)))
        .filter(|(_, value)| *value < 3)
        .map(|(label, value)| format!(r#""{label}":"{value}""#))
        .collect();
    // The hostname `[]` makes the pod undecodable.
    let hostname = [r#""h0""#, r#""h1""#, r#""h10""#, "null", "[]"][random.random_range(0..5)];
    put(state, key, &labels.join(","), hostname);
}

/// Asserts that each kind of indexed query returns the same objects as a scan.
fn compare(snapshot: &Snapshot) {
    let has = |entry: &Arc<Entry>, term: &str| BY_HOSTNAME.terms(entry) == [term];
    let all = Pod::resource_type().prefix(None);
    for namespace in [None, Some("a"), Some("c")] {
        let range = Pod::resource_type().prefix(namespace);
        for term in ["h0", "h1", "h"] {
            let scanned = keys(snapshot.list(&range).filter(|entry| has(entry, term)));
            assert_eq!(
                keys(snapshot.lookup(&BY_HOSTNAME, namespace, term)),
                scanned
            );
            let terms = |entry: &Arc<Entry>| BY_HOSTNAME.terms(entry);
            assert_eq!(
                keys(snapshot.search(&range, "hostname", &terms, term)),
                scanned
            );
        }
        let range = range.from_start(Pod::resource_type().key("a", "p3"));
        for text in [
            "",
            "x=0",
            "x=0,y=1,z=2",
            "x in (0,2,9),y in (1,2),z!=0",
            "x",
            "!x,y=0",
            "x=0,x=1",
        ] {
            let selector = Selector::parse(text).unwrap();
            let scanned = snapshot
                .list(&range)
                .filter(|entry| selector.matches(&entry.meta.labels));
            assert_eq!(
                keys(snapshot.select(&range, &selector)),
                keys(scanned),
                "{text}"
            );
        }
    }
    for namespace in ["a", "ab", "c"] {
        let scanned = snapshot.count(&Pod::resource_type().prefix(Some(namespace)));
        assert_eq!(snapshot.count_in(Pod::resource_type(), namespace), scanned);
    }
    let with = |term| snapshot.list(&all).filter(move |entry| has(entry, term));
    assert_eq!(
        keys(snapshot.lookup_range(&BY_HOSTNAME, "h0".."h10")),
        keys(with("h0").chain(with("h1")))
    );
    let bytes: usize = snapshot.list(&all).map(|entry| entry.json.len()).sum();
    assert_eq!(snapshot.view::<Bytes>().total, bytes);
}

#[test]
fn an_index_is_exact_for_every_snapshot_in_any_order() {
    for seed in 0..6 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut state = State::default();
        let mut history = Vec::new();
        for round in 0..25 {
            for _ in 0..[1, 3, 120][random.random_range(0..3)] {
                change_something(&mut state, random);
            }
            history.push(state.clone());
            compare(&snapshot(&history[random.random_range(0..history.len())]));
            if round % 7 == 0 {
                snapshot(&state).maintain_views(random.random_range(0..2));
            }
            compare(&snapshot(&state));
        }
    }
}

#[test]
fn the_work_of_an_update_and_a_lookup_does_not_depend_on_the_number_of_objects() {
    let selector = Selector::parse("all=yes,app=web").unwrap();
    let work = |unrelated: usize| {
        let mut state = State::default();
        for n in 0..unrelated {
            put(
                &mut state,
                Pod::resource_type().key("a", &format!("p{n}")),
                r#""all":"yes""#,
                "null",
            );
        }
        let found = |state: &State| {
            snapshot(state)
                .select(&Pod::resource_type().prefix(Some("a")), &selector)
                .count()
        };
        assert_eq!(found(&state), 0);
        assert_eq!(snapshot(&state).view::<Bytes>().additions, unrelated);
        put(
            &mut state,
            Pod::resource_type().key("a", "p5x"),
            r#""all":"yes","app":"web""#,
            "null",
        );
        assert_eq!(snapshot(&state).view::<Bytes>().additions, unrelated + 1);
        // `visits` counts the objects and index positions that queries have read.
        let before = visits();
        assert_eq!(found(&state), 1);
        visits() - before
    };
    assert_eq!(work(10), work(3000));
}

#[test]
fn a_view_that_nobody_reads_keeps_no_old_object_and_is_dropped() {
    let mut state = State::default();
    let key = Pod::resource_type().key("a", "p");
    put(&mut state, key.clone(), "", "null");
    snapshot(&state).view::<Bytes>();
    let old = Arc::downgrade(state.get(&key).unwrap());
    put(&mut state, key, "", r#""new""#);
    snapshot(&state).maintain_views(1);
    assert!(old.upgrade().is_none());
    assert!(!state.views.is_empty());
    snapshot(&state).maintain_views(1);
    assert!(state.views.is_empty());
}
