//! Tests of the checks that judge a *history*, the record of a chaos run's client operations. A
//! correct history passes, and each check detects its kind of violation.
//!
//! Times are in nanoseconds. Each update appends its value to the object. A history's field `end`
//! has the objects as they are at the end of the run, and `marks` has events such as injected
//! faults.

use super::*;
use crate::history::{Final, Kept, Mark, Restored};

/// Builds a write that starts and returns at `times`. The value `a` is a create, and `a>b` is an
/// update that appends `b` if the object's last value is `a`.
fn write(key: &str, times: (Time, Time), value: &str, outcome: Outcome) -> Operation {
    let action = match value.split_once('>') {
        Some((expected, value)) => Action::Update {
            expected: expected.into(),
            value: value.into(),
        },
        None => Action::Create {
            value: value.into(),
        },
    };
    let (server, key) = ("s".into(), key.into());
    Operation {
        server,
        key,
        action,
        invoked: times.0,
        returned: times.1,
        outcome,
    }
}

fn done(value: &str, revision: u64) -> Outcome {
    Outcome::Done {
        value: value.into(),
        revision,
    }
}

fn read(key: &str, times: (Time, Time), outcome: Outcome) -> Operation {
    Operation {
        action: Action::Read,
        ..write(key, times, "", outcome)
    }
}

fn good() -> History {
    let end = Final {
        key: "k".into(),
        values: vec!["a".into(), "b".into()],
    };
    History {
        operations: vec![
            write("k", (0, 1), "a", done("a", 10)),
            read("k", (2, 3), done("a", 10)),
            write("k", (4, 3_000_000), "a>b", done("b", 12)),
            write("k", (4, 6), "a>c", Outcome::Refused),
            read("k", (3_000_001, 3_000_002), done("b", 12)),
        ],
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
    assert_eq!(verdict.violations, [""; 0]);
    assert_eq!(
        (
            verdict.acknowledged,
            verdict.refused,
            verdict.lost,
            verdict.stale
        ),
        (2, 1, 0, 0)
    );
    // The recovery from the one fault took 2 ms.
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
    type Corruption = fn(&mut History);
    // Each case is a part of the expected message, and a change that makes the history wrong.
    let cases: [(&str, Corruption); 6] = [
        ("lost:", |history| history.end[0].values.truncate(1)),
        ("twice", |history| history.end[0].values.push("b".into())),
        ("refused, but applied", |history| {
            history.end[0].values.push("c".into())
        }),
        ("stale", |history| {
            history.operations[4].outcome = done("a", 10)
        }),
        ("not linearizable", |history| {
            history.operations[4].outcome = Outcome::Absent
        }),
        ("was acknowledged before this began", |history| {
            history.operations[2].outcome = done("b", 9)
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
    let updated = ["a".to_owned(), "d".to_owned()];
    let again = [
        read("k", (4_000_001, 4_000_002), done("a", 10)),
        write("k", (4_000_003, 4_000_004), "a>d", done("d", 1_011)),
        read("k", (4_000_005, 4_000_006), done("d", 1_011)),
    ];
    history.operations.extend(again);
    history.end[0].values = updated.to_vec();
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
    assert_eq!(verdict.violations, [""; 0]);
    let figures = (verdict.acknowledged, verdict.after_backup, verdict.lost);
    // The acknowledged writes are `a`, `b`, `d`, and the restore of the object, which counts as
    // one.
    assert_eq!(figures, (4, 1, 0));

    type Corruption = fn(&mut History);
    fn restored(history: &mut History) -> &mut Restored {
        history.restored.as_mut().unwrap()
    }
    // Each case is a part of the expected message, and a change that makes the history wrong.
    let cases: [(&str, Corruption); 6] = [
        ("lost:", |history| restored(history).objects.clear()),
        ("later than the backup", |history| {
            restored(history).objects[0].values.push("b".into());
        }),
        ("lost:", |history| restored(history).revision = 13),
        ("later than the backup", |history| {
            restored(history).objects[0].revision = 12;
        }),
        ("stale", |history| {
            history.operations[5].outcome = Outcome::Absent
        }),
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
    assert!(!is_valid(&[Listed(10), Change(12), Change(1_012)]));
    assert!(!is_valid(&[Listed(10), Bookmark(1_012)]));
    assert!(!is_valid(&[Listed(10), Change(12)]));
}

#[test]
fn a_watch_must_deliver_each_change_once_and_in_order() {
    use Seen::{Bookmark, Change, Listed};
    let all_revisions = BTreeSet::from([3, 5, 8, 9]);
    // Each case is the start of the expected error, or "" for none, and what a watcher saw.
    let cases: [(&str, &[Seen]); 11] = [
        ("", &[]),
        ("", &[Listed(1), Change(3), Bookmark(3), Bookmark(4)]),
        (
            "",
            &[
                Listed(1),
                Change(3),
                Change(5),
                Bookmark(6),
                Change(8),
                Change(9),
            ],
        ),
        ("", &[Listed(1), Change(3), Listed(8), Change(9)]),
        ("", &[Listed(4), Change(5)]),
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
    for (expected, seen) in cases {
        let found = watch_contract(seen, &all_revisions)
            .err()
            .unwrap_or_default();
        assert!(
            found.starts_with(expected) && found.is_empty() == expected.is_empty(),
            "{seen:?}: {found:?}"
        );
    }
}
