//! Checks that an NFS 3 mount can use the server's file locks. They need the lock manager on the
//! server, and `rpc.statd` on the node.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};

use super::rpc::{self, Program};

/// Distributions do not start `rpc.statd` at boot, because `mount.nfs` runs this script on demand.
const START_STATD: &str = "/usr/sbin/start-statd";

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum NoLocks {
    #[error(
        "NFS 3 needs rpc.statd on this node for file locks: install nfs-common or nfs-utils, or set the mount option nolock if no two pods lock the same file"
    )]
    Statd,
    #[error(
        "NFS 3 needs the server's lock manager, which does not respond: start it and open its ports, or set the mount option nolock if no two pods lock the same file"
    )]
    Server,
}

/// Starts `rpc.statd` if it is installed and not running, and checks that both sides respond.
pub(super) fn prepare(server: IpAddr) -> Result<(), NoLocks> {
    if !is_running(server, rpc::LOCK_MANAGER) {
        return Err(NoLocks::Server);
    }
    let has_statd = || is_running(Ipv4Addr::LOCALHOST.into(), rpc::STATD);
    if has_statd() {
        return Ok(());
    }
    // The check below decides, whether the script is missing, fails or succeeds.
    let _ = Command::new(START_STATD)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    has_statd().then_some(()).ok_or(NoLocks::Statd)
}

fn is_running(host: IpAddr, program: Program) -> bool {
    rpc::is_running(SocketAddr::new(host, rpc::PORT_MAPPER_PORT), program)
}
