//! The node's identity and directories that plugins need.

use std::path::PathBuf;

#[derive(Clone, Debug)]
pub struct Settings {
    pub node_name: String,
    /// Volumes and devices that were set up in another boot are set up again.
    pub boot_id: String,
    /// Holds the records.
    pub data_dir: PathBuf,
    /// Holds the plugins' sockets and the pods' volumes.
    pub kubelet_dir: PathBuf,
    /// The clients of shared volumes get their cgroups below it.
    pub cgroup_parent: String,
}
