//! The node's identity and directories that plugins need.

use std::path::PathBuf;

#[derive(Clone, Debug)]
pub struct Settings {
    pub node_name: String,
    /// The kernel's boot ID. Volumes and devices that were set up in another boot are set up again.
    pub boot_id: String,
    /// The directory of the JSON files that list which volumes, devices and claims are set up.
    pub data_dir: PathBuf,
    /// The directory of the plugins' sockets and the pods' volumes.
    pub kubelet_dir: PathBuf,
    /// The cgroup below which the FUSE processes of CephFS and GlusterFS volumes get their cgroups.
    pub cgroup_parent: String,
}
