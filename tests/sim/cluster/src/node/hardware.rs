//! The values that a simulated node reads from /proc, /sys and `statvfs` during one boot.

use std::io;
use std::path::Path;
use std::time::Duration;

use caravel_node_state::machine::{Machine, MachineInfo};
use caravel_volumes::space::Space;
use parking_lot::Mutex;

use crate::host::system::now;

const MEMORY: i64 = 8 << 30;
const DISK: u64 = 100 << 30;
const PIDS: i64 = 32_768;

pub struct Hardware {
    node: u64,
    booted_at: Duration,
    /// Until this simulated time, the node reports that it has almost no memory available.
    pub short_of_memory_until: Mutex<Duration>,
}

impl Hardware {
    pub fn boot(node: u64) -> Self {
        Self {
            node,
            booted_at: now(),
            short_of_memory_until: Mutex::default(),
        }
    }
}

impl MachineInfo for Hardware {
    fn read(&self, _: &Path) -> Machine {
        Machine {
            cpu_milli: 4000,
            memory: MEMORY,
            storage: DISK.cast_signed(),
            pids: PIDS,
            machine_id: format!("machine-{}", self.node),
            boot_id: format!("boot-{}-{}", self.node, self.booted_at.as_millis()),
            ..Machine::default()
        }
    }

    /// The available and the total memory, in bytes.
    fn memory(&self) -> Option<(i64, i64)> {
        let is_short = now() < *self.short_of_memory_until.lock();
        Some((if is_short { 1 << 20 } else { MEMORY / 2 }, MEMORY))
    }

    fn pods_working_set(&self, _: &str) -> u64 {
        0
    }

    /// The available and the total number of process IDs.
    fn pids(&self) -> Option<(i64, i64)> {
        Some((PIDS / 2, PIDS))
    }

    fn cpu_nanos(&self) -> u64 {
        (now() - self.booted_at).as_nanos() as u64
    }

    fn cgroup_cpu_nanos(&self, _: &str) -> u64 {
        0
    }

    fn space(&self, _: &Path) -> io::Result<Space> {
        let mut space = Space::default();
        space.bytes.total = DISK;
        space.bytes.available = DISK / 2;
        Ok(space)
    }

    fn system_file(&self, _: &Path) -> Option<String> {
        None
    }
}
