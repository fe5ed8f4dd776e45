//! Tests of the model, the reference implementation of the store against which the simulation
//! checks Raft replicas. Each test violates an invariant, and expects the model to report it.
//!
//! An *epoch* is one leader's term. A controller's write names the epoch in which it was planned.

use std::sync::Arc;

use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_store::simulation::Payload;
use caravel_store::{Batch, Change, Command, Epoch, Expect, LogId, Proposal, Txn};
use caravel_store::{Level, Raise, Splice};
use openraft::impls::leader_id_adv::LeaderId;

use super::{Event, Model};

fn id(term: u64, node_id: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id },
        index,
    }
}

fn key(name: &str) -> Key {
    Key::from(format!("/registry/core/configmaps/sim/{name}"))
}

/// Builds an object that records the epoch in which its write was planned. `planned_in` has the
/// form `term/node`, or is empty if the writer is not a controller.
fn object(value: &str, planned_in: &str) -> Encoded {
    let json = format!(r#"{{"metadata":{{"name":"a"}},"value":"{value}","epoch":"{planned_in}"}}"#);
    Encoded::new(json).unwrap()
}

/// Builds a log entry with one write. `expect` is the precondition, and `epoch` is the epoch that
/// the store checks. `planned_in` is only recorded in the object.
fn write(
    name: &str,
    value: &str,
    expect: Expect,
    epoch: Option<Epoch>,
    planned_in: &str,
) -> Payload {
    let txn = Txn::new().with(Change::Put {
        key: key(name),
        expect,
        object: object(value, planned_in),
    });
    batch(epoch, txn)
}

fn batch(epoch: Option<Epoch>, txn: Txn) -> Payload {
    Payload::Normal(Command::Batch(Batch(Arc::new(vec![Proposal {
        epoch,
        txn,
    }]))))
}

fn put(name: &str, value: &str) -> Payload {
    write(name, value, Expect::Any, None, "")
}

/// A model in which `a` has the value `v1` at revision 1, and `b` has `v2` at revision 2.
fn two_objects() -> Model {
    let mut model = Model::default();
    model.apply(&id(1, 1, 0), &Payload::Blank).unwrap();
    model.apply(&id(1, 1, 1), &put("a", "v1")).unwrap();
    model.apply(&id(1, 1, 2), &put("b", "v2")).unwrap();
    model
}

fn assert_violation(result: Result<(), String>, expected: &str) {
    let message = result.expect_err(expected);
    assert!(message.contains(expected), "{message}");
}

#[test]
fn logs_must_match_and_a_restarted_leader_needs_a_new_term() {
    let mut model = Model::default();
    // The arguments are the node, the ID of the previous entry, the entry's ID and its payload.
    model
        .check_logged(1, None, &id(1, 1, 5), &put("a", "x"))
        .unwrap();
    model
        .check_logged(2, None, &id(1, 1, 5), &put("a", "x"))
        .unwrap();
    assert_violation(
        model.check_logged(2, None, &id(1, 1, 5), &put("a", "y")),
        "log matching",
    );
    model
        .check_logged(1, Some(&id(1, 1, 5)), &id(2, 2, 6), &Payload::Blank)
        .unwrap();
    assert_violation(
        model.check_logged(3, Some(&id(1, 3, 5)), &id(2, 2, 6), &Payload::Blank),
        "log matching",
    );
    // The arguments are the epoch, and a number that rises when the node restarts. The result says
    // whether the epoch is new.
    assert_eq!(model.record_leader((2, 2), 1), Ok(true));
    assert_eq!(model.record_leader((2, 2), 1), Ok(false));
    assert!(
        model
            .record_leader((2, 2), 2)
            .unwrap_err()
            .contains("election")
    );
}

#[test]
fn a_replicas_state_must_follow_from_the_log() {
    let model = two_objects();
    let digest = model.digest;
    // The arguments are the node, its last applied entry, its revision and the hash of its state.
    model.check_state(2, &id(1, 1, 2), 2, digest).unwrap();
    assert_violation(
        model.check_state(2, &id(1, 1, 2), 2, digest + 1),
        "with state",
    );
    assert_violation(
        model.check_state(2, &id(1, 1, 2), 3, digest),
        "at revision 3",
    );
    assert_violation(
        model.check_state(2, &id(2, 2, 2), 2, digest),
        "machine safety",
    );
    assert_violation(
        model.check_state(2, &id(1, 1, 3), 2, digest),
        "has not seen",
    );
}

#[test]
fn acknowledged_writes_must_be_applied_and_refused_ones_must_not() {
    let mut model = two_objects();
    model.record_acknowledged(1, &key("a"), "v1").unwrap();
    assert_violation(
        model.record_acknowledged(2, &key("b"), "other"),
        "lost write",
    );
    // Revision 3 is acknowledged before the model applies it, and then turns out to be another
    // write.
    model.record_acknowledged(3, &key("a"), "v3").unwrap();
    assert_violation(model.check_nothing_lost(), "lost write");
    assert_violation(model.apply(&id(2, 2, 3), &put("a", "v4")), "lost write");

    let mut model = two_objects();
    assert_violation(model.record_refused("v2"), "was refused");
    model.record_refused("v5").unwrap();
    assert_violation(model.apply(&id(1, 1, 3), &put("a", "v5")), "was refused");
    let mut model = two_objects();
    assert_violation(model.apply(&id(1, 1, 3), &put("b", "v1")), "a second time");
}

#[test]
fn a_write_with_a_failed_precondition_or_an_old_epoch_has_no_effect() {
    let mut model = two_objects();
    let planned = Some(Epoch { term: 1, node: 1 });
    for (index, payload) in [
        write("a", "v3", Expect::Absent, None, ""),
        write("a", "v4", Expect::At(caravel_api::Revision(9)), None, ""),
        write("a", "v5", Expect::Any, planned, "1/1"),
    ]
    .iter()
    .enumerate()
    {
        model.apply(&id(2, 2, 3 + index as u64), payload).unwrap();
    }
    // `deposed` counts the writes that were skipped because of their epoch.
    assert_eq!((model.revision(), model.deposed), (2, 1));
    // This transaction carries no epoch, as if the epoch had been dropped on the way to the new
    // leader. The object still shows that the write was planned in the old epoch.
    let forwarded = write("a", "v6", Expect::Any, None, "1/1");
    assert_violation(
        model.apply(&id(2, 2, 6), &forwarded),
        "a controller's write",
    );
}

/// A splice is an update that is logged as a delta. The *level* is the version of the log's
/// format. The log may contain a splice only after a `Raise` entry has raised the level to 2.
#[test]
fn a_splice_is_valid_only_after_the_level_is_raised() {
    let splice = || {
        let old = object("v1", "").at(Revision(1));
        let new = object("v3", "").json;
        let head = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
        let tail = old.iter().rev().zip(new.iter().rev());
        let tail = tail.take_while(|(a, b)| a == b).count();
        let splice = Splice {
            head: head as u32,
            tail: tail as u32,
            middle: new.slice(head..new.len() - tail),
        };
        let change = Change::Splice {
            key: key("a"),
            at: Revision(1),
            splice,
        };
        batch(None, Txn::new().with(change))
    };
    assert_violation(
        two_objects().apply(&id(1, 1, 3), &splice()),
        "the level is 1",
    );
    let raise = Payload::Normal(Command::Raise(Raise {
        epoch: Epoch { term: 1, node: 1 },
        to: Level(2),
    }));
    // A raise that was decided in another epoch has no effect.
    let mut model = two_objects();
    model.apply(&id(2, 2, 3), &raise).unwrap();
    assert_violation(model.apply(&id(2, 2, 4), &splice()), "the level is 1");
    let mut model = two_objects();
    model.apply(&id(1, 1, 3), &raise).unwrap();
    model.apply(&id(1, 1, 4), &splice()).unwrap();
    assert_eq!((model.raises, model.revision()), (1, 3));
    model.record_acknowledged(3, &key("a"), "v3").unwrap();
}

#[test]
fn a_consistent_read_must_not_be_stale_or_wrong() {
    let mut model = two_objects();
    // The numbers are the node, the newest revision that clients knew before the read, and the
    // revision that the read returned.
    model.check_read(2, 1, 2, &key("a"), Some("v1")).unwrap();
    assert_eq!(model.newest_reported, 2);
    assert_violation(
        model.check_read(2, 2, 1, &key("a"), Some("v1")),
        "was known before",
    );
    assert_violation(model.check_read(2, 2, 2, &key("b"), None), "which has");
    model.check_read(2, 0, 1, &key("b"), None).unwrap();
}

#[test]
fn watches_see_each_change_once_and_in_order() {
    let model = two_objects();
    let all = KeyRange::all();
    let event = |name: &str, value: &str| Event {
        key: key(name),
        deleted: false,
        value: value.into(),
    };
    // Each call checks one step of a watch. The arguments are the key range, the revisions before
    // and after the step, and the delivered event (`None` for a progress notification).
    model
        .check_watch(&all, 0, 1, Some(&event("a", "v1")))
        .unwrap();
    model.check_watch(&all, 2, 2, None).unwrap();
    model
        .check_watch(&KeyRange::one(&key("b")), 0, 2, Some(&event("b", "v2")))
        .unwrap();
    // Each of these steps is invalid.
    for (previous_revision, revision, delivered) in [
        (0, 2, Some(event("b", "v2"))),
        (1, 1, Some(event("a", "v1"))),
        (2, 1, None),
        (1, 2, None),
        (1, 2, Some(event("b", "v1"))),
        (2, 3, None),
    ] {
        assert_violation(
            model.check_watch(&all, previous_revision, revision, delivered.as_ref()),
            "watch contract",
        );
    }
}
