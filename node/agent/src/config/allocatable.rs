//! Divides a machine between the system and pods, as the kubelet's `--system-reserved` does
//! (`pkg/kubelet/cm`).

use std::collections::BTreeMap;

use caravel_api::Quantity;

use crate::config::eviction::{EvictionPolicy, Signal};
use caravel_node_state::machine::Machine;

const CPU: &str = "cpu";
const MEMORY: &str = "memory";
const STORAGE: &str = "ephemeral-storage";
const PIDS: &str = "pid";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReservationError {
    #[error("expected RESOURCE=QUANTITY, where RESOURCE is cpu, memory, ephemeral-storage or pid")]
    Resource,
    #[error("expected a quantity that is not negative, such as 500m or 1Gi")]
    Quantity,
    #[error("system-reserved leaves no {0} for pods on this machine")]
    Exhausted(&'static str),
    #[error(
        "system-reserved with the threshold of eviction-hard leaves no memory for pods on this machine"
    )]
    ExhaustedByEviction,
}

/// One entry of `system-reserved`, parsed from `RESOURCE=QUANTITY`.
#[derive(Clone, Debug)]
pub struct Reservation(&'static str, Quantity);

impl std::str::FromStr for Reservation {
    type Err = ReservationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, amount) = text.split_once('=').ok_or(ReservationError::Resource)?;
        let resource = [CPU, MEMORY, STORAGE, PIDS]
            .into_iter()
            .find(|known| *known == name.trim())
            .ok_or(ReservationError::Resource)?;
        match Quantity::parse(amount.trim()) {
            Ok(amount) if !amount.is_negative() => Ok(Self(resource, amount)),
            _ => Err(ReservationError::Quantity),
        }
    }
}

/// The resources that pods cannot use.
#[derive(Clone, Debug, Default)]
pub struct SystemReserved(BTreeMap<&'static str, Quantity>);

/// The resources that pods may request. `memory` and `storage` are in bytes. Reserved huge pages
/// have not been subtracted from `memory` yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Allocatable {
    pub cpu_milli: i64,
    pub memory: i64,
    pub storage: i64,
}

impl SystemReserved {
    pub fn new(reservations: &[Reservation]) -> Self {
        let entries = reservations.iter();
        Self(entries.map(|entry| (entry.0, entry.1)).collect())
    }

    /// Adds the amounts of `other`, as the kubelet adds `kube-reserved` to `system-reserved`.
    #[must_use]
    pub fn plus(mut self, other: Self) -> Self {
        for (resource, amount) in other.0 {
            let sum = self.0.get(resource).map_or(amount, |own| own.add(&amount));
            self.0.insert(resource, sum);
        }
        self
    }

    fn amount(&self, resource: &str) -> i64 {
        self.0.get(resource).map_or(0, Quantity::value)
    }

    pub(crate) fn has_memory(&self) -> bool {
        self.0.contains_key(MEMORY)
    }

    /// The reservations as canonical quantities, for `/configz`.
    pub(crate) fn canonical(&self) -> BTreeMap<&'static str, String> {
        let entries = self.0.iter();
        entries
            .map(|(name, amount)| (*name, amount.canonical()))
            .collect()
    }

    pub(crate) fn allocatable(&self, machine: &Machine, eviction: &EvictionPolicy) -> Allocatable {
        let threshold = eviction.hard.get(&Signal::Memory);
        let threshold = threshold.map_or(0, |amount| amount.of(machine.memory));
        Allocatable {
            cpu_milli: remaining(
                machine.cpu_milli,
                self.0.get(CPU).map_or(0, Quantity::milli),
            ),
            memory: remaining(remaining(machine.memory, self.amount(MEMORY)), threshold),
            // A tenth of the disk is kept free.
            storage: remaining(machine.storage / 10 * 9, self.amount(STORAGE)),
        }
    }

    /// The memory limit of the cgroup of all pods, in bytes. The eviction threshold is not
    /// subtracted, so that pods are evicted before the cgroup reaches this limit and the OOM killer
    /// acts.
    pub(crate) fn memory_limit(&self, machine: &Machine) -> i64 {
        remaining(
            machine.memory - machine.huge_pages.values().sum::<i64>(),
            self.amount(MEMORY),
        )
    }

    /// The PID limit of the cgroup of all pods. The default reservation is half the default eviction
    /// threshold, so that pods are evicted before they reach this limit.
    pub(crate) fn pid_limit(&self, machine: &Machine) -> i64 {
        let reserved = self.0.get(PIDS).map_or(machine.pids / 40, Quantity::value);
        remaining(machine.pids, reserved)
    }

    /// The memory to reserve for a server that shares this machine with the pods, unless the
    /// configuration has its own reservation of memory.
    pub(crate) fn for_server(&self, machine: &Machine) -> Option<Reservation> {
        let total = machine.memory >> 20;
        let mebibytes = (total / 10).clamp(256, 2048).min(total / 4);
        (!self.has_memory()).then(|| Reservation(MEMORY, Quantity::from_bytes(mebibytes << 20)))
    }

    /// Fails if a reservation leaves nothing of its resource for pods.
    pub(crate) fn check(
        &self,
        machine: &Machine,
        eviction: &EvictionPolicy,
    ) -> Result<(), ReservationError> {
        let allocatable = self.allocatable(machine, eviction);
        for (resource, left) in [
            (CPU, allocatable.cpu_milli),
            (MEMORY, self.memory_limit(machine)),
            (STORAGE, allocatable.storage),
            (PIDS, self.pid_limit(machine)),
        ] {
            if left == 0 && self.0.contains_key(resource) {
                return Err(ReservationError::Exhausted(resource));
            }
        }
        if allocatable.memory == 0 && self.has_memory() {
            return Err(ReservationError::ExhaustedByEviction);
        }
        Ok(())
    }
}

fn remaining(capacity: i64, reserved: i64) -> i64 {
    capacity.saturating_sub(reserved).max(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `flag`, a value of `--system-reserved`, to a test machine. Returns `[allocatable
    /// millicores, allocatable MiB of memory, allocatable bytes of storage, the cgroup's memory
    /// limit in MiB]`, and the cgroup's PID limit.
    fn limits_with(flag: &str) -> Result<([i64; 4], i64), ReservationError> {
        let machine = Machine {
            cpu_milli: 2000,
            memory: 4096 << 20,
            storage: 10_000,
            pids: 5000,
            ..Machine::default()
        };
        let entries: Result<Vec<_>, _> = flag.split_terminator(',').map(str::parse).collect();
        let reserved = SystemReserved::new(&entries?);
        reserved.check(&machine, &EvictionPolicy::default())?;
        let left = reserved.allocatable(&machine, &EvictionPolicy::default());
        let limit = reserved.memory_limit(&machine) >> 20;
        Ok((
            [left.cpu_milli, left.memory >> 20, left.storage, limit],
            reserved.pid_limit(&machine),
        ))
    }

    #[test]
    fn two_reservations_add_up() {
        let reserved =
            |entries: [&str; 2]| SystemReserved::new(&entries.map(|entry| entry.parse().unwrap()));
        let sum = reserved(["cpu=1", "memory=1Gi"]).plus(reserved(["cpu=2", "pid=5"]));
        assert_eq!(
            [CPU, MEMORY, PIDS].map(|resource| sum.amount(resource)),
            [3, 1 << 30, 5]
        );
    }

    #[test]
    fn reservations_reduce_allocatable_and_the_cgroup_limits() {
        for (flag, expected) in [
            // Allocatable memory always excludes the eviction threshold of 100 MiB.
            ("", Ok(([2000, 3996, 9000, 4096], 4875))),
            ("cpu=500m, memory=1Gi", Ok(([1500, 2972, 9000, 3072], 4875))),
            (
                "ephemeral-storage=1k,pid=1000",
                Ok(([2000, 3996, 8000, 4096], 4000)),
            ),
            ("cpu=500", Err(ReservationError::Exhausted(CPU))),
            ("memory=4Gi", Err(ReservationError::Exhausted(MEMORY))),
            ("memory=4000Mi", Err(ReservationError::ExhaustedByEviction)),
            ("pid=7Ei", Err(ReservationError::Exhausted(PIDS))),
            ("memory=-1", Err(ReservationError::Quantity)),
            ("memory=10%", Err(ReservationError::Quantity)),
            ("pods=1", Err(ReservationError::Resource)),
        ] {
            assert_eq!(limits_with(flag), expected, "{flag}");
        }
    }

    #[test]
    fn memory_is_reserved_for_a_server_unless_the_configuration_decides() {
        for (total, expected) in [(512, 128), (2048, 256), (10_000, 1000), (65_536, 2048)] {
            let machine = Machine {
                memory: total << 20,
                ..Machine::default()
            };
            let reservation = SystemReserved::default().for_server(&machine).unwrap();
            assert_eq!(reservation.1.value() >> 20, expected);
            let own = SystemReserved::new(&["memory=0".parse().unwrap()]);
            assert!(own.for_server(&machine).is_none());
        }
    }
}
