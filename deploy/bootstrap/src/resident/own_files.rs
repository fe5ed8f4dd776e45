//! Where a resident process finds its files.

use super::directory::OUT;
use caravel_lab::process::Process;
use std::path::{Path, PathBuf};

/// The daemon's copies of `COMMAND.pid` and `COMMAND.old`: the newest process, and the one that this replaces.
pub(super) const NEWEST: &str = "pid";
pub(super) const PREDECESSOR: &str = "old";
/// The daemon moves it from `out` to `COMMAND.status`.
pub(super) const STATUS: &str = "status";

/// Derived from the process's `--kubeconfig`.
#[derive(Clone, Copy)]
pub struct OwnFiles<'a>(pub &'a Path);

impl OwnFiles<'_> {
    pub fn newest(self) -> Option<Process> {
        Process::load(&self.input(NEWEST))
    }

    pub fn predecessor(self) -> Option<Process> {
        Process::load(&self.input(PREDECESSOR))
    }

    pub fn status(self) -> PathBuf {
        if self.is_in_run_directory() {
            self.input(STATUS)
        } else {
            self.writable_directory().join(STATUS)
        }
    }

    pub fn writable_directory(self) -> PathBuf {
        self.0
            .with_file_name(if self.is_in_run_directory() { "" } else { OUT })
    }

    fn input(self, name: &str) -> PathBuf {
        if self.is_in_run_directory() {
            self.0.with_extension(name)
        } else {
            self.0.with_file_name(name)
        }
    }

    /// The daemon of an earlier release passes `COMMAND.kubeconfig` there. It runs this program from an upgrade until its own restart.
    fn is_in_run_directory(self) -> bool {
        self.0.extension().is_some()
    }
}
