//! Tests the linearizability checker. A *history* lists the operations of clients on one key. Each
//! line of a history has an operation's start time, its end time, and one of these:
//!
//! ```text
//! +a     create the key with the value a
//! a>b    update the value to b, if it is a
//! =a     a read that returned a
//! =-     a read that found no key
//! ```
//!
//! An operation succeeded unless it has a suffix: `?` if its outcome is unknown, `!` for a
//! conflict, `~` if it was refused without any effect, and `0` if the key did not exist.

use super::{Violation, check};
use crate::history::{Action, Operation, Outcome};

fn parse(history: &str) -> Vec<Operation> {
    let lines = history.lines().map(str::trim);
    lines
        .filter(|line| !line.is_empty())
        .map(parse_operation)
        .collect()
}

fn parse_operation(line: &str) -> Operation {
    let [invoked, returned, notation] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{line}")
    };
    let body = notation.trim_end_matches(['?', '!', '~', '0']);
    // `value` is the value that was written or read.
    let (action, value) = if let Some(value) = body.strip_prefix('+') {
        (
            Action::Create {
                value: value.into(),
            },
            value,
        )
    } else if let Some((expected, value)) = body.split_once('>') {
        let update = Action::Update {
            expected: expected.into(),
            value: value.into(),
        };
        (update, value)
    } else {
        (Action::Read, body.trim_start_matches('='))
    };
    let outcome = match notation.chars().last() {
        Some('?') => Outcome::Unknown,
        Some('!') => Outcome::Conflict,
        Some('~') => Outcome::Refused,
        Some('0') => Outcome::Absent,
        _ if value == "-" => Outcome::Absent,
        _ => Outcome::Done {
            value: value.into(),
            revision: 0,
        },
    };
    Operation {
        server: "s".into(),
        key: "k".into(),
        action,
        invoked: invoked.parse().unwrap(),
        returned: returned.parse().unwrap(),
        outcome,
    }
}

#[test]
fn linearizable_histories_are_accepted() {
    for (name, text) in [
        ("an empty history", ""),
        (
            "sequential operations",
            "0 1 =-\n2 3 +a\n4 5 =a\n6 7 a>b\n8 9 =b",
        ),
        (
            "a read during a write sees the old or the new value",
            "0 1 +a\n2 9 a>b\n3 4 =a\n5 6 =b",
        ),
        (
            "of two concurrent updates, one succeeds and one conflicts",
            "0 1 +a\n2 9 a>b\n2 9 a>c!\n10 11 =b",
        ),
        (
            "a conflict is reported before the winning update returns",
            "0 1 +a\n2 4 a>c!\n2 9 a>b",
        ),
        ("two creates", "0 5 +a\n0 5 +b!\n6 7 =a"),
        (
            "a write with an unknown outcome never takes effect",
            "0 1 +a\n2 3 a>b?\n4 5 =a\n6 7 a>c\n8 9 =c",
        ),
        (
            "a write with an unknown outcome takes effect late",
            "0 1 +a\n2 3 a>b?\n4 5 =a\n6 7 =b\n8 9 b>c",
        ),
        (
            "a write with an unknown outcome is seen only by the next update",
            "0 1 +a\n2 3 a>b?\n4 5 b>c\n6 7 =c",
        ),
        (
            "a create with an unknown outcome",
            "0 1 +a?\n2 3 =-\n4 5 +b!\n6 7 =a",
        ),
        ("a refused write", "0 1 +a\n2 3 a>b~\n4 5 =a"),
        ("an update of a missing key", "0 1 a>b0\n2 3 +c"),
        (
            "operations that touch at one instant are concurrent",
            "0 1 +a\n1 2 =-",
        ),
        (
            "a read with an unknown outcome is ignored",
            "0 1 +a\n2 3 =zz?\n4 5 =a",
        ),
        (
            "many concurrent operations",
            "0 9 +a\n0 9 a>b\n0 9 b>c\n0 9 c>d\n0 9 =b\n0 9 =d\n0 9 a>x!\n0 9 =-",
        ),
    ] {
        assert_eq!(check(&parse(text)), Ok(()), "{name}");
    }
}

#[test]
fn a_history_that_is_not_linearizable_is_rejected_at_the_offending_operation() {
    // `wrong` is the index of the operation that the checker must report.
    for (name, wrong, text) in [
        ("a stale read", 2, "0 1 +a\n2 3 a>b\n4 5 =a"),
        ("an acknowledged create is gone", 1, "0 1 +a\n2 3 =-"),
        (
            "an acknowledged update is gone",
            3,
            "0 1 +a\n2 3 a>b\n4 5 =b\n6 7 =a",
        ),
        (
            "two writers both win",
            1,
            "0 1 +a\n2 9 a>b\n3 10 a>c\n11 12 =c",
        ),
        (
            "two updates succeed from the same value",
            2,
            "0 1 +a\n2 3 a>b\n4 5 a>c",
        ),
        (
            "a later read sees an older value",
            3,
            "0 1 +a\n2 20 a>b\n3 4 =b\n5 6 =a",
        ),
        ("a read from the future", 1, "0 1 +a\n2 3 =b\n4 5 a>b"),
        ("a refused write happened", 2, "0 1 +a\n2 3 a>b~\n4 5 =b"),
        (
            "a write that conflicted happened",
            1,
            "0 1 +a\n2 3 a>b!\n4 5 =b",
        ),
        (
            "an update conflicts although the value matches",
            1,
            "0 1 +a\n2 3 a>b!\n4 5 =a",
        ),
        (
            "a create conflicts although the key is missing",
            0,
            "0 1 +a!\n2 3 =-",
        ),
        (
            "a write with an unknown outcome took effect before it was sent",
            1,
            "0 1 +a\n2 3 =b\n4 5 a>b?",
        ),
        (
            "a write with an unknown outcome took effect twice",
            4,
            "0 1 +a\n2 3 a>b?\n4 5 =b\n6 7 b>a2\n8 9 =b",
        ),
        (
            "a write with an unknown outcome took effect and was then lost",
            3,
            "0 1 +a\n2 3 a>b?\n4 5 =b\n6 7 =a",
        ),
        (
            "a read returns a value that was never written",
            1,
            "0 1 +a\n2 3 =z",
        ),
    ] {
        let operations = parse(text);
        let found = check(&operations);
        let expected = Err(Violation::NoValidOrder(Box::new(operations[wrong].clone())));
        assert_eq!(found, expected, "{name}");
    }
}

/// Generates random histories of a few concurrent operations.
#[test]
fn the_checker_agrees_with_a_brute_force_search() {
    use rand::{RngExt as _, SeedableRng as _};
    let mut random = rand::rngs::StdRng::seed_from_u64(7);
    let (mut good, mut bad) = (0, 0);
    for _ in 0..4000 {
        let count = random.random_range(2..6);
        let lines: Vec<String> = (0..count)
            .map(|i| {
                let begin = random.random_range(0..8);
                let end = begin + random.random_range(0..6);
                let value = |n: u32| ["a", "b", "c", "d", "e", "f"][n as usize];
                let body = match random.random_range(0..4) {
                    0 => format!("+{}", value(i)),
                    1 => format!("{}>{}", value(random.random_range(0..count)), value(i)),
                    2 => format!("={}", value(random.random_range(0..count))),
                    _ => "=-".to_owned(),
                };
                let is_write = !body.starts_with('=');
                let suffix = match random.random_range(0..6) {
                    0 if is_write => "?",
                    1 if is_write => "!",
                    _ => "",
                };
                format!("{begin} {end} {body}{suffix}")
            })
            .collect();
        let operations = parse(&lines.join("\n"));
        let is_linearizable = has_valid_order(&operations, &mut vec![], None);
        assert_eq!(check(&operations).is_ok(), is_linearizable, "{lines:#?}");
        if is_linearizable { good += 1 } else { bad += 1 }
    }
    // The sample must have plenty of histories of both kinds.
    assert!(good > 300 && bad > 300, "{good} good, {bad} bad");
}

/// Whether some order of the remaining operations is linearizable. `done` has the indexes of the
/// operations that are already ordered, and `state` is the key's value after them.
fn has_valid_order(operations: &[Operation], done: &mut Vec<usize>, state: Option<&str>) -> bool {
    let remaining: Vec<usize> = (0..operations.len())
        .filter(|i| !done.contains(i))
        .collect();
    // An operation with an unknown outcome need not have happened.
    if remaining
        .iter()
        .all(|i| operations[*i].outcome == Outcome::Unknown)
    {
        return true;
    }
    remaining.iter().any(|i| {
        let next = &operations[*i];
        let ended_before_it = |other: &usize| {
            let other = &operations[*other];
            other.outcome != Outcome::Unknown && other.returned < next.invoked
        };
        if remaining.iter().any(ended_before_it) {
            return false;
        }
        // An update requires its expected value, and a create requires that there is none.
        let precondition_holds = match &next.action {
            Action::Update { expected, .. } => state == Some(expected.as_str()),
            _ => state.is_none(),
        };
        // This is `None` for a read.
        let value_to_write = next.value();
        let after = match (&next.outcome, value_to_write) {
            (Outcome::Unknown, Some(value)) if precondition_holds => Some(value),
            (Outcome::Unknown, _) => state,
            (Outcome::Done { .. }, Some(value)) if precondition_holds => Some(value),
            (Outcome::Done { value, .. }, None) if state == Some(value) => state,
            (Outcome::Absent, _) if state.is_none() => state,
            (Outcome::Conflict, _) if !precondition_holds => state,
            _ => return false,
        };
        done.push(*i);
        let fits = has_valid_order(operations, done, after);
        done.pop();
        fits
    })
}
