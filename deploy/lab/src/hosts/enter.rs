//! Starts a program on a simulated host of a lab, which is a test cluster on one machine. The
//! program runs in the host's namespaces and cgroup. A *pin* is the bind mount that keeps one of
//! those namespaces alive.
#![allow(unsafe_code)]

use crate::hosts::cgroups;
use crate::layout::Layout;
use crate::spawn;
use anyhow::Context as _;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// A host's namespaces, in the order in which they are entered. The mount namespace is last,
/// because the pins of the other namespaces are not visible inside it.
pub const NAMESPACES: [(&str, CloneFlags); 3] = [
    ("net", CloneFlags::CLONE_NEWNET),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// Returns a command that will run on `host`, in the same namespaces and cgroup as the host's
/// daemons.
pub fn command(layout: &Layout, host: &str, program: &std::ffi::OsStr) -> anyhow::Result<Command> {
    let pins = NAMESPACES
        .iter()
        .map(|(name, flag)| {
            let pin = layout.namespace_file(host, name);
            File::open(&pin)
                .map(|file| (file, *flag))
                .with_context(|| format!("open {}: is the lab up?", pin.display()))
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    command_in(
        &format!("{}/{}", layout.host_cgroup(host), cgroups::SYSTEM),
        pins,
        program,
    )
}

/// Runs `work` in the network namespace of `host`. A socket that `work` creates stays in that
/// namespace.
pub fn in_network<T: Send>(
    layout: &Layout,
    host: &str,
    work: impl FnOnce() -> std::io::Result<T> + Send,
) -> anyhow::Result<T> {
    let pin = layout.namespace_file(host, "net");
    let file = File::open(&pin).with_context(|| format!("open {}", pin.display()))?;
    let result = spawn::on_own_thread(|| {
        setns(&file, CloneFlags::CLONE_NEWNET).with_context(|| format!("enter {host}"))?;
        anyhow::Ok(work()?)
    });
    result.flatten()
}

/// Returns a command that runs outside any host, but in the lab's cgroup, so that `caravel lab
/// down` kills it.
pub fn machine_command(layout: &Layout, program: &std::ffi::OsStr) -> anyhow::Result<Command> {
    let cgroup = format!("{}/{}", layout.cgroup(), cgroups::SYSTEM);
    cgroups::create(&cgroup)?;
    command_in(&cgroup, vec![], program)
}

/// Returns a command that joins `cgroup` and enters the namespaces of `pins` before it executes.
/// Each pin comes with the flag for its type of namespace.
fn command_in(
    cgroup: &str,
    pins: Vec<(File, CloneFlags)>,
    program: &std::ffi::OsStr,
) -> anyhow::Result<Command> {
    let procs_files = cgroups::procs_files(cgroup)
        .into_iter()
        .map(|procs_file| {
            OpenOptions::new()
                .write(true)
                .open(&procs_file)
                .with_context(|| format!("open {}", procs_file.display()))
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut command = Command::new(program);
    // SAFETY: runs between fork and exec. It only makes system calls on files opened before the
    // fork: no allocation, no lock.
    unsafe {
        command.pre_exec(move || {
            for mut procs_file in &procs_files {
                // Writing 0 to `cgroup.procs` moves the writing process. A hierarchy may refuse
                // that, as cgroup v2 does when v1 is mounted too. The other hierarchies suffice to
                // find the process later.
                let _ = procs_file.write_all(b"0");
            }
            // A process cannot enter a mount namespace while it shares its root and working
            // directory.
            if !pins.is_empty() {
                unshare(CloneFlags::CLONE_FS)?;
            }
            for (pin, flag) in &pins {
                setns(pin, *flag)?;
            }
            Ok(())
        });
    }
    Ok(command)
}
