//! What a resident process is limited to. The process applies it to itself, before it reads from the network.

use caravel_privileges::Service;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;

/// Prefixes of the variables that it inherits. The others may hold a join token or a proxy's password.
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
    pub service: Service,
    /// The cgroup of all the node's services.
    pub cgroup: String,
    /// Bytes, for the process and its predecessor together.
    pub memory_limit: u64,
    /// Root's files that it reads, and the names of their copies in its working directory.
    pub inputs: Vec<(PathBuf, &'static str)>,
    /// Files that it creates in `out`, and that others find in the run directory.
    pub shared: &'static [&'static str],
}

impl Confinement {
    pub fn new(service: Service, cgroup_parent: &str, memory_limit: u64) -> Self {
        Self {
            service,
            cgroup: cgroup(cgroup_parent),
            memory_limit,
            inputs: Vec::new(),
            shared: &[],
        }
    }

    /// Of a process that left no error behind.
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

/// The cgroup of a node's services, beside that of its pods.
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
