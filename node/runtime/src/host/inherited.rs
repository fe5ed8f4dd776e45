//! Resets what a process inherits from whoever started the daemon, so that containers are the same under any init system.

use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;

/// Sets the umask of the whole process, because directories that the node creates for a pod must be readable by the pod's user.
pub fn reset_umask() {
    umask(Mode::from_bits_truncate(0o022));
}

/// Lets the calling thread and its children use every CPU of their cpuset. The daemon itself may stay pinned.
pub(crate) fn reset_affinity() {
    let mut all = CpuSet::new();
    for cpu in 0..CpuSet::count() {
        let _ = all.set(cpu);
    }
    // If the call is not permitted, the container runs on the daemon's CPUs.
    let _ = sched_setaffinity(Pid::from_raw(0), &all);
}
