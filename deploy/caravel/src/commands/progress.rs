//! Reports the progress of a long command on standard error: one updating line on a terminal, periodic lines in a log.
//! A command that finishes quickly prints nothing.

use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// How often it is said on a terminal, and in a log.
const SAY: Duration = Duration::from_millis(500);
const NOTE: Duration = Duration::from_secs(10);
/// Back to the beginning of the line, and away with what is there.
const OVER: &str = "\r\x1b[K";

pub struct Progress {
    terminal: bool,
    said: Instant,
    /// A line stands on the terminal.
    stands: bool,
}

impl Progress {
    pub fn begin() -> Self {
        Self {
            terminal: std::io::stderr().is_terminal(),
            said: Instant::now(),
            stands: false,
        }
    }

    /// Says how far it is, if it is time to.
    pub fn at(&mut self, text: impl FnOnce() -> String) {
        let every = if self.terminal { SAY } else { NOTE };
        if self.said.elapsed() >= every {
            self.say(&text());
        }
    }

    /// Says what is done now: nothing will be heard for a while.
    pub fn turn(&mut self, text: &str) {
        if self.terminal || self.said.elapsed() >= NOTE {
            self.say(text);
        }
    }

    fn say(&mut self, text: &str) {
        self.said = Instant::now();
        self.stands = self.terminal;
        let mut out = std::io::stderr();
        // Nobody looks any more; the work goes on.
        let _ = match self.terminal {
            true => write!(out, "{OVER}{text} "),
            false => writeln!(out, "{text}"),
        };
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.stands {
            let _ = write!(std::io::stderr(), "{OVER}");
        }
    }
}

/// `12.0 of 48.0 MiB, 25%`.
pub fn of(bytes: u64, all: u64) -> String {
    let percent = 100 * bytes / all.max(1);
    format!("{:.1} of {:.1} MiB, {percent}%", mib(bytes), mib(all))
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    #[test]
    fn how_far_of_how_much() {
        for (bytes, all, expected) in [
            (0, 0, "0.0 of 0.0 MiB, 0%"),
            (12 << 20, 48 << 20, "12.0 of 48.0 MiB, 25%"),
            (48 << 20, 48 << 20, "48.0 of 48.0 MiB, 100%"),
        ] {
            assert_eq!(super::of(bytes, all), expected);
        }
    }
}
