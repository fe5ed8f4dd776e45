//! Freezes and thaws a cgroup with all its descendants.

use std::{fs, io};

use super::Hierarchy;

impl Hierarchy {
    /// Requests a freeze, and returns whether all processes are frozen yet. Call it repeatedly until they are.
    pub fn freeze(&self, group: &str) -> io::Result<bool> {
        let directory = self
            .directory("freezer", group)
            .ok_or(io::ErrorKind::Unsupported)?;
        let (control, request, status, frozen) = match self {
            Self::V1 { .. } => ("freezer.state", "FROZEN", "freezer.state", "FROZEN"),
            Self::V2 { .. } => ("cgroup.freeze", "1", "cgroup.events", "frozen 1"),
        };
        fs::write(directory.join(control), request)?;
        Ok(fs::read_to_string(directory.join(status))?.contains(frozen))
    }

    /// Does nothing to a group that is not frozen or does not exist.
    pub fn thaw(&self, group: &str) {
        let (control, request) = match self {
            Self::V1 { .. } => ("freezer.state", "THAWED"),
            Self::V2 { .. } => ("cgroup.freeze", "0"),
        };
        if let Some(directory) = self.directory("freezer", group) {
            let _ = fs::write(directory.join(control), request);
        }
    }
}
