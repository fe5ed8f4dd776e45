//! Reaps the child processes that a daemon inherited across `exec`, such as a node's old DNS
//! server.

use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::{Pid, getpid};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

/// Lists this process's children. It must be called before the process starts a child of its own.
pub fn inherited() -> Vec<Pid> {
    // `waitid` fails if there is no child, which saves the scan of /proc. These flags reap nothing.
    let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    let (Ok(_), Ok(processes)) = (waitid(Id::All, peek), std::fs::read_dir("/proc")) else {
        return Vec::new();
    };
    let child = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The parent's ID is the second field after the command name, which is in parentheses.
        let parent = stat.rsplit_once(") ")?.1.split(' ').nth(1)?;
        (parent.parse() == Ok(getpid().as_raw())).then(|| Pid::from_raw(pid))
    };
    processes.flatten().filter_map(child).collect()
}

/// Reaps each of `children` when it exits, and returns when all have exited.
pub async fn reap(mut children: Vec<Pid>) {
    while !children.is_empty() {
        children.retain(|child| {
            let status = waitpid(*child, Some(WaitPidFlag::WNOHANG));
            status == Ok(WaitStatus::StillAlive)
        });
        tokio::time::sleep(INTERVAL).await;
    }
}
