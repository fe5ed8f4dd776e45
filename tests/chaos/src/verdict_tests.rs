//! Tests of the checks that judge a *history*, the record of a chaos run's client operations. A
//! correct history passes, and each check detects its kind of violation.
//!
//! Times are in nanoseconds. A history's field `end` has the objects as they are at the end of the
//! run.

use super::*;
use crate::history::{Final, Kept, Mark, Restored};

/// The indexes of the operations that the tests change.
const APPEND_B: usize = 2;
const READ_AFTER_B: usize = 4;
const READ_AFTER_RESTORE: usize = 5;

/// A change that makes a correct history wrong.
type Corruption = fn(&mut History);

/// Builds an operation on the object `k`.
fn operation((invoked, returned): (Time, Time), action: Action, outcome: Outcome) -> Operation {
    Operation {
        server: "s".into(),
        key: "k".into(),
        action,
        invoked,
        returned,
        outcome,
    }
}

fn create(value: &str) -> Action {
    Action::Create {
        value: value.into(),
    }
}

/// An update that appends `value` if the object's last value is `a`.
fn append_to_a(value: &str) -> Action {
    Action::Update {
        expected: "a".into(),
        value: value.into(),
    }
}

fn done(value: &str, revision: u64) -> Outcome {
    Outcome::Done {
        value: value.into(),
        revision,
    }
}

/// A correct history, in which the object is created with `a`, `b` is appended, and `c` is refused.
fn good() -> History {
    let end = Final {
        key: "k".into(),
        values: vec!["a".into(), "b".into()],
    };
    History {
        operations: vec![
            operation((0, 1), create("a"), done("a", 10)),
            operation((2, 3), Action::Read, done("a", 10)),
            operation((4, 3_000_000), append_to_a("b"), done("b", 12)),
            operation((4, 6), append_to_a("c"), Outcome::Refused),
            operation((3_000_001, 3_000_002), Action::Read, done("b", 12)),
        ],
        // The injection of one fault begins (`since`) and finishes (`at`) at 2 ns.
        marks: vec![Mark {
            since: 2,
            at: 2,
            what: "kill".into(),
            fault: true,
        }],
        end: vec![end],
        restored: None,
    }
}

#[test]
fn a_good_run_passes() {
    let verdict = judge(&good());
    assert!(verdict.violations.is_empty(), "{:?}", verdict.violations);
    assert_eq!(verdict.acknowledged, 2);
    assert_eq!(verdict.refused, 1);
    assert_eq!(verdict.lost, 0);
    assert_eq!(verdict.stale, 0);
    // From the fault to the acknowledgement of `b` is just under 3 ms, which is rounded down.
    assert_eq!(verdict.recoveries, [Some(2)]);
}

#[test]
fn recovery_lasts_from_the_start_of_a_fault_to_the_first_write_after_it() {
    // The fault begins at 2 ns, and the next write is acknowledged at 3 ms. That write counts only
    // if the fault was fully injected by then. The result is in whole milliseconds.
    let recoveries = |injected_at| {
        let mut history = good();
        history.marks[0].at = injected_at;
        judge(&history).recoveries
    };
    assert_eq!(recoveries(2_500_000), [Some(2)]);
    assert_eq!(recoveries(3_500_000), [None]);
}

#[test]
fn each_check_detects_its_violation() {
    // Each case is a part of the expected message, and a change that makes the history wrong.
    let cases: [(&str, Corruption); 6] = [
        ("lost:", |history| history.end[0].values.truncate(1)),
        ("twice", |history| history.end[0].values.push("b".into())),
        ("refused, but applied", |history| {
            history.end[0].values.push("c".into())
        }),
        ("stale", |history| {
            history.operations[READ_AFTER_B].outcome = done("a", 10)
        }),
        ("not linearizable", |history| {
            history.operations[READ_AFTER_B].outcome = Outcome::Absent
        }),
        // `b` was written after `a`, but has a lower revision.
        ("was acknowledged before this began", |history| {
            history.operations[APPEND_B].outcome = done("b", 9)
        }),
    ];
    for (expected, corrupt) in cases {
        let mut history = good();
        corrupt(&mut history);
        let violations = judge(&history).violations;
        assert!(
            violations.iter().any(|message| message.contains(expected)),
            "{expected}: {violations:?}"
        );
    }
}

/// A correct history with a restore from a backup of revision 11. The restore discards `b`, and `d`
/// is written afterwards. The restored cluster's revisions begin at 1,011.
fn restored_history() -> History {
    let mut history = good();
    history.operations.extend([
        operation((4_000_001, 4_000_002), Action::Read, done("a", 10)),
        operation((4_000_003, 4_000_004), append_to_a("d"), done("d", 1_011)),
        operation((4_000_005, 4_000_006), Action::Read, done("d", 1_011)),
    ]);
    history.end[0].values = vec!["a".into(), "d".into()];
    history.restored = Some(Restored {
        at: 4_000_000,
        revision: 11,
        since: 1_011,
        objects: vec![Kept {
            key: "k".into(),
            values: vec!["a".into()],
            revision: 10,
        }],
    });
    history
}

#[test]
fn a_restore_discards_exactly_the_writes_after_the_backup() {
    let verdict = judge(&restored_history());
    assert!(verdict.violations.is_empty(), "{:?}", verdict.violations);
    // The acknowledged writes are `a`, `b`, `d`, and the restore of the object, which counts as
    // one.
    assert_eq!(verdict.acknowledged, 4);
    assert_eq!(verdict.after_backup, 1);
    assert_eq!(verdict.lost, 0);

    fn restored(history: &mut History) -> &mut Restored {
        history.restored.as_mut().unwrap()
    }
    // Each case is a part of the expected message, and a change that makes the history wrong.
    let cases: [(&str, Corruption); 6] = [
        // `a` is older than the backup, but was not restored.
        ("lost:", |history| restored(history).objects.clear()),
        // `b` is newer than the backup, but was restored.
        ("later than the backup", |history| {
            restored(history).objects[0].values.push("b".into());
        }),
        // A backup of revision 13 should have contained `b`.
        ("lost:", |history| restored(history).revision = 13),
        // The restored object has a newer revision than the backup.
        ("later than the backup", |history| {
            restored(history).objects[0].revision = 12;
        }),
        ("stale", |history| {
            history.operations[READ_AFTER_RESTORE].outcome = Outcome::Absent
        }),
        // The restored value `a` has disappeared by the end.
        ("came back as", |history| {
            history.end[0].values = vec!["d".into()]
        }),
    ];
    for (expected, corrupt) in cases {
        let mut history = restored_history();
        corrupt(&mut history);
        let violations = judge(&history).violations;
        assert!(
            violations.iter().any(|message| message.contains(expected)),
            "{expected}: {violations:?}"
        );
    }
}

#[test]
fn a_watcher_must_relist_after_a_restore() {
    use Seen::{Bookmark, Change, Listed};
    let history = restored_history();
    let is_valid =
        |seen: &[Seen]| restored::check_relisted(seen, history.restored.as_ref().unwrap()).is_ok();
    assert!(is_valid(&[
        Listed(10),
        Change(12),
        Listed(1_011),
        Change(1_012)
    ]));
    // None of these watchers lists again at a revision of the restored cluster.
    assert!(!is_valid(&[Listed(10), Change(12), Change(1_012)]));
    assert!(!is_valid(&[Listed(10), Bookmark(1_012)]));
    assert!(!is_valid(&[Listed(10), Change(12)]));
}

#[test]
fn a_watch_must_deliver_each_change_once_and_in_order() {
    use Seen::{Bookmark, Change, Listed};
    let all_revisions = BTreeSet::from([3, 5, 8, 9]);
    let valid: [&[Seen]; 5] = [
        &[],
        &[Listed(1), Change(3), Bookmark(3), Bookmark(4)],
        &[
            Listed(1),
            Change(3),
            Change(5),
            Bookmark(6),
            Change(8),
            Change(9),
        ],
        // A list includes all changes up to its revision.
        &[Listed(1), Change(3), Listed(8), Change(9)],
        &[Listed(4), Change(5)],
    ];
    for seen in valid {
        assert_eq!(watch_contract(seen, &all_revisions), Ok(()), "{seen:?}");
    }
    // Each case is the start of the expected error, and what a watcher saw.
    let invalid: [(&str, &[Seen]); 6] = [
        ("revision 5 never came", &[Listed(1), Change(3), Change(8)]),
        (
            "revision 5 came after 5",
            &[Listed(1), Change(3), Change(5), Change(5)],
        ),
        (
            "revision 5 came after 8",
            &[Listed(5), Change(8), Change(5)],
        ),
        (
            "revision 5 never came before the bookmark",
            &[Listed(3), Bookmark(7)],
        ),
        ("a bookmark for 4", &[Listed(3), Change(5), Bookmark(4)]),
        (
            "listed revision 2 after 3",
            &[Listed(1), Change(3), Listed(2)],
        ),
    ];
    for (expected, seen) in invalid {
        let error = watch_contract(seen, &all_revisions).expect_err(expected);
        assert!(error.starts_with(expected), "{seen:?}: {error:?}");
    }
}
