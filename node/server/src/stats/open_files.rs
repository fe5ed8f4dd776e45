//! Counts the open files and sockets of a container's processes.

use std::fs;

/// The limit on the descriptors that are counted, since a container can open millions.
const MAX_DESCRIPTORS: usize = 20_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OpenFiles {
    pub descriptors: u64,
    pub sockets: u64,
    /// The first process's soft limit on open files.
    pub limit: Option<u64>,
}

/// Counts the descriptors of `processes`. This does blocking I/O.
pub(crate) fn of(processes: &[i32]) -> OpenFiles {
    let limits = processes
        .first()
        .and_then(|pid| fs::read_to_string(format!("/proc/{pid}/limits")).ok());
    let limit = limits.and_then(|limits| {
        let line = limits
            .lines()
            .find_map(|line| line.strip_prefix("Max open files"))?;
        line.split_whitespace().next()?.parse().ok()
    });
    let mut found = OpenFiles {
        limit,
        ..OpenFiles::default()
    };
    let directories = processes
        .iter()
        .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")));
    for descriptor in directories.flatten().flatten().take(MAX_DESCRIPTORS) {
        let target = fs::read_link(descriptor.path()).unwrap_or_default();
        found.descriptors += 1;
        found.sockets += u64::from(target.to_string_lossy().starts_with("socket:"));
    }
    found
}
