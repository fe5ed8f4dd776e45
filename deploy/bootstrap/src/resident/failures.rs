//! Detects a crash loop of a resident process, and passes its last error to the supervising daemon.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// In a resident process's environment: the path of its files, without an extension.
pub const FILES: &str = "RESIDENT_FILES";
/// A process that has run this long has started well.
pub const SETTLED: Duration = Duration::from_secs(5);
/// Early failures in a row that are reported.
const REPORTED: u32 = 4;
const MAX_ERROR: usize = 500;

/// In a resident process, one of its files. `None` in any other.
pub fn own_file(extension: &str) -> Option<PathBuf> {
    Some(Path::new(&std::env::var_os(FILES)?).with_extension(extension))
}

/// Called with the error that ends this process.
pub fn record(error: &str) {
    if let Some(file) = own_file("error") {
        // It is in the log as well.
        drop(std::fs::write(file, format!("{error:.MAX_ERROR$}")));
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

    pub fn lasting(&self) -> Option<&String> {
        (self.in_a_row >= REPORTED).then_some(&self.last)
    }
}
