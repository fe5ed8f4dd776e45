//! Reports the progress of a long command on standard error: one updating line on a terminal, periodic lines in a log.
//! A command that finishes quickly prints nothing.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// The interval between updates on a terminal, and between lines in a log.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Moves the cursor to the start of the line, and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

pub struct Progress {
    terminal: bool,
    last_update: Instant,
    /// Whether a progress line is on the terminal, and must be erased at the end.
    is_line_shown: bool,
}

impl Progress {
    pub fn begin() -> Self {
        Self {
            terminal: std::io::stderr().is_terminal(),
            last_update: Instant::now(),
            is_line_shown: false,
        }
    }

    /// Prints the progress if the interval has passed since the last update.
    pub fn update(&mut self, text: impl FnOnce() -> String) {
        let interval = if self.terminal {
            TERMINAL_INTERVAL
        } else {
            LOG_INTERVAL
        };
        if self.last_update.elapsed() >= interval {
            self.show(&text());
        }
    }

    /// Announces a new phase, during which there will be no updates. A terminal shows it at once.
    pub fn next_phase(&mut self, text: &str) {
        if self.terminal || self.last_update.elapsed() >= LOG_INTERVAL {
            self.show(text);
        }
    }

    fn show(&mut self, text: &str) {
        self.last_update = Instant::now();
        self.is_line_shown = self.terminal;
        let mut out = std::io::stderr();
        // A closed standard error must not stop the work.
        let _ = match self.terminal {
            true => write!(out, "{ERASE_LINE}{text} "),
            false => writeln!(out, "{text}"),
        };
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_line_shown {
            let _ = write!(std::io::stderr(), "{ERASE_LINE}");
        }
    }
}

/// Formats byte counts as `12.0 of 48.0 MiB, 25%`.
pub fn format_bytes(bytes: u64, total: u64) -> String {
    let percent = 100 * bytes / total.max(1);
    format!("{:.1} of {:.1} MiB, {percent}%", mib(bytes), mib(total))
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    #[test]
    fn progress_shows_sizes_and_a_percentage() {
        for (bytes, total, expected) in [
            (0, 0, "0.0 of 0.0 MiB, 0%"),
            (12 << 20, 48 << 20, "12.0 of 48.0 MiB, 25%"),
            (48 << 20, 48 << 20, "48.0 of 48.0 MiB, 100%"),
        ] {
            assert_eq!(super::format_bytes(bytes, total), expected);
        }
    }
}
