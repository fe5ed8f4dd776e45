//! Detects a crash loop of a *resident* process (a helper of the node daemon, such as the DNS
//! server), and passes its last error to that daemon.

use super::directory::OUT;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

/// The environment variable by which a process knows that it is a resident process.
pub(super) const SUPERVISED_VARIABLE: &str = "CARAVEL_SUPERVISED";
/// The name of the file that holds the process's last error. The file is in [`OUT`], the process's
/// writable directory.
pub(super) const ERROR: &str = "error";
/// A process that has run this long counts as started successfully.
pub const MIN_UPTIME: Duration = Duration::from_secs(5);
/// The number of consecutive early failures that counts as a crash loop.
const CRASH_LOOP_THRESHOLD: u32 = 4;
const MAX_ERROR_CHARS: usize = 500;

/// Records the error with which this process exits, if it is a resident process.
pub fn record(error: &str) {
    if std::env::var_os(SUPERVISED_VARIABLE).is_some() {
        let file = Path::new(OUT).join(ERROR);
        // The process may still be root, so it must not write through a symlink. It therefore
        // removes the file and creates a new one. A failure to write is ignored, because `error` is
        // also logged.
        drop(std::fs::remove_file(&file));
        drop(File::create_new(file).and_then(|mut file| write!(file, "{error:.MAX_ERROR_CHARS$}")));
    }
}

#[derive(Debug, Default)]
pub struct Failures {
    in_a_row: u32,
    last: String,
}

impl Failures {
    pub fn failed(&mut self, error: String) {
        self.in_a_row = self.in_a_row.saturating_add(1);
        self.last = error;
    }

    pub fn clear(&mut self) {
        self.in_a_row = 0;
    }

    /// Returns the last error if the process is in a crash loop.
    pub fn crash_loop_error(&self) -> Option<&String> {
        (self.in_a_row >= CRASH_LOOP_THRESHOLD).then_some(&self.last)
    }
}
