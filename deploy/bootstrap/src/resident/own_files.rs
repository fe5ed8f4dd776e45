//! Locates the files of a *resident* process: a helper of the node daemon, such as the DNS server,
//! that runs as `caravel COMMAND`.
//!
//! A resident cannot read the node's run directory, so the daemon copies what it needs into its
//! working directory, beside its kubeconfig. The resident can write only to the subdirectory `out`.

use super::directory::OUT;
use caravel_lab::process::Process;
use std::path::{Path, PathBuf};

/// The file that identifies the newest process, a copy of `COMMAND.pid` in the run directory.
pub(super) const NEWEST: &str = "pid";
/// The file that identifies the process that is being replaced, a copy of `COMMAND.old`.
pub(super) const PREDECESSOR: &str = "old";
/// The process's status file, which the daemon moves from `out` to `COMMAND.status`.
pub(super) const STATUS: &str = "status";

/// Locates a process's files from the path in its `--kubeconfig`.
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

    /// Whether the kubeconfig is `COMMAND.kubeconfig` in the run directory, as in earlier releases.
    /// An old daemon that is still running after an upgrade starts the new binary in that way.
    fn is_in_run_directory(self) -> bool {
        self.0.extension().is_some()
    }
}
