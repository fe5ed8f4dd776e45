//! Manages the cgroups of a lab, which is a test cluster of simulated hosts on one machine. Each
//! host has a subtree in every hierarchy. The cgroups are also used to find and kill the lab's
//! processes.
//!
//! A host's daemon starts in `<host>/system`, and every process that it starts stays below
//! `<host>`.

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The cgroup in which daemons start, below their host's cgroup.
pub const SYSTEM: &str = "system";

/// The mount points of all cgroup hierarchies of this machine.
pub fn hierarchies() -> Vec<PathBuf> {
    let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    let mut found: Vec<PathBuf> = mounts
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            let (point, kind) = (words.nth(1)?, words.next()?);
            matches!(kind, "cgroup" | "cgroup2").then(|| PathBuf::from(point))
        })
        .collect();
    found.dedup();
    found
}

/// Creates the cgroup `path` in every hierarchy, ready for processes.
pub fn create(path: &str) -> anyhow::Result<()> {
    for root in hierarchies() {
        let mut at = root.clone();
        for part in path.split('/').filter(|p| !p.is_empty()) {
            delegate(&at);
            let parent = at.clone();
            at.push(part);
            match fs::create_dir(&at) {
                Ok(()) => inherit_cpuset(&parent, &at),
                Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
                Err(e) => {
                    return Err(e).with_context(|| format!("create the cgroup {}", at.display()));
                }
            }
        }
    }
    Ok(())
}

/// On cgroup v2, enables all controllers for the children of `cgroup`. Errors are ignored, because
/// enabling fails at the root if the controllers are bound to v1.
fn delegate(cgroup: &Path) {
    if let Ok(available) = fs::read_to_string(cgroup.join("cgroup.controllers")) {
        for controller in available.split_whitespace() {
            let _ = fs::write(
                cgroup.join("cgroup.subtree_control"),
                format!("+{controller}"),
            );
        }
    }
}

/// On cgroup v1, copies the parent's CPUs and memory nodes, because a new cpuset has none and
/// accepts no process.
fn inherit_cpuset(parent: &Path, child: &Path) {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if let Ok(value) = fs::read(parent.join(file)) {
            let _ = fs::write(child.join(file), value);
        }
    }
}

/// Returns the `cgroup.procs` file of `path` in every hierarchy. A process joins the cgroup by
/// writing "0" to each file.
pub fn procs_files(path: &str) -> Vec<PathBuf> {
    hierarchies()
        .into_iter()
        .map(|root| root.join(path.trim_start_matches('/')).join("cgroup.procs"))
        .filter(|p| p.exists())
        .collect()
}

/// All processes in `path` and below, in any hierarchy.
pub fn processes(path: &str) -> BTreeSet<i32> {
    let mut pids = BTreeSet::new();
    for root in hierarchies() {
        visit(&root.join(path.trim_start_matches('/')), &mut |dir| {
            pids.extend(
                fs::read_to_string(dir.join("cgroup.procs"))
                    .unwrap_or_default()
                    .lines()
                    .filter_map(|l| l.parse::<i32>().ok()),
            );
        });
    }
    pids
}

/// Sends SIGKILL to every process in and below `path`, until none is left or `timeout` passes.
pub fn kill_all(path: &str, timeout: Duration) -> anyhow::Result<()> {
    let end = Instant::now() + timeout;
    loop {
        let pids = processes(path);
        if pids.is_empty() {
            return Ok(());
        }
        anyhow::ensure!(
            Instant::now() < end,
            "processes of the lab did not exit: {pids:?}"
        );
        for pid in pids {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        thaw(path);
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Thaws the cgroups in and below `path`, because on cgroup v1 a frozen process does not act on
/// SIGKILL.
fn thaw(path: &str) {
    for root in hierarchies() {
        visit(&root.join(path.trim_start_matches('/')), &mut |dir| {
            let state = dir.join("freezer.state");
            if state.exists() {
                let _ = fs::write(state, "THAWED");
            }
        });
    }
}

/// Removes `path` and everything below it, in all hierarchies. No process may still be running in
/// them.
pub fn remove(path: &str) -> anyhow::Result<()> {
    let end = Instant::now() + Duration::from_secs(5);
    for root in hierarchies() {
        let top = root.join(path.trim_start_matches('/'));
        loop {
            let mut dirs = Vec::new();
            visit(&top, &mut |dir| dirs.push(dir.to_owned()));
            // Children are removed before their parents. The kernel may refuse for a moment after
            // the last process has exited, so a failure is retried.
            let refused = dirs
                .iter()
                .rev()
                .filter_map(|dir| fs::remove_dir(dir).err())
                .find(|e| e.kind() != std::io::ErrorKind::NotFound);
            match refused {
                None => break,
                Some(error) if Instant::now() >= end => {
                    return Err(error)
                        .with_context(|| format!("remove the cgroup {}", top.display()));
                }
                Some(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }
    Ok(())
}

/// Calls `visitor` for `dir` and every directory below it, parents before children.
fn visit(dir: &Path, visitor: &mut dyn FnMut(&Path)) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    visitor(dir);
    for entry in entries
        .flatten()
        .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
    {
        visit(&entry.path(), visitor);
    }
}
