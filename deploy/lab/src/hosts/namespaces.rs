//! Creates the Linux namespaces of a simulated host in a lab (a test cluster on one machine). Each
//! namespace is *pinned* with a bind mount, so that it exists without a process.

use crate::hosts::enter::NAMESPACES;
use crate::spawn;
use anyhow::Context as _;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, CpuSet, sched_setaffinity, unshare};
use nix::unistd::{Pid, gettid};
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;

const NONE: Option<&str> = None;

/// Creates and pins the namespaces. `prepare` runs inside them, and `pin` returns the mount point
/// for a namespace's name, such as `net`.
///
/// Pinning can fail with EINVAL on some CPUs, so each CPU is then tried in turn. The kernel pins a
/// mount namespace only if its ID is higher than that of the caller's, and Linux 6.18 gives each
/// CPU its own range of IDs. The CPU that created the caller's mount namespace always works.
pub fn create(
    prepare: &(impl Fn() -> anyhow::Result<()> + Sync),
    pin: &impl Fn(&str) -> PathBuf,
) -> anyhow::Result<()> {
    // The first attempt runs on any CPU.
    let mut result = attempt(None, prepare, pin);
    for cpu in 0..CpuSet::count() {
        let errno = result.as_ref().err().and_then(anyhow::Error::downcast_ref);
        if errno != Some(&Errno::EINVAL) {
            break;
        }
        // Test on a temporary thread whether this process may use the CPU.
        if spawn::on_own_thread(|| move_to(cpu))?.is_ok() {
            result = attempt(Some(cpu), prepare, pin);
        }
    }
    result
}

fn move_to(cpu: usize) -> nix::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &set)
}

/// Makes one attempt, on `cpu` if it is given. Two threads take turns:
///
/// 1. A new thread creates and enters the namespaces, runs `prepare`, and sends its ID on `ready`.
/// 2. The calling thread pins those namespaces from outside, and then drops `pinned`.
/// 3. The new thread sees that channel close, and exits.
fn attempt(
    cpu: Option<usize>,
    prepare: &(impl Fn() -> anyhow::Result<()> + Sync),
    pin: &impl Fn(&str) -> PathBuf,
) -> anyhow::Result<()> {
    let (ready, wait_ready) = sync_channel(1);
    let (pinned, wait_pinned) = sync_channel::<()>(1);
    std::thread::scope(|scope| {
        let inside = scope.spawn(move || -> anyhow::Result<()> {
            if let Some(cpu) = cpu {
                move_to(cpu)?;
            }
            let flags = NAMESPACES
                .iter()
                .fold(CloneFlags::CLONE_FS, |all, (_, flag)| all | *flag);
            unshare(flags).context("create namespaces (a lab needs root)")?;
            prepare()?;
            ready.send(gettid())?;
            // Until they are pinned, only this thread keeps the namespaces alive.
            _ = wait_pinned.recv();
            Ok(())
        });
        // If the new thread fails before it is ready, `recv` fails too, and `join` below returns
        // the thread's error.
        let result = wait_ready
            .recv()
            .map_or(Ok(()), |thread| pin_all(thread, pin));
        drop(pinned);
        inside
            .join()
            .map_err(|_| anyhow::anyhow!("a thread of the lab panicked"))??;
        result
    })
}

/// Pins the namespaces of `thread`. The mount namespace is first, so that a failure to pin it
/// leaves nothing to undo.
fn pin_all(thread: Pid, pin: &impl Fn(&str) -> PathBuf) -> anyhow::Result<()> {
    let mut names = NAMESPACES.map(|(name, _)| name);
    names.sort_by_key(|name| *name != "mnt");
    for name in names {
        let from = format!("/proc/self/task/{thread}/ns/{name}");
        mount(
            Some(from.as_str()),
            &pin(name),
            NONE,
            MsFlags::MS_BIND,
            NONE,
        )
        .with_context(|| format!("pin the {name} namespace"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_are_pinned_in_a_container_that_was_created_on_another_cpu() {
        if caravel_support::skip::without_root() {
            return;
        }
        let allowed = nix::sched::sched_getaffinity(Pid::from_raw(0)).unwrap();
        let mut cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu).unwrap());
        let first = cpus.next().unwrap();
        let second = cpus.next().unwrap_or(first);
        // It is unknown which CPU has the higher range of IDs, so both orders are tried.
        for (container_cpu, lab_cpu) in [(first, second), (second, first)] {
            let directory = tempfile::tempdir().unwrap();
            let pin = |name: &str| directory.path().join(name);
            for (name, _) in NAMESPACES {
                std::fs::write(pin(name), "").unwrap();
            }
            let mounts = spawn::on_own_thread(|| {
                // Simulate the container with a mount namespace that is created on one CPU.
                move_to(container_cpu).unwrap();
                unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).unwrap();
                mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).unwrap();
                // On the other CPU, the first attempt may fail with EINVAL, and must be repeated.
                move_to(lab_cpu).unwrap();
                create(&|| Ok(()), &pin).unwrap();
                std::fs::read_to_string("/proc/thread-self/mounts").unwrap()
            });
            let pins = mounts
                .unwrap()
                .matches(directory.path().to_str().unwrap())
                .count();
            assert_eq!(pins, NAMESPACES.len());
        }
    }
}
