//! Collects the newest lines from any number of logs, up to a number of lines and [`MAX_BYTES`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::results::{Limit, Line, MAX_BYTES, Truncated};

pub struct Newest {
    max_lines: usize,
    /// The lines and their sizes, oldest first. Logs are read backwards, so if two lines have the
    /// same time, the one pushed later is older. The key's second part is the number of the push.
    lines: BTreeMap<(Timestamp, Reverse<u64>), (Line, usize)>,
    pushes: u64,
    bytes: usize,
    /// The limit that was exceeded, and the time of the newest line that was dropped.
    truncated: Option<Truncated>,
}

impl Newest {
    #[must_use]
    pub fn new(max_lines: usize) -> Self {
        Self {
            max_lines,
            lines: BTreeMap::new(),
            pushes: 0,
            bytes: 0,
            truncated: None,
        }
    }

    /// Whether a line with this time would be accepted. Once a line has been dropped, only newer
    /// lines are accepted, so that the result has no gaps.
    #[must_use]
    pub fn wants(&self, time: Timestamp) -> bool {
        self.truncated.is_none_or(|dropped| time > dropped.until)
    }

    pub fn push(&mut self, line: Line) {
        if !self.wants(line.time) {
            return;
        }
        let size = line.size();
        self.pushes += 1;
        self.bytes += size;
        self.lines
            .insert((line.time, Reverse(self.pushes)), (line, size));
        while let Some(limit) = self.exceeded()
            && let Some((oldest, oldest_size)) = self.lines.pop_first().map(|(_, value)| value)
        {
            self.bytes -= oldest_size;
            self.truncated = Some(Truncated {
                limit,
                until: oldest.time,
            });
        }
    }

    fn exceeded(&self) -> Option<Limit> {
        if self.lines.len() > self.max_lines {
            Some(Limit::Lines)
        } else {
            (self.bytes > MAX_BYTES).then_some(Limit::ResponseSize)
        }
    }

    /// Returns the lines, oldest first, and where they were truncated.
    #[must_use]
    pub fn finish(self) -> (Vec<Line>, Option<Truncated>) {
        let lines = self.lines.into_values().map(|(line, _)| line);
        (lines.collect(), self.truncated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::Stream;

    fn line(second: i64, text: &str) -> Line {
        Line {
            time: Timestamp::from_second(second).unwrap(),
            node: "n".repeat(63),
            pod: "web".into(),
            pod_deleted: false,
            container: "main".into(),
            restart: u32::MAX,
            stream: Stream::Stdout,
            text: text.into(),
        }
    }

    #[test]
    fn the_newest_lines_are_kept_in_log_order() {
        let mut newest = Newest::new(3);
        for (second, text) in [(5, "d"), (5, "c"), (1, "old"), (3, "b"), (2, "a")] {
            newest.push(line(second, text));
        }
        let (lines, truncated) = newest.finish();
        let texts: Vec<&str> = lines.iter().map(|line| line.text.as_str()).collect();
        assert_eq!(texts, ["b", "c", "d"]);
        let truncated = truncated.unwrap();
        assert_eq!(
            (truncated.limit, truncated.until.as_second()),
            (Limit::Lines, 2)
        );
    }

    #[test]
    fn escape_codes_count_with_their_size_in_json() {
        let mut newest = Newest::new(1000);
        for second in 0..60 {
            newest.push(line(second, &"\u{1b}".repeat(16 << 10)));
        }
        let (lines, truncated) = newest.finish();
        assert_eq!(truncated.unwrap().limit, Limit::ResponseSize);
        assert!(serde_json::to_vec(&lines).unwrap().len() <= MAX_BYTES);
    }
}
