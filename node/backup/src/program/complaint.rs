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
        let message = message_of(line);
        if message.is_empty() {
            return;
        }
        if message.contains("returned error, retrying after") {
            self.latest_retry = Some(message);
        } else if self.last.is_empty() && total_bytes(&self.first) + message.len() <= MAX_BYTES {
            self.first.push(message);
        } else {
            self.last.push_back(message);
            while self.last.len() > 1 && total_bytes(&self.last) > MAX_BYTES {
                self.last.pop_front();
            }
        }
    }
}

/// Returns the message of one line, cut to `MAX_BYTES`. With `--json`, restic 0.18 prints its
/// errors as JSON objects. Any other line is its own message.
fn message_of(line: &[u8]) -> String {
    let json: serde_json::Value = serde_json::from_slice(line).unwrap_or_default();
    let from_json = json["message"]
        .as_str()
        .map(|text| text.replace('\n', "; "));
    let bytes = match &from_json {
        Some(message) => message.as_bytes().trim_ascii(),
        None => line.trim_ascii(),
    };
    String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_BYTES)]).into_owned()
}

fn total_bytes<'a>(lines: impl IntoIterator<Item = &'a String>) -> usize {
    lines.into_iter().map(String::len).sum()
}

impl fmt::Display for StderrSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::from_iter(self.first.iter().chain(&self.last).map(String::as_str));
        if self.first.is_empty() {
            lines.extend(self.latest_retry.as_deref());
        }
        formatter.write_str(&lines.join("; "))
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
