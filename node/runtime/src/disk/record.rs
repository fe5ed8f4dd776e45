//! The durable record of one container run: that the container started, in which boot, and how it
//! exited. The record is stored in `layer`, the directory that also holds the container's writable
//! layer.
//!
//! The record is on disk before the container starts, so a run is never forgotten. The format is
//! described in `docs/adr/013-*`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use caravel_host::files;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::disk::paths::{EXIT, read_json};
use crate::spec::ContainerSpec;
use crate::state::{Container, ContainerState, Exit};

const FILE: &str = "run.json";
/// The exit code that containerd reports for a container whose exit was not observed.
const UNKNOWN_EXIT: i32 = 255;

/// The stored record. For compatibility, fields may only be added, and need a default. The
/// container's environment and arguments are left out, since they may be secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub id: String,
    pub pod_uid: String,
    pub labels: BTreeMap<String, String>,
    pub boot_id: String,
    pub started_at: Timestamp,
    /// When the daemon found that a reboot had interrupted the run.
    #[serde(default)]
    pub interrupted_at: Option<Timestamp>,
}

impl Record {
    pub fn new(spec: &ContainerSpec, boot_id: &str, started_at: Timestamp) -> Self {
        Self {
            id: spec.id.clone(),
            pod_uid: spec.pod_uid.clone(),
            labels: spec.labels.clone(),
            boot_id: boot_id.to_owned(),
            started_at,
            interrupted_at: None,
        }
    }

    /// Returns `None` if there is no readable record. The pod's status in the API is then the only evidence of the run.
    pub fn load(layer: &Path) -> Option<Self> {
        read_json(&layer.join(FILE)).ok().flatten()
    }

    /// Blocks until the record is on disk.
    pub fn save(&self, layer: &Path) -> io::Result<()> {
        fs::create_dir_all(layer)?;
        files::replace(layer.join(FILE), serde_json::to_vec(self)?, 0o644)?;
        layer.parent().map_or(Ok(()), files::flush_directory)
    }

    /// Describes the container after a reboot. `found_at` is when the daemon found this record. It
    /// is reported as the finish time if the container has no recorded exit and `interrupted_at` is
    /// not set.
    pub fn into_container(self, layer: &Path, found_at: Timestamp) -> Container {
        let state = match load_exit(layer) {
            Some(exit) => ContainerState::Exited(exit),
            None => ContainerState::Interrupted(Exit {
                code: UNKNOWN_EXIT,
                signal: None,
                oom: false,
                started_at: self.started_at,
                finished_at: self.interrupted_at.unwrap_or(found_at),
            }),
        };
        Container {
            spec: ContainerSpec {
                id: self.id,
                pod_uid: self.pod_uid,
                labels: self.labels,
                ..ContainerSpec::default()
            },
            state,
            earlier_boot: true,
        }
    }
}

pub(crate) fn load_exit(layer: &Path) -> Option<Exit> {
    read_json(&layer.join(EXIT)).ok().flatten()
}

/// Blocks until the exit status is on disk.
pub(crate) fn save_exit(layer: &Path, exit: &Exit) -> io::Result<()> {
    files::replace(layer.join(EXIT), serde_json::to_vec(exit)?, 0o644)
}

/// The kernel's random identifier of this boot. Without it, every running container would seem to be
/// from an earlier boot, and would lose its writable layer.
pub(crate) fn boot_id() -> io::Result<String> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(text.trim().to_owned())
}
