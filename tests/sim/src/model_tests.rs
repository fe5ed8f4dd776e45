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

const NODE_1: u64 = 1;
const NODE_2: u64 = 2;
const NODE_3: u64 = 3;
const FIRST_EPOCH: Epoch = Epoch {
    term: 1,
    node: NODE_1,
};
const SECOND_EPOCH: Epoch = Epoch {
    term: 2,
    node: NODE_2,
};

/// The ID of the log entry that the leader of `epoch` wrote at `index`.
fn log_id(epoch: Epoch, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId {
            term: epoch.term,
            node_id: epoch.node,
        },
        index,
    }
}

fn key(name: &str) -> Key {
    Key::from(format!("/registry/core/configmaps/sim/{name}"))
}

/// Builds an object. A controller's object records the epoch in which its write was planned.
fn object(value: &str, planned_in: Option<Epoch>) -> Encoded {
    let epoch = match planned_in {
        Some(epoch) => format!("{}/{}", epoch.term, epoch.node),
        None => String::new(),
    };
    let json = format!(r#"{{"metadata":{{"name":"a"}},"value":"{value}","epoch":"{epoch}"}}"#);
    Encoded::new(json).unwrap()
}

fn put_txn(name: &str, object: Encoded, expect: Expect) -> Txn {
    Txn::new().with(Change::Put {
        key: key(name),
        expect,
        object,
    })
}

/// Builds a log entry with one transaction. If `epoch` is set, the transaction is valid only in it.
fn batch(epoch: Option<Epoch>, txn: Txn) -> Payload {
    let proposals = vec![Proposal { epoch, txn }];
    Payload::Normal(Command::Batch(Batch(Arc::new(proposals))))
}

/// Builds a log entry with a client's write that has the precondition `expect`.
fn put_if(name: &str, value: &str, expect: Expect) -> Payload {
    batch(None, put_txn(name, object(value, None), expect))
}

fn put(name: &str, value: &str) -> Payload {
    put_if(name, value, Expect::Any)
}

/// A model in which `a` has the value `v1` at revision 1, and `b` has `v2` at revision 2. The next
/// log index is 3.
fn two_objects() -> Model {
    let mut model = Model::default();
    model
        .apply(&log_id(FIRST_EPOCH, 0), &Payload::Blank)
        .unwrap();
    model
        .apply(&log_id(FIRST_EPOCH, 1), &put("a", "v1"))
        .unwrap();
    model
        .apply(&log_id(FIRST_EPOCH, 2), &put("b", "v2"))
        .unwrap();
    model
}

fn assert_violation(result: Result<(), String>, expected: &str) {
    let message = result.expect_err(expected);
    assert!(message.contains(expected), "{message}");
}

#[test]
fn logs_must_match_and_a_restarted_leader_needs_a_new_term() {
    let mut model = Model::default();
    // All nodes must have the same payload for an entry. `None` means that the ID of the preceding
    // entry is unknown.
    let fifth = log_id(FIRST_EPOCH, 5);
    model
        .check_logged(NODE_1, None, &fifth, &put("a", "x"))
        .unwrap();
    model
        .check_logged(NODE_2, None, &fifth, &put("a", "x"))
        .unwrap();
    assert_violation(
        model.check_logged(NODE_2, None, &fifth, &put("a", "y")),
        "log matching",
    );

    // They must also have the same predecessor.
    let sixth = log_id(SECOND_EPOCH, 6);
    let fifth_of_other_leader = log_id(
        Epoch {
            term: 1,
            node: NODE_3,
        },
        5,
    );
    model
        .check_logged(NODE_1, Some(&fifth), &sixth, &Payload::Blank)
        .unwrap();
    assert_violation(
        model.check_logged(
            NODE_3,
            Some(&fifth_of_other_leader),
            &sixth,
            &Payload::Blank,
        ),
        "log matching",
    );

    // `record_leader` returns whether the epoch is new.
    let epoch = (SECOND_EPOCH.term, SECOND_EPOCH.node);
    let (first_boot, second_boot) = (1, 2);
    assert_eq!(model.record_leader(epoch, first_boot), Ok(true));
    assert_eq!(model.record_leader(epoch, first_boot), Ok(false));
    let message = model.record_leader(epoch, second_boot).unwrap_err();
    assert!(message.contains("election"));
}

#[test]
fn a_replicas_state_must_follow_from_the_log() {
    let model = two_objects();
    let (last_applied, revision, digest) = (log_id(FIRST_EPOCH, 2), 2, model.digest);
    model
        .check_state(NODE_2, &last_applied, revision, digest)
        .unwrap();
    assert_violation(
        model.check_state(NODE_2, &last_applied, revision, digest + 1),
        "with state",
    );
    assert_violation(
        model.check_state(NODE_2, &last_applied, revision + 1, digest),
        "at revision 3",
    );
    let of_other_epoch = log_id(SECOND_EPOCH, 2);
    assert_violation(
        model.check_state(NODE_2, &of_other_epoch, revision, digest),
        "machine safety",
    );
    let beyond_the_log = log_id(FIRST_EPOCH, 3);
    assert_violation(
        model.check_state(NODE_2, &beyond_the_log, revision, digest),
        "has not seen",
    );
}

#[test]
fn acknowledged_writes_must_be_applied_and_refused_ones_must_not() {
    let mut model = two_objects();
    // Revision 1 is acknowledged with the value that it has, and revision 2 with another one.
    model.record_acknowledged(1, &key("a"), "v1").unwrap();
    assert_violation(
        model.record_acknowledged(2, &key("b"), "other"),
        "lost write",
    );
    // Revision 3 is acknowledged before the model applies it, and then turns out to be another
    // write.
    model.record_acknowledged(3, &key("a"), "v3").unwrap();
    assert_violation(model.check_nothing_lost(), "lost write");
    assert_violation(
        model.apply(&log_id(SECOND_EPOCH, 3), &put("a", "v4")),
        "lost write",
    );

    // A refused write must not be applied, neither before nor after its refusal.
    let next = log_id(FIRST_EPOCH, 3);
    let mut model = two_objects();
    assert_violation(model.record_refused("v2"), "was refused");
    model.record_refused("v5").unwrap();
    assert_violation(model.apply(&next, &put("a", "v5")), "was refused");

    // Each write has a unique value, so a repeated value means that a write was applied twice.
    let mut model = two_objects();
    assert_violation(model.apply(&next, &put("b", "v1")), "a second time");
}

#[test]
fn a_write_with_a_failed_precondition_or_an_old_epoch_has_no_effect() {
    let mut model = two_objects();
    let planned_in_first_epoch =
        |value: &str| put_txn("a", object(value, Some(FIRST_EPOCH)), Expect::Any);
    for (index, payload) in [
        (3, put_if("a", "v3", Expect::Absent)),
        (4, put_if("a", "v4", Expect::At(Revision(9)))),
        (5, batch(Some(FIRST_EPOCH), planned_in_first_epoch("v5"))),
    ] {
        model.apply(&log_id(SECOND_EPOCH, index), &payload).unwrap();
    }
    assert_eq!(model.revision(), 2);
    assert_eq!(model.writes_of_other_epoch, 1);
    // This transaction carries no epoch, as if the epoch had been dropped on the way to the new
    // leader. The object still shows that the write was planned in the old epoch.
    let forwarded = batch(None, planned_in_first_epoch("v6"));
    assert_violation(
        model.apply(&log_id(SECOND_EPOCH, 6), &forwarded),
        "a controller's write",
    );
}

/// Builds a log entry that changes `a` from `v1` to `v3`. It is a *splice*: a delta that keeps the
/// head and the tail of the old JSON, and replaces the middle.
fn splice_entry() -> Payload {
    let old = object("v1", None).at(Revision(1));
    let new = object("v3", None).json;
    let from_start = old.iter().zip(&new);
    let common_head = from_start.take_while(|(a, b)| a == b).count();
    let from_end = old.iter().rev().zip(new.iter().rev());
    let common_tail = from_end.take_while(|(a, b)| a == b).count();
    let change = Change::Splice {
        key: key("a"),
        at: Revision(1),
        splice: Splice {
            prefix_len: common_head as u32,
            suffix_len: common_tail as u32,
            middle: new.slice(common_head..new.len() - common_tail),
        },
    };
    batch(None, Txn::new().with(change))
}

/// The *level* is the version of the log's format. It starts at 1, and splices need level 2.
#[test]
fn a_splice_is_valid_only_after_the_level_is_raised() {
    assert_violation(
        two_objects().apply(&log_id(FIRST_EPOCH, 3), &splice_entry()),
        "the level is 1",
    );

    let raise = Payload::Normal(Command::Raise(Raise {
        epoch: FIRST_EPOCH,
        to: Level(2),
    }));
    // A raise that was decided in another epoch has no effect.
    let mut model = two_objects();
    model.apply(&log_id(SECOND_EPOCH, 3), &raise).unwrap();
    assert_violation(
        model.apply(&log_id(SECOND_EPOCH, 4), &splice_entry()),
        "the level is 1",
    );

    let mut model = two_objects();
    model.apply(&log_id(FIRST_EPOCH, 3), &raise).unwrap();
    model
        .apply(&log_id(FIRST_EPOCH, 4), &splice_entry())
        .unwrap();
    assert_eq!(model.level_raises, 1);
    assert_eq!(model.revision(), 3);
    model.record_acknowledged(3, &key("a"), "v3").unwrap();
}

#[test]
fn a_consistent_read_must_not_be_stale_or_wrong() {
    let mut model = two_objects();
    let (a, b) = (key("a"), key("b"));
    // `known` is the newest revision that any client had seen before the read, and `returned` is
    // the revision of the read.
    let (known, returned) = (1, 2);
    model
        .check_read(NODE_2, known, returned, &a, Some("v1"))
        .unwrap();
    assert_eq!(model.newest_reported, returned);

    // The read is stale.
    let (known, returned) = (2, 1);
    assert_violation(
        model.check_read(NODE_2, known, returned, &a, Some("v1")),
        "was known before",
    );

    // The read finds no `b`. That is wrong at revision 2, and right at revision 1.
    let (known, returned) = (2, 2);
    assert_violation(
        model.check_read(NODE_2, known, returned, &b, None),
        "which has",
    );
    let (known, returned) = (0, 1);
    model.check_read(NODE_2, known, returned, &b, None).unwrap();
}

#[test]
fn watches_see_each_change_once_and_in_order() {
    const PROGRESS_ONLY: Option<Event> = None;
    let model = two_objects();
    let (all, only_b) = (KeyRange::all(), KeyRange::one(&key("b")));
    let event = |name: &str, value: &str| {
        Some(Event {
            key: key(name),
            deleted: false,
            value: value.into(),
        })
    };
    // In one step, a watch advances `from` one revision `to` another. These steps are valid.
    for (range, from, to, delivered) in [
        (&all, 0, 1, event("a", "v1")),
        (&all, 2, 2, PROGRESS_ONLY),
        // The skipped revision 1 is outside the range.
        (&only_b, 0, 2, event("b", "v2")),
    ] {
        model
            .check_watch(range, from, to, delivered.as_ref())
            .unwrap();
    }
    // These steps are invalid.
    for (from, to, delivered) in [
        // Revision 1 is skipped.
        (0, 2, event("b", "v2")),
        // Revision 1 is delivered again.
        (1, 1, event("a", "v1")),
        // The watch goes backwards.
        (2, 1, PROGRESS_ONLY),
        // Revision 2 is skipped.
        (1, 2, PROGRESS_ONLY),
        // The value is wrong.
        (1, 2, event("b", "v1")),
        // Revision 3 does not exist.
        (2, 3, PROGRESS_ONLY),
    ] {
        assert_violation(
            model.check_watch(&all, from, to, delivered.as_ref()),
            "watch contract",
        );
    }
}
