//! Runs restic or tar, the *program*, in its own PID namespace and its own cgroup. PID 1 of the
//! namespace is a small *init process*, which starts the program. Dropping the [`Process`] kills
//! both.
//!
//! A process that is blocked on a hung file system may survive SIGKILL. The backup job then
//! continues without waiting for that process to exit.

use std::process::{Child, Command};
use std::time::{Duration, Instant};

use caravel_runtime::Resources;
use caravel_runtime::cgroup::Hierarchy;
use nix::sched::{CloneFlags, setns, unshare};

use crate::context::{Context, Node};
use crate::error::{JobError, io};
use crate::spawn;

/// The hidden subcommand that runs the init process, [`crate::program::init::main`].
pub const COMMAND: &str = "backup-init";
/// The environment variable that tells the init process which cgroup to join.
pub(crate) const CGROUP_VARIABLE: &str = "CARAVEL_CGROUP";
/// The environment variable that tells the init process to give the program a low PID.
///
/// restic counts a lock as stale only if the PID in it is not running. Each run has a new PID
/// namespace, so PIDs repeat. Ordinary runs therefore get a high PID, and `restic unlock` a low
/// one, so that it never takes itself for a lock's owner.
pub(crate) const LOW_PID_VARIABLE: &str = "CARAVEL_LOW_PID";
/// The init process uses a shell's exit codes: 127 for a missing program, and 128 plus the signal's
/// number for a killed program.
pub(crate) const EXIT_NOT_FOUND: i32 = 127;
pub(crate) const EXIT_SIGNAL_BASE: i32 = 128;
/// A job waits this long for a killed program to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many unkillable processes of one program may remain for one volume. At this number, the
/// program is no longer started for that volume.
const MAX_UNKILLABLE: usize = 8;

pub(crate) struct Process {
    /// Always `Some`, except during `drop`.
    child: Option<Child>,
    cgroup: String,
}

/// The parent of the programs' cgroups. It is below the cgroup `services`, which is removed with
/// its children when Caravel is uninstalled.
pub(crate) fn cgroups(node: &Node) -> String {
    format!(
        "{}/services/backup",
        node.cgroup_parent.trim_end_matches('/')
    )
}

/// The memory limit in bytes, both for each program and for all together: half of the node's
/// memory.
pub(crate) fn memory_limit() -> Option<u64> {
    Some(nix::sys::sysinfo::sysinfo().ok()?.ram_total() / 2)
}

impl Process {
    /// Spawns `command`, which runs the init process. `program` is a name such as `restic`, for the
    /// cgroup and for messages.
    pub fn start(
        context: &Context<'_>,
        program: &str,
        command: &mut Command,
    ) -> Result<Self, JobError> {
        let parent = cgroups(context.node);
        let prefix = format!("{program}-{:.200}-", context.volume.name.replace('/', "-"));
        if count_running(&parent, &prefix) >= MAX_UNKILLABLE {
            return Err(JobError::Blocked(program.to_owned()));
        }
        let suffix: u32 = caravel_host::random::value();
        let mut process = Self {
            child: None,
            cgroup: format!("{parent}/{prefix}{suffix:08x}"),
        };
        if let Err(error) = create_cgroup(&parent, &process.cgroup) {
            tracing::warn!(program, %error, "a backup's program runs without a memory limit");
        }
        command.env(CGROUP_VARIABLE, &process.cgroup);

        // `unshare` applies the new PID namespace to this thread's next child, which becomes its
        // PID 1.
        let own_namespace = std::fs::File::open("/proc/thread-self/ns/pid");
        let own_namespace = own_namespace.map_err(io("open the PID namespace"))?;
        unshare(CloneFlags::CLONE_NEWPID).map_err(io("create a PID namespace"))?;
        // Store the child before `setns` can fail, so that dropping `process` kills it.
        let spawned = match command.spawn() {
            Ok(child) => {
                process.child = Some(child);
                Ok(())
            }
            Err(error) => Err(error),
        };
        setns(own_namespace, CloneFlags::CLONE_NEWPID).map_err(io("leave a PID namespace"))?;
        spawned.map_err(io("start a program"))?;
        Ok(process)
    }

    pub fn child(&mut self) -> &mut Child {
        self.child.as_mut().expect("a started process has a child")
    }

    /// The bytes that the program has read and written, if the kernel counts them.
    pub fn counters(&self) -> Option<(u64, u64)> {
        let pids = Hierarchy::detect().processes(&self.cgroup);
        pids.into_iter()
            .filter_map(bytes_read_and_written)
            .reduce(|sum, one| (sum.0 + one.0, sum.1 + one.1))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let cgroup = std::mem::take(&mut self.cgroup);
        let remove_cgroup = move || drop(Hierarchy::detect().remove(&cgroup));
        let Some(mut child) = self.child.take() else {
            return remove_cgroup();
        };
        // Killing PID 1 makes the kernel kill the rest of the namespace.
        let _ = child.kill();
        let killed = Instant::now();
        while matches!(child.try_wait(), Ok(None)) {
            if killed.elapsed() > EXIT_TIMEOUT {
                // Leave the wait to a detached thread.
                return spawn::reaper(move || {
                    let _ = child.wait();
                    remove_cgroup();
                });
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        remove_cgroup();
    }
}

fn create_cgroup(parent: &str, cgroup: &str) -> std::io::Result<()> {
    let hierarchy = Hierarchy::detect();
    let limits = Resources {
        memory_limit: memory_limit().map(u64::cast_signed),
        ..Resources::default()
    };
    hierarchy.create_leaf(cgroup)?;
    hierarchy.limit(parent, &limits)?;
    hierarchy.limit(cgroup, &limits)?;
    hierarchy.confine_memory(cgroup, limits.memory_limit)
}

/// Counts the cgroups in `parent` that have processes and whose name starts with `prefix`.
fn count_running(parent: &str, prefix: &str) -> usize {
    let hierarchy = Hierarchy::detect();
    let directory = hierarchy.directories(parent).pop().unwrap_or_default();
    let Ok(entries) = std::fs::read_dir(directory) else {
        return 0;
    };
    entries
        .filter_map(Result::ok)
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(prefix))
        .filter(|name| !hierarchy.processes(&format!("{parent}/{name}")).is_empty())
        .count()
}

fn bytes_read_and_written(pid: i32) -> Option<(u64, u64)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let counter = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.parse().ok())
    };
    Some((counter("rchar: ")?, counter("wchar: ")?))
}
