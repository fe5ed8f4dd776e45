//! Moves each FUSE client, the process that serves a CephFS or GlusterFS mount, into its own
//! cgroup, and resets the OOM score that the client inherits from the daemon.
//!
//! The client does not use the pod's cgroup, because it must outlive its pod's processes to flush
//! their writes. The symlink `client.cgroup` in the client's state directory, its *home*, records
//! the cgroup's path.

use std::fs;
use std::io;
use std::path::Path;

use caravel_api::csi::digest;
use caravel_runtime::cgroup::Hierarchy;

pub(super) const LINK: &str = "client.cgroup";

/// Returns the parent of all clients' cgroups.
pub fn cgroup(cgroup_parent: &str) -> String {
    format!("{}/mounts", cgroup_parent.trim_end_matches('/'))
}

/// Moves the shell `pid`, which will start the client, into a new cgroup. The shell must not have
/// started the client yet.
pub(super) fn confine(pid: u32, home: &Path, cgroup_parent: &str) -> io::Result<()> {
    // With an adjustment of 0, the OOM killer kills pods that exceed their memory requests before a
    // client of ordinary size. If a client leaks memory, it is killed before the daemon.
    let score_reset = fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
    // Another pod may still have to remove the cgroup of this home's previous client.
    let name = digest(&[&home.to_string_lossy(), &pid.to_string()]);
    let group = format!("{}/{name}", cgroup(cgroup_parent));
    std::os::unix::fs::symlink(&group, home.join(LINK))?;
    let hierarchy = Hierarchy::detect();
    hierarchy.create_leaf(&group)?;
    hierarchy.attach(&group, pid).and(score_reset)
}

/// Removes the cgroup of a client that has exited. A client that release 0.5.0 started has no
/// cgroup of its own.
pub(super) fn remove(home: &Path) {
    if let Ok(group) = fs::read_link(home.join(LINK))
        && let Err(error) = Hierarchy::detect().remove(&group.to_string_lossy())
    {
        tracing::warn!(%error, "the cgroup of a volume's client was not removed");
    }
}
