//! Builds index keys (*terms*) that sort by time, so that a controller can find all expired objects
//! with one range lookup.

use std::ops::Range;

use jiff::Timestamp;

/// The term for the time `at`. Terms sort by `group`, such as a namespace, and then by whole
/// seconds.
pub fn term(group: &str, at: Timestamp) -> String {
    of_second(group, at.as_second())
}

/// The terms of `group` up to and including the second of `last`.
pub fn until(group: &str, last: Timestamp) -> Range<String> {
    term(group, Timestamp::MIN)..of_second(group, last.as_second() + 1)
}

fn of_second(group: &str, second: i64) -> String {
    format!("{group}/{:012}", second - Timestamp::MIN.as_second())
}
