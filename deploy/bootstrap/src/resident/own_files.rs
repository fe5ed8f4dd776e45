//! Locates the files of a *resident* process: a helper of the node daemon, such as the DNS server,
//! that runs as `caravel COMMAND`.
//!
//! The daemon keeps `COMMAND.pid` and `COMMAND.old` in the node's run directory. They identify the
//! newest process and the predecessor that it is replacing. The resident cannot read the run
//! directory, so the daemon copies both files to the resident's working directory, next to the
//! resident's kubeconfig. The resident can write only to the subdirectory `out`.

use super::directory::OUT;
use caravel_lab::process::Process;
use std::path::{Path, PathBuf};

/// The name of the copy of `COMMAND.pid`.
pub(super) const NEWEST: &str = "pid";
/// The name of the copy of `COMMAND.old`.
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

    /// Whether the process was started by a daemon of an earlier release, which passes
    /// `COMMAND.kubeconfig` in the run directory. This happens after the binary was upgraded, if
    /// the old daemon starts a resident before the daemon itself is restarted.
    fn is_in_run_directory(self) -> bool {
        self.0.extension().is_some()
    }
}
