//! `kubelet_volume_stats_*`: the capacity and usage of each PersistentVolumeClaim that a pod uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::claim_of;
use caravel_exporter::text::family;
use caravel_node_state::pods::{Pods, VolumeUsage};
use caravel_volumes::{KernelMounter, Operation, detached, probe};
use tokio::time::timeout;

use crate::state::State;

const TIMEOUT: Duration = Duration::from_secs(2);

/// The name and help of each series, in the layout of a [`VolumeUsage`]: total, available and used,
/// first for bytes and then for inodes.
const SERIES: [[(&str, &str); 3]; 2] = [
    [
        ("capacity_bytes", "Size of the volume."),
        ("available_bytes", "Bytes that can still be written."),
        ("used_bytes", "Bytes in use."),
    ],
    [
        ("inodes", "Inodes of the volume."),
        ("inodes_free", "Free inodes."),
        ("inodes_used", "Inodes in use."),
    ],
];

pub(crate) async fn metrics(state: &State) -> String {
    let usage_by_path = of_claims(state).await;
    // A claim that several pods use is reported once.
    let mut usage_by_labels = BTreeMap::new();
    for (labels, path) in claim_mounts(&state.pods) {
        if let Some(usage) = usage_by_path.get(&path) {
            usage_by_labels.insert(labels, *usage);
        }
    }
    render(&usage_by_labels)
}

/// Returns the usage of every pod's PersistentVolumeClaims, by mount path. A volume that does not
/// respond in time is omitted.
pub(crate) async fn of_claims(state: &State) -> BTreeMap<PathBuf, VolumeUsage> {
    // Only one request measures at a time. `measure` returns `None` for a volume that is already
    // being measured, so a concurrent request would omit that volume.
    let _guard = state.measuring_claims.lock().await;
    let pods = &state.pods;
    let paths = BTreeSet::from_iter(claim_mounts(pods).into_iter().map(|(_, path)| path));
    let measurements = paths.into_iter().map(|path| async move {
        let usage = match pods.volume_usage(&path) {
            Some(reported) => reported,
            None => measure(path.clone()).await?,
        };
        Some((path, usage))
    });
    futures::future::join_all(measurements)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Lists each claim's metric labels with its mount path. A claim appears once for each pod that
/// uses it.
fn claim_mounts(pods: &Pods) -> Vec<(String, PathBuf)> {
    let mut found = Vec::new();
    // A `cleaned` pod has already released its volumes.
    for view in pods.list().into_iter().filter(|view| !view.cleaned) {
        let namespace = view.pod.metadata.namespace();
        for volume in view
            .pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
        {
            if let Some(claim) = claim_of(&view.pod.metadata, volume)
                && let Some(path) = view.volumes.get(&volume.name)
            {
                let labels = format!("namespace=\"{namespace}\",persistentvolumeclaim=\"{claim}\"");
                found.push((labels, path.clone()));
            }
        }
    }
    found
}

/// Returns `None` for a block device, and for a volume that does not respond.
async fn measure(path: PathBuf) -> Option<VolumeUsage> {
    // `detached` runs the blocking call on another thread, which a hung volume may never release.
    let measured = detached(Operation::Statistics, &path.clone(), move || {
        probe::space(&path, &KernelMounter)
    });
    let Ok(Some(probed)) = timeout(TIMEOUT, measured).await else {
        // The call has timed out, or was not started, as when an earlier one still hangs.
        return None;
    };
    let space = probed.ok()?;
    Some(super::disks::file_system_usage(&space))
}

fn render(usage_by_labels: &BTreeMap<String, VolumeUsage>) -> String {
    let mut out = String::new();
    if usage_by_labels.is_empty() {
        return out;
    }
    for (unit, series_of_unit) in SERIES.iter().enumerate() {
        for (position, (suffix, help)) in series_of_unit.iter().enumerate() {
            let name = format!("kubelet_volume_stats_{suffix}");
            family(&mut out, &name, "gauge", help);
            for (labels, usage) in usage_by_labels {
                if let Some(values) = usage[unit] {
                    let _ = writeln!(out, "{name}{{{labels}}} {}", values[position]);
                }
            }
        }
    }
    out
}
