//! Gives each FUSE client a cgroup of its own, and takes the daemon's OOM protection from it.
//!
//! The cgroup is not the pod's: a client must outlive its pod's processes to flush their writes. The link `client.cgroup` names it.

use std::fs;
use std::io;
use std::path::Path;

use caravel_api::csi::digest;
use caravel_runtime::cgroup::Hierarchy;

const LINK: &str = "client.cgroup";

/// Returns the cgroup that contains those of all clients.
pub fn cgroup(cgroup_parent: &str) -> String {
    format!("{}/mounts", cgroup_parent.trim_end_matches('/'))
}

/// The process must not have started the client yet.
pub(super) fn confine(pid: u32, home: &Path, cgroup_parent: &str) -> io::Result<()> {
    // The kernel then kills the pods that exceed their requests before an ordinary client, and a client that leaks before the daemon.
    let unprotected = fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
    let name = digest(&[&home.to_string_lossy()]);
    let group = format!("{}/{name}", cgroup(cgroup_parent));
    std::os::unix::fs::symlink(&group, home.join(LINK))?;
    let hierarchy = Hierarchy::detect();
    hierarchy.create_leaf(&group)?;
    hierarchy.attach(&group, pid).and(unprotected)
}

/// The client must have exited. That of release 0.5.0 has no cgroup.
pub(super) fn remove(home: &Path) {
    if let Ok(group) = fs::read_link(home.join(LINK))
        && let Err(error) = Hierarchy::detect().remove(&group.to_string_lossy())
    {
        tracing::warn!(%error, "the cgroup of a volume's client was not removed");
    }
}
