//! `kubelet_volume_stats_*`: how full the file system of each claim in use is.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;
use std::time::Duration;

use caravel_api::storage::claim_of;
use nix::sys::statvfs::{Statvfs, statvfs};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::Pods;
use crate::tasks::blocking;

const WITHIN: Duration = Duration::from_secs(2);
/// Held by the thread that looks. A dead NFS server keeps that one thread, not another at each scrape.
static LOOKING: Mutex<()> = Mutex::const_new(());

type Of = fn(&Statvfs) -> u64;

const SERIES: &[(&str, &str, Of)] = &[
    ("capacity_bytes", "Size of the volume.", |it| {
        it.blocks() * it.fragment_size()
    }),
    (
        "available_bytes",
        "Bytes that can still be written.",
        |it| it.blocks_available() * it.fragment_size(),
    ),
    ("used_bytes", "Bytes in use.", |it| {
        it.blocks().saturating_sub(it.blocks_free()) * it.fragment_size()
    }),
    ("inodes", "Inodes of the volume.", Statvfs::files),
    ("inodes_free", "Free inodes.", Statvfs::files_free),
    ("inodes_used", "Inodes in use.", |it| {
        it.files().saturating_sub(it.files_free())
    }),
];

/// Empty if the file systems do not answer in time.
pub(crate) async fn page(pods: &Pods) -> String {
    let claims = claims(pods);
    let look = async {
        let turn = LOOKING.lock().await;
        blocking(move || {
            let _turn = turn;
            render(claims)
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

fn render(claims: BTreeMap<String, PathBuf>) -> String {
    let seen: Vec<(String, Statvfs)> = claims
        .into_iter()
        .filter_map(|(labels, path)| Some((labels, statvfs(&path).ok()?)))
        .collect();
    let mut out = String::new();
    for (name, help, value) in SERIES.iter().filter(|_| !seen.is_empty()) {
        let name = format!("kubelet_volume_stats_{name}");
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge");
        for (labels, stats) in &seen {
            let _ = writeln!(out, "{name}{{{labels}}} {}", value(stats));
        }
    }
    out
}
