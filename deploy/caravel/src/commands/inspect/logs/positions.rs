//! Remembers how far each container's log was printed, so that overlapping searches print every
//! line once. Does no I/O.
//!
//! A *log* is one output stream of one run of a container. A line's *position* is its timestamp and
//! its index among that log's lines with the same timestamp. A line is new if its position is after
//! the last printed one:
//!
//! ```text
//! first search:   (10:00, 0) (10:01, 0)             prints both
//! second search:             (10:01, 0) (10:01, 1)  prints only (10:01, 1)
//! ```

use std::collections::HashMap;
use std::time::Instant;

use caravel_log_search::Stream;
use jiff::Timestamp;

use super::search::{Entry, MAX_AGE, Matches};

/// Identifies a log. Timestamps never decrease within one log.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Log {
    node: String,
    namespace: String,
    pod: String,
    container: String,
    restart_count: u32,
    is_stderr: bool,
}

impl Log {
    fn of(entry: &Entry) -> Self {
        Self {
            node: entry.line.node.clone(),
            namespace: entry.namespace.clone(),
            pod: entry.line.pod.clone(),
            container: entry.line.container.clone(),
            restart_count: entry.line.restart,
            is_stderr: entry.line.stream == Stream::Stderr,
        }
    }
}

/// A line's timestamp, and its index among the lines of its log with that timestamp.
type Position = (Timestamp, usize);

#[derive(Default)]
pub struct Positions {
    /// The last printed line of each log, and when it was printed.
    printed: HashMap<Log, (Position, Instant)>,
    /// Lines up to this time were skipped, for example because of `--tail`. Later searches skip
    /// them too.
    skipped_until: Option<Timestamp>,
    /// The time of the newest line that `advance` has returned.
    newest: Option<Timestamp>,
}

impl Positions {
    /// Whether lines are missing between the earlier searches and this one. A search with too many
    /// matches is *truncated*: it drops its oldest lines, up to the time `truncated.until`.
    pub fn has_gap(&self, matches: &Matches) -> bool {
        let Some(truncated) = matches.truncated else {
            return false;
        };
        let covered_until = later(self.newest, self.skipped_until);
        covered_until.is_none_or(|covered| truncated.until > covered)
    }

    /// Returns the lines that were not returned before.
    pub fn advance(&mut self, matches: Matches, now: Instant) -> Vec<Entry> {
        let lines = self.catch_up(matches.lines, self.skipped_until, now);
        let last_returned = lines.last().map(|entry| entry.line.time);
        self.newest = later(self.newest, last_returned);
        let truncated_until = matches.truncated.map(|truncated| truncated.until);
        self.skipped_until = later(self.skipped_until, truncated_until);
        // Later searches reach back at most `MAX_AGE`, so forget the logs that are long idle.
        self.printed
            .retain(|_, (_, at)| now.duration_since(*at) < 2 * MAX_AGE);
        lines
    }

    /// Returns those of `lines` that are later than `after` and were not returned before.
    ///
    /// The limit is `after` instead of `skipped_until`, so that a caller can print the old lines
    /// that were missed while a node or namespace was unavailable.
    pub fn catch_up(
        &mut self,
        mut lines: Vec<Entry>,
        after: Option<Timestamp>,
        now: Instant,
    ) -> Vec<Entry> {
        // Lines do not carry their index, so count each log's lines with equal timestamps here.
        let mut previous_positions: HashMap<Log, Position> = HashMap::new();
        lines.retain(|entry| {
            let log = Log::of(entry);
            let time = entry.line.time;
            let index = match previous_positions.get(&log) {
                Some((previous_time, index)) if *previous_time == time => index + 1,
                _ => 0,
            };
            previous_positions.insert(log.clone(), (time, index));
            if after.is_some_and(|after| time <= after) {
                return false;
            }
            self.record_if_new(log, (time, index), now)
        });
        lines
    }

    /// Records `position` as printed, and returns true, unless it has been printed already.
    fn record_if_new(&mut self, log: Log, position: Position, now: Instant) -> bool {
        let last_printed = self.printed.get(&log);
        let is_new = last_printed.is_none_or(|(printed, _)| position > *printed);
        if is_new {
            self.printed.insert(log, (position, now));
        }
        is_new
    }
}

/// Returns the later time. Any time is later than `None`.
fn later(a: Option<Timestamp>, b: Option<Timestamp>) -> Option<Timestamp> {
    a.max(b)
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_log_search::{Line, Results};

    /// A limit that is above the number of lines in every test.
    const ALL: usize = 9;

    /// Returns the result of a search that keeps its last `limit` lines. Each word is a line: a
    /// letter for its namespace, and a digit for its time.
    fn matches(words: &str, limit: usize) -> Matches {
        let mut matches = Matches::default();
        for word in words.split_whitespace() {
            let line = Line {
                time: Timestamp::from_second(word[1..].parse().unwrap()).unwrap(),
                node: "node".into(),
                pod: "pod".into(),
                pod_deleted: false,
                container: "main".into(),
                restart: 0,
                stream: Stream::Stdout,
                text: word.into(),
            };
            let results = Results {
                lines: vec![line],
                ..Results::default()
            };
            matches.merge(&word[..1], results, limit);
        }
        matches
    }

    #[test]
    fn overlapping_searches_print_each_line_once() {
        // `first` and `second` are the lines that two searches find. The first search is limited to
        // its last `tail` lines.
        for (case, tail, first, second, expected) in [
            ("an overlap", ALL, "a1 a2", "a2 a3", "a1 a2 a3"),
            ("equal lines", ALL, "a1 a1", "a1 a1 a1", "a1 a1 a1"),
            (
                "older lines of another log arrive late",
                ALL,
                "a5",
                "b3 a5",
                "a5 b3",
            ),
            (
                "lines before the tail stay skipped",
                2,
                "a1 a3 b2",
                "a1 a3 b2 b4",
                "b2 a3 b4",
            ),
            (
                "the tail starts between two lines with the same time",
                1,
                "a1 a1",
                "a1 a1 a2",
                "a1 a2",
            ),
            ("a tail of zero", 0, "a1 b2", "a1 b2 a3", "a3"),
        ] {
            let mut positions = Positions::default();
            let mut lines = positions.advance(matches(first, tail), Instant::now());
            lines.extend(positions.advance(matches(second, ALL), Instant::now()));
            let texts = Vec::from_iter(lines.into_iter().map(|entry| entry.line.text));
            assert_eq!(texts.join(" "), expected, "{case}");
        }
    }

    #[test]
    fn truncation_is_a_gap_only_if_it_drops_unprinted_lines() {
        let mut positions = Positions::default();
        positions.advance(matches("a1 a2", ALL), Instant::now());
        // A limit of 2 drops only the two printed lines. A limit of 1 drops `a3` too.
        assert!(!positions.has_gap(&matches("a1 a2 a3 a4", 2)));
        assert!(positions.has_gap(&matches("a1 a2 a3 a4", 1)));
    }

    #[test]
    fn missed_lines_are_returned_although_other_searches_were_truncated() {
        let (mut positions, now) = (Positions::default(), Instant::now());
        positions.advance(matches("a5 a6 a7", 2), now);
        // That search skipped everything up to second 5. Yet `b2` is printed, because `catch_up`
        // skips only up to second 1.
        let before_tail = Timestamp::from_second(1).ok();
        let mut lines = positions.catch_up(matches("b1 b2 b9", ALL).lines, before_tail, now);
        lines.extend(positions.advance(matches("a7 a8 b9", ALL), now));
        let texts = Vec::from_iter(lines.into_iter().map(|entry| entry.line.text));
        assert_eq!(texts, ["b2", "b9", "a8"]);
    }
}
