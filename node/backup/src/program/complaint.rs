//! Condenses a program's standard error into a short message, by keeping its first and last lines.
//!
//! Both ends are needed for restic, the backup program. It may print the reason for a failure
//! first, followed by a stack trace. It may also print the reason last, after errors about single
//! files and after many retries.

use std::collections::VecDeque;
use std::fmt;

/// This limit applies separately to each line, to all of `first`, and to all of `last`.
const MAX_BYTES: usize = 400;

#[derive(Default)]
pub(crate) struct StderrSummary {
    first: Vec<String>,
    last: VecDeque<String>,
    /// The newest message about a retry. It is shown only if there are no other lines.
    latest_retry: Option<String>,
}

impl StderrSummary {
    pub fn push(&mut self, line: &[u8]) {
        // With `--json`, restic 0.18 prints its errors as JSON objects.
        let wrapped: serde_json::Value = serde_json::from_slice(line).unwrap_or_default();
        let message = wrapped["message"]
            .as_str()
            .map(|text| text.replace('\n', "; "));
        let line = message.as_deref().map_or(line, str::as_bytes).trim_ascii();
        let line = String::from_utf8_lossy(&line[..line.len().min(MAX_BYTES)]).into_owned();
        if line.contains("returned error, retrying after") {
            self.latest_retry = Some(line);
        } else if line.is_empty() {
            // Empty lines are dropped.
        } else if self.last.is_empty() && length(&self.first) + line.len() <= MAX_BYTES {
            self.first.push(line);
        } else {
            self.last.push_back(line);
            while self.last.len() > 1 && length(&self.last) > MAX_BYTES {
                self.last.pop_front();
            }
        }
    }
}

fn length<'a>(lines: impl IntoIterator<Item = &'a String>) -> usize {
    lines.into_iter().map(String::len).sum()
}

impl fmt::Display for StderrSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.first.iter().chain(&self.last);
        let lines = lines.chain(self.latest_retry.as_ref().filter(|_| self.first.is_empty()));
        formatter.write_str(&Vec::from_iter(lines.map(String::as_str)).join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_survives_any_amount_of_other_output() {
        let retry = "Load(<data/1>, 0, 0) returned error, retrying after 1s: slow down\n";
        let noise = "github.com/restic/restic/internal/backend.Save\n";
        for (output, expected) in [
            (retry.repeat(99) + "reason\n", "reason"),
            (noise.repeat(99) + "reason\n", "reason"),
            ("reason\n".to_owned() + &noise.repeat(99), "reason"),
            ("x".repeat(9999) + "\n\nreason\n", "reason"),
            (retry.repeat(99), "slow down"),
            (
                r#"{"message_type":"exit_error","message":"a\nreason"}"#.to_owned(),
                "a; reason",
            ),
        ] {
            let mut summary = StderrSummary::default();
            for line in output.lines() {
                summary.push(line.as_bytes());
            }
            let message = summary.to_string();
            assert!(message.contains(expected), "{message}");
            assert!(message.len() < 3 * MAX_BYTES, "{message}");
        }
    }
}
