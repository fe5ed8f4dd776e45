//! Tests that a commit reuses metadata that the writer has already parsed, or that stored objects
//! already have, and that the resulting state is the same as with a full parse.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;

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

fn commit(state: &mut State, txn: &Txn) -> Arc<Entry> {
    let mut changed = Vec::new();
    state.apply(txn, &mut changed).unwrap();
    changed.remove(0).entry
}

#[test]
fn pods_of_one_workload_and_versions_of_one_pod_share_their_metadata() {
    let mut state = State::default();
    // `state` gets the pods through commits, and `loaded` gets them as if they were read from disk.
    let mut loaded = State::default();
    for name in ["b-5", "a-1", "c-1", "b-1", "b-9", "b-7"] {
        commit(&mut state, &Txn::create(key(name), pod(name, 1, "")));
        loaded.load(Arc::new(Entry::new(
            key(name),
            Revision(1),
            &pod(name, 1, ""),
        )));
    }
    for state in [&state, &loaded] {
        let first = &state.get(&key("b-5")).unwrap().meta;
        for Entry { meta, .. } in state.entries_after(None).map(Arc::as_ref) {
            let shared = [
                std::ptr::eq(&*meta.labels, &*first.labels),
                std::ptr::eq(&*meta.owners, &*first.owners),
            ];
            assert_eq!(shared, [meta.name.starts_with('b'); 2], "{}", meta.name);
            assert_eq!(*meta, pod(&meta.name, 1, "").meta);
        }
    }
    let old = state.get(&key("b-5")).unwrap().clone();
    let update = Txn::update(key("b-5"), old.revision, pod("b-5", 1, "Running"));
    assert!(Arc::ptr_eq(&commit(&mut state, &update).meta, &old.meta));
}

#[test]
fn the_leader_parses_nothing_and_a_follower_reaches_the_same_state() {
    let mut leader = State::default();
    let old = commit(&mut leader, &Txn::create(key("a"), pod("a", 1, "")));
    let mut follower = leader.clone();
    let new = pod("a", 2, "Running");
    let txn = Txn::update(key("a"), old.revision, new.clone());
    // `splice` encodes the update as a delta. `with_decoded` lets a writer supply the decoded
    // object for the leader's cache. This test supplies the revision in place of a real object.
    let txn = leader.splice(txn.with_decoded(|revision| Arc::new(revision)));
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
        // Each object takes one choice from each row of `PARTS`. Its update changes some of the
        // choices.
        let mut parts = PARTS.map(|choices| choices[random.random_range(0..choices.len())]);
        let Ok(old) = Encoded::new(parts.concat()) else {
            continue;
        };
        let old = Entry::new(key("a"), Revision(7), &old);
        for (part, choices) in parts.iter_mut().zip(PARTS) {
            if random.random_bool(0.3) {
                *part = choices[random.random_range(0..choices.len())];
            }
        }
        let json = parts.concat();
        let fields = |object: Encoded| (object.json, object.slot, object.meta);
        let found = reparse::updated(&old, json.clone().into()).ok().map(fields);
        assert_eq!(found, Encoded::new(json.clone()).ok().map(fields), "{json}");
        reused += usize::from(found.is_some_and(|(.., meta)| Arc::ptr_eq(&meta, &old.meta)));
    }
    assert!(reused > 50, "{reused}");
}

#[test]
fn the_decoded_object_of_each_transaction_in_a_batch_is_cached() {
    let create = |name: &'static str| {
        let check = Change::Check {
            key: key(&format!("{name}-absent")),
            expect: crate::Expect::Absent,
        };
        let txn = Txn::create(key(name), pod(name, 1, "")).with(check);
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
