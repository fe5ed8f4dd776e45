//! `kubelet_volume_stats_*`: how full the file system of each claim in use is.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::storage::claim_of;
use nix::sys::statvfs::statvfs;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::Pods;
use crate::status::pods::VolumeUsage;
use crate::tasks::blocking;

const WITHIN: Duration = Duration::from_secs(2);
/// Held by the thread that looks. A dead NFS server keeps that one thread, not another at each scrape.
static LOOKING: Mutex<()> = Mutex::const_new(());

/// In the order of [`VolumeUsage`].
const SERIES: [(&str, &str); 6] = [
    ("capacity_bytes", "Size of the volume."),
    ("available_bytes", "Bytes that can still be written."),
    ("used_bytes", "Bytes in use."),
    ("inodes", "Inodes of the volume."),
    ("inodes_free", "Free inodes."),
    ("inodes_used", "Inodes in use."),
];

/// Empty if the file systems do not answer in time.
pub(crate) async fn page(pods: &Pods) -> String {
    let (claims, pods) = (claims(pods), pods.clone());
    let look = async {
        let turn = LOOKING.lock().await;
        blocking(move || {
            let _turn = turn;
            render(claims, &pods)
        })
        .await
    };
    timeout(WITHIN, look).await.unwrap_or_default()
}

/// Paths by the labels of their claims. Several pods may use one.
fn claims(pods: &Pods) -> BTreeMap<String, PathBuf> {
    let mut found = BTreeMap::new();
    for view in pods.list() {
        let namespace = view.pod.metadata.namespace.as_deref().unwrap_or_default();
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
                found.insert(labels, path.clone());
            }
        }
    }
    found
}

/// `None` for a block device.
fn measure(path: &Path) -> Option<VolumeUsage> {
    let it = statvfs(path).ok().filter(|_| path.is_dir())?;
    let used = it.blocks().saturating_sub(it.blocks_free());
    let bytes = [it.blocks(), it.blocks_available(), used].map(|count| count * it.fragment_size());
    let used = it.files().saturating_sub(it.files_free());
    Some([Some(bytes), Some([it.files(), it.files_free(), used])])
}

fn render(claims: BTreeMap<String, PathBuf>, pods: &Pods) -> String {
    let usage = |path: &Path| pods.volume_usage(path).or_else(|| measure(path));
    let seen: Vec<(String, VolumeUsage)> = claims
        .into_iter()
        .filter_map(|(labels, path)| Some((labels, usage(&path)?)))
        .collect();
    let mut out = String::new();
    for (index, (name, help)) in SERIES.iter().enumerate().filter(|_| !seen.is_empty()) {
        let name = format!("kubelet_volume_stats_{name}");
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge");
        for (labels, usage) in &seen {
            if let Some(values) = usage[index / 3] {
                let _ = writeln!(out, "{name}{{{labels}}} {}", values[index % 3]);
            }
        }
    }
    out
}
