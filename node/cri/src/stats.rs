//! Converts the counters of cgroups and file systems to the CRI's statistics.

use std::path::Path;

use caravel_kubelet::cri::{self, container_stats, sandbox_stats};
use caravel_runtime::{DiskUsage, Stats};
use jiff::Timestamp;

use crate::container::Container;
use crate::sandbox::{Sandbox, nanos};

/// One reading of a cgroup.
pub struct Sample {
    pub at: Timestamp,
    pub stats: Stats,
    /// The CPU usage since the previous reading, in nanocores. It is unknown at the first reading.
    pub nanocores: Option<u64>,
}

/// Wraps a number in the CRI's optional `UInt64Value`.
pub fn unsigned(value: u64) -> Option<cri::Unsigned> {
    Some(cri::Unsigned { value })
}

impl Sample {
    fn cpu(&self) -> cri::CpuUsage {
        cri::CpuUsage {
            timestamp: nanos(self.at),
            core_nanoseconds: unsigned(self.stats.cpu_nanos),
            nanocores: self.nanocores.and_then(unsigned),
        }
    }

    fn memory(&self) -> cri::MemoryUsage {
        let stats = &self.stats;
        let available =
            (stats.memory_limit).map(|limit| limit.saturating_sub(stats.memory_working_set));
        cri::MemoryUsage {
            timestamp: nanos(self.at),
            working_set_bytes: unsigned(stats.memory_working_set),
            available_bytes: unsigned(available.unwrap_or(0)),
            usage_bytes: unsigned(stats.memory_usage),
            rss_bytes: unsigned(stats.memory_rss),
            page_faults: unsigned(stats.page_faults),
            major_page_faults: unsigned(stats.major_page_faults),
        }
    }
}

pub fn file_system(directory: &Path, used: DiskUsage, at: Timestamp) -> cri::FilesystemUsage {
    let mountpoint = directory.display().to_string();
    cri::FilesystemUsage {
        timestamp: nanos(at),
        id: Some(cri::filesystem_usage::Id { mountpoint }),
        used_bytes: unsigned(used.bytes),
        inodes_used: unsigned(used.inodes),
    }
}

pub fn of_container(
    container: &Container,
    sample: &Sample,
    writable_layer: Option<cri::FilesystemUsage>,
) -> cri::ContainerStats {
    cri::ContainerStats {
        attributes: Some(container_stats::Attributes {
            id: container.id().to_owned(),
            metadata: Some(container.metadata()),
            labels: container.labels(),
            annotations: container.annotations(),
        }),
        cpu: Some(sample.cpu()),
        memory: Some(sample.memory()),
        writable_layer,
        swap: Some(cri::SwapUsage {
            timestamp: nanos(sample.at),
            usage_bytes: unsigned(sample.stats.memory_swap),
        }),
    }
}

pub fn of_sandbox(
    sandbox: &Sandbox,
    sample: &Sample,
    mut interfaces: Vec<cri::InterfaceUsage>,
    containers: Vec<cri::ContainerStats>,
) -> cri::SandboxStats {
    let timestamp = nanos(sample.at);
    let default_index = interfaces
        .iter()
        .position(|interface| interface.name == "eth0");
    // The default interface is reported apart from the others.
    let network = default_index.map(|index| cri::NetworkUsage {
        timestamp,
        default_interface: Some(interfaces.remove(index)),
        interfaces,
    });
    cri::SandboxStats {
        attributes: Some(sandbox_stats::Attributes {
            id: sandbox.id.clone(),
            metadata: Some(sandbox.metadata()),
            labels: sandbox.labels(),
            annotations: sandbox.annotations(),
        }),
        linux: Some(sandbox_stats::Linux {
            cpu: Some(sample.cpu()),
            memory: Some(sample.memory()),
            network,
            process: Some(cri::ProcessUsage {
                timestamp,
                count: unsigned(sample.stats.pids),
            }),
            containers,
        }),
    }
}
