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

/// Identifies a log: the node, namespace, pod and container; the restart count; and whether the
/// stream is stderr. Timestamps never decrease within one log.
type Log = ([String; 4], u32, bool);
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
        matches.truncated.map(|truncated| truncated.until) > self.newest.max(self.skipped_until)
    }

    /// Returns the lines that were not returned before.
    pub fn advance(&mut self, matches: Matches, now: Instant) -> Vec<Entry> {
        let lines = self.catch_up(matches.lines, self.skipped_until, now);
        self.newest = self.newest.max(lines.last().map(|entry| entry.line.time));
        self.skipped_until = self
            .skipped_until
            .max(matches.truncated.map(|truncated| truncated.until));
        // Forget the logs that were last printed long before any time that a search reaches back
        // to.
        self.printed
            .retain(|_, (_, at)| now.duration_since(*at) < 2 * MAX_AGE);
        lines
    }

    /// Returns those of `lines` that are later than `after` and were not returned before.
    ///
    /// This is also called for the lines that earlier searches missed while a node or namespace was
    /// unavailable. That is why it takes `after` and ignores `skipped_until`, which other searches
    /// may have advanced in the meantime.
    pub fn catch_up(
        &mut self,
        mut lines: Vec<Entry>,
        after: Option<Timestamp>,
        now: Instant,
    ) -> Vec<Entry> {
        let mut current: HashMap<Log, Position> = HashMap::new();
        lines.retain(|Entry { namespace, line }| {
            let names = [&line.node, namespace, &line.pod, &line.container].map(String::clone);
            let log = (names, line.restart, line.stream == Stream::Stderr);
            let position = match current.get(&log) {
                Some((time, number)) if *time == line.time => (line.time, number + 1),
                _ => (line.time, 0),
            };
            current.insert(log.clone(), position);
            let is_new = Some(line.time) > after
                && self
                    .printed
                    .get(&log)
                    .is_none_or(|(printed, _)| position > *printed);
            if is_new {
                self.printed.insert(log, (position, now));
            }
            is_new
        });
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_log_search::{Line, Results};

    /// Each word is a line: a letter for its namespace, and a digit for its time.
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
            ("an overlap", 9, "a1 a2", "a2 a3", "a1 a2 a3"),
            ("equal lines", 9, "a1 a1", "a1 a1 a1", "a1 a1 a1"),
            (
                "older lines of another log arrive late",
                9,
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
            lines.extend(positions.advance(matches(second, 9), Instant::now()));
            let texts = Vec::from_iter(lines.into_iter().map(|entry| entry.line.text));
            assert_eq!(texts.join(" "), expected, "{case}");
        }
    }

    #[test]
    fn truncation_is_a_gap_only_if_it_drops_unprinted_lines() {
        let mut positions = Positions::default();
        positions.advance(matches("a1 a2", 9), Instant::now());
        assert!(!positions.has_gap(&matches("a1 a2 a3 a4", 2)));
        assert!(positions.has_gap(&matches("a1 a2 a3 a4", 1)));
    }

    #[test]
    fn missed_lines_are_returned_although_other_searches_were_truncated() {
        let (mut positions, now) = (Positions::default(), Instant::now());
        positions.advance(matches("a5 a6 a7", 2), now);
        let before_tail = Timestamp::from_second(1).ok();
        let mut lines = positions.catch_up(matches("b1 b2 b9", 9).lines, before_tail, now);
        lines.extend(positions.advance(matches("a7 a8 b9", 9), now));
        let texts = Vec::from_iter(lines.into_iter().map(|entry| entry.line.text));
        assert_eq!(texts, ["b2", "b9", "a8"]);
    }
}
