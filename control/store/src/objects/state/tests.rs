//! Tests that a commit reuses metadata that the writer has already parsed, or that stored objects
//! already have, and that the resulting state is the same as with a full parse.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;

const FIRST_GENERATION: u32 = 1;

fn key(name: &str) -> Key {
    Key::from(format!("/registry/core/pods/a/{name}"))
}

/// Returns a pod whose label `app` and owner UID are the first letter of its name.
fn pod(name: &str, generation: u32, phase: &str) -> Encoded {
    let app = &name[..1];
    let pod = json!({
        "metadata": {"annotations": {"a": "x".repeat(500)}, "name": name, "generation": generation, "resourceVersion": "",
            "labels": {"app": app}, "ownerReferences": [{"uid": app}]},
        "status": {"phase": phase},
    });
    Encoded::new(pod.to_string()).unwrap()
}

/// Returns the first version of a pod, which has no phase yet.
fn new_pod(name: &str) -> Encoded {
    pod(name, FIRST_GENERATION, "")
}

/// Applies `txn`, and returns the first entry that it changed.
fn commit(state: &mut State, txn: &Txn) -> Arc<Entry> {
    let mut changed = Vec::new();
    state.apply(txn, &mut changed).unwrap();
    changed.remove(0).entry
}

#[test]
fn pods_of_one_workload_and_versions_of_one_pod_share_their_metadata() {
    // Both states get the same pods: one through commits, and one as if they were read from disk.
    let mut committed = State::default();
    let mut loaded = State::default();
    for name in ["b-5", "a-1", "c-1", "b-1", "b-9", "b-7"] {
        commit(&mut committed, &Txn::create(key(name), new_pod(name)));
        loaded.load(Arc::new(Entry::new(key(name), Revision(1), &new_pod(name))));
    }
    for state in [&committed, &loaded] {
        let first_of_b = &state.get(&key("b-5")).unwrap().meta;
        for entry in state.entries_after(None) {
            let meta = &entry.meta;
            let is_of_b = meta.name.starts_with('b');
            let shares_labels = std::ptr::eq(&*meta.labels, &*first_of_b.labels);
            let shares_owners = std::ptr::eq(&*meta.owners, &*first_of_b.owners);
            assert_eq!(shares_labels, is_of_b, "{}", meta.name);
            assert_eq!(shares_owners, is_of_b, "{}", meta.name);
            assert_eq!(*meta, new_pod(&meta.name).meta);
        }
    }
    // An update of only the status keeps the whole metadata.
    let old = committed.get(&key("b-5")).unwrap().clone();
    let running = pod("b-5", FIRST_GENERATION, "Running");
    let new = commit(
        &mut committed,
        &Txn::update(key("b-5"), old.revision, running),
    );
    assert!(Arc::ptr_eq(&new.meta, &old.meta));
}

#[test]
fn the_leader_parses_nothing_and_a_follower_reaches_the_same_state() {
    let mut leader = State::default();
    let old = commit(&mut leader, &Txn::create(key("a"), new_pod("a")));
    let mut follower = leader.clone();
    let new = pod("a", FIRST_GENERATION + 1, "Running");
    let txn = Txn::update(key("a"), old.revision, new.clone());
    // A writer can supply the decoded object for the leader's cache. The cache accepts a value of
    // any type, so the new revision stands in for a decoded pod.
    let txn = txn.with_decoded(|revision| Arc::new(revision));
    // `splice` encodes the update as a delta from the stored pod.
    let txn = leader.splice(txn);
    assert!(matches!(txn.changes[0], Change::Splice { .. }));

    let on_leader = commit(&mut leader, &txn);
    // Equal pointers show that the metadata was reused, and not parsed again.
    assert_eq!(on_leader.meta.uid.as_ptr(), new.meta.uid.as_ptr());
    assert_eq!(
        on_leader.decoded().unwrap().downcast_ref(),
        Some(&on_leader.revision)
    );

    let on_follower = commit(&mut follower, &txn);
    assert!(on_follower.decoded().is_none());
    assert_eq!(
        (&on_follower.json, &on_follower.meta),
        (&on_leader.json, &on_leader.meta)
    );
}

#[test]
fn a_reused_meta_equals_the_parsed_one() {
    // The JSON of an object is one choice from each row, concatenated. Some choices are unusual or
    // invalid on purpose.
    #[rustfmt::skip]
    const PARTS: [&[&str]; 8] = [
        &[r#"{"kind":"Pod","metadata":{"#, r#"{"spec":{"nodeName":"z"},"metadata":{"#],
        &[r#""labels":{"a":"1"},"#, r#""labels":{"a":"2"},"#, r#""resourceVersion":"9","#, ""],
        &[r#""managedFields":[{"a":"]"}],"#, r#""managedFields":[],"#, r#""managedFields": 12 ,"#, ""],
        &[r#""name":"a""#, r#""name":"b""#, r#""n\u0061me":"c""#],
        &[r#","resourceVersion":"""#, r#","resourceVersion":"123""#, r#","resourceVersion":null"#, ""],
        &["}", " }", r#" ,"uid":"u"}"#, r#","generation":1}"#, r#","generation":12}"#, r#","managedFields":[1]}"#],
        &[r#","spec":{"nodeName":"n"}"#, r#","spec":{"nodeName":7}"#, r#","spec":["m"]"#, r#","spec":null"#, r#","spec":{}"#, ""],
        &[r#","status":{"a":1}}"#, r#","status":{"nodeName":"s"}}"#, r#","metadata":{}}"#, "}", ""],
    ];
    let random = &mut StdRng::seed_from_u64(1);
    let mut reused = 0;
    for _ in 0..10_000 {
        let mut parts = PARTS.map(|choices| choices[random.random_range(0..choices.len())]);
        let Ok(old) = Encoded::new(parts.concat()) else {
            continue;
        };
        let old = Entry::new(key("a"), Revision(7), &old);
        // The update changes some of the choices.
        for (part, choices) in parts.iter_mut().zip(PARTS) {
            if random.random_bool(0.3) {
                *part = choices[random.random_range(0..choices.len())];
            }
        }
        let json = parts.concat();
        let with_reuse = reparse::updated(&old, json.clone().into()).ok();
        let fully_parsed = Encoded::new(json.clone()).ok();
        if let Some(object) = &with_reuse
            && Arc::ptr_eq(&object.meta, &old.meta)
        {
            reused += 1;
        }
        let fields = |object: Encoded| (object.json, object.slot, object.meta);
        assert_eq!(with_reuse.map(fields), fully_parsed.map(fields), "{json}");
    }
    // The comparison means nothing unless the metadata was sometimes reused.
    assert!(reused > 50, "{reused}");
}

#[test]
fn the_decoded_object_of_each_transaction_in_a_batch_is_cached() {
    let create = |name: &'static str| {
        // Give each transaction two changes, so that the creates are changes 0, 2 and 4 of the
        // batch. The test then fails if the store confuses a transaction's index with a change's.
        let check = Change::Check {
            key: key(&format!("{name}-absent")),
            expect: crate::Expect::Absent,
        };
        let txn = Txn::create(key(name), new_pod(name)).with(check);
        // The name stands in for the decoded object.
        txn.with_decoded(move |_| Arc::new(name))
    };
    let mut state = State::default();
    commit(
        &mut state,
        &create("a")
            .followed_by(create("b"))
            .followed_by(create("c")),
    );
    for name in ["a", "b", "c"] {
        let decoded = state.get(&key(name)).unwrap().decoded();
        assert_eq!(decoded.unwrap().downcast_ref(), Some(&name));
    }
}
