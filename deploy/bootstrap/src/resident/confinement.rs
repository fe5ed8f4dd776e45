//! The user, cgroup and files that a *resident* process is confined to. A resident process is a
//! helper that outlives the node daemon, such as the DNS server. The process confines itself before
//! it reads from the network.

use caravel_privileges::Service;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;

/// The prefixes of the environment variables that the process inherits. Other variables may hold a
/// join token or a proxy's password.
const INHERITED: [&str; 7] = [
    "CARAVEL_LOG",
    "CARAVEL_WORKER_THREADS",
    "LD_LIBRARY_PATH",
    "LOCALDOMAIN",
    "RES_OPTIONS",
    "RUST_BACKTRACE",
    "TZ",
];

pub struct Confinement {
    /// Which of the node's network services the process runs.
    pub service: Service,
    /// The parent cgroup of all the node's resident processes.
    pub cgroup: String,
    /// The memory limit in bytes. While the process replaces an older process, the two share this
    /// limit.
    pub memory_limit: u64,
    /// The root-owned files that the process needs, each with the name of its copy in the working
    /// directory.
    pub inputs: Vec<(PathBuf, &'static str)>,
    /// The names of the files that the process creates in its subdirectory `out`, the only
    /// directory that it can write to. Each file gets a symlink in the node's run directory, where
    /// other processes look for the file.
    pub outputs: &'static [&'static str],
}

impl Confinement {
    pub fn new(service: Service, cgroup_parent: &str, memory_limit: u64) -> Self {
        Self {
            service,
            cgroup: cgroup(cgroup_parent),
            memory_limit,
            inputs: Vec::new(),
            outputs: &[],
        }
    }

    /// Describes the exit of a process that recorded no error.
    pub(super) fn explain(&self, status: ExitStatus) -> String {
        if status.signal() != Some(nix::libc::SIGKILL) {
            return status.to_string();
        }
        format!(
            "{status}, probably at its memory limit of {} MiB",
            self.memory_limit >> 20
        )
    }

    pub(super) fn arguments(&self, command: &str) -> [String; 2] {
        [
            format!("--cgroup={}/{command}", self.cgroup),
            format!("--memory-limit={}", self.memory_limit),
        ]
    }
}

/// Returns the cgroup of a node's resident processes, a sibling of the pods' cgroup.
pub fn cgroup(cgroup_parent: &str) -> String {
    format!("{}/services", cgroup_parent.trim_end_matches('/'))
}

pub(super) fn environment() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| {
        INHERITED
            .iter()
            .chain(caravel_host::TEST_VARIABLES)
            .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
    })
}
