//! Freezes and thaws a cgroup with all its descendants. `Hierarchy` is the machine's cgroup layout,
//! version 1 or 2, and a `group` is a cgroup's path in it.

use std::{fs, io};

use super::Hierarchy;

impl Hierarchy {
    /// Requests a freeze, and returns whether all processes are frozen yet. Call it repeatedly
    /// until it returns true.
    pub fn freeze(&self, group: &str) -> io::Result<bool> {
        let directory = self
            .directory("freezer", group)
            .ok_or(io::ErrorKind::Unsupported)?;
        let (control_file, request, status_file, frozen_marker) = match self {
            Self::V1 { .. } => ("freezer.state", "FROZEN", "freezer.state", "FROZEN"),
            Self::V2 { .. } => ("cgroup.freeze", "1", "cgroup.events", "frozen 1"),
        };
        fs::write(directory.join(control_file), request)?;
        Ok(fs::read_to_string(directory.join(status_file))?.contains(frozen_marker))
    }

    /// Thaws the group. It does nothing if the group is not frozen or does not exist.
    pub fn thaw(&self, group: &str) {
        let (control_file, request) = match self {
            Self::V1 { .. } => ("freezer.state", "THAWED"),
            Self::V2 { .. } => ("cgroup.freeze", "0"),
        };
        if let Some(directory) = self.directory("freezer", group) {
            let _ = fs::write(directory.join(control_file), request);
        }
    }
}
