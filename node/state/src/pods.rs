//! The node's pod table, which is read by the components that serve logs, exec and statistics.
//!
//! Each pod's *actor*, the task that runs it, publishes a [`PodView`] here. A view is an immutable
//! snapshot, so a reader that holds one never blocks the actor.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::RwLock;
use tokio::time::Instant;

/// The length of a static pod's UID.
pub const STATIC_UID_DIGITS: usize = 32;

/// Whether the UID belongs to a static pod. Such a UID has only hexadecimal digits, whereas UIDs
/// from the API have dashes.
pub fn is_static(uid: &str) -> bool {
    uid.len() == STATIC_UID_DIGITS && uid.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// One pod as its actor last saw it.
#[derive(Clone, Debug, Default)]
pub struct PodView {
    /// The object with the status that the actor last computed.
    pub pod: Arc<Pod>,
    pub uid: String,
    /// The pod's network namespace. It is absent with `hostNetwork`, and before the sandbox exists.
    pub netns: Option<PathBuf>,
    pub ip: Option<std::net::IpAddr>,
    /// The pod's address in the other IP family.
    pub second_ip: Option<std::net::IpAddr>,
    /// The init, main and ephemeral containers that have started at least once, by name.
    pub containers: BTreeMap<String, ContainerView>,
    /// The paths of the pod's volumes, by name.
    pub volumes: BTreeMap<String, PathBuf>,
    /// Whether any of the pod's containers is running or starting.
    pub runs: bool,
    /// Whether the API server has the status that `pod` shows.
    pub reported: bool,
    /// Whether the pod's containers, IP address and volumes have been released.
    pub cleaned: bool,
}

impl PodView {
    /// The image of one of the pod's containers: the resolved name from the status, or else the name in the spec.
    pub fn image(&self, container: &str) -> &str {
        let lists = self.pod.status.iter().flat_map(|status| {
            [
                &status.container_statuses,
                &status.init_container_statuses,
                &status.ephemeral_container_statuses,
            ]
        });
        let status = lists
            .flatten()
            .flatten()
            .find(|status| status.name == container);
        let in_spec = || {
            let mut all = caravel_pod::spec::containers(self.pod.spec.as_ref()?);
            all.find(|own| own.name == container)?.image.as_deref()
        };
        status
            .map(|status| status.image.as_str())
            .or_else(in_spec)
            .unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerView {
    /// The runtime's ID of the container's latest run. It is absent once the container was removed.
    pub id: Option<String>,
    pub running: bool,
    /// The log file of the latest run. `previous_log` is that of the run before.
    pub log: Option<PathBuf>,
    pub previous_log: Option<PathBuf>,
}

/// Every pod of this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Pods {
    /// The pods, by UID.
    views: Arc<RwLock<BTreeMap<String, Arc<PodView>>>>,
    are_known: Arc<AtomicBool>,
    /// How often each probe result has occurred, by pod UID.
    probes: Arc<RwLock<BTreeMap<String, BTreeMap<ProbeResult, u64>>>>,
    /// The usage that CSI drivers report or that the node measures, by the volume's path.
    usage: Arc<RwLock<BTreeMap<PathBuf, VolumeUsage>>>,
    /// The time at which each pod's last pause ended, or will end at the latest, by UID. A pod is
    /// paused when a backup freezes it to copy a volume.
    pauses: Arc<RwLock<BTreeMap<String, Instant>>>,
}

/// A volume's bytes and then its inodes, each as `[total, available, used]`.
pub type VolumeUsage = [Option<[u64; 3]>; 2];

/// The container's name, the type of probe, and whether the probe succeeded.
pub type ProbeResult = (String, &'static str, bool);

impl Pods {
    /// Whether the table is complete. After a restart of the daemon, the table is incomplete until
    /// the existing pods have been recovered.
    pub fn are_known(&self) -> bool {
        self.are_known.load(Ordering::Acquire)
    }

    pub fn mark_known(&self) {
        self.are_known.store(true, Ordering::Release);
    }

    /// Returns all pods, or `None` until the table is complete.
    pub fn all(&self) -> Option<Vec<Arc<PodView>>> {
        self.are_known().then(|| self.list())
    }

    /// The pods with their current status. Returns `None` until the table is complete and every pod
    /// has a status.
    pub fn with_status(&self) -> Option<Vec<Arc<Pod>>> {
        let views = self.all()?;
        let pod = |view: &Arc<PodView>| view.pod.status.is_some().then(|| view.pod.clone());
        views.iter().map(pod).collect()
    }

    pub fn report_volume(&self, path: &std::path::Path, usage: Option<VolumeUsage>) {
        match usage {
            Some(usage) => self.usage.write().insert(path.to_owned(), usage),
            None => self.usage.write().remove(path),
        };
    }

    pub fn volume_usage(&self, path: &std::path::Path) -> Option<VolumeUsage> {
        self.usage.read().get(path).copied()
    }

    /// Finds a pod by namespace and name. If two pods have the same name, the one that is not
    /// terminating is preferred.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<PodView>> {
        let pods = self.views.read();
        let mut found = pods.values().filter(|view| {
            view.pod.metadata.namespace.as_deref() == Some(namespace)
                && view.pod.metadata.name.as_deref() == Some(name)
        });
        let first = found.next()?.clone();
        match found.find(|view| view.pod.metadata.deletion_timestamp.is_none()) {
            Some(active) if first.pod.metadata.deletion_timestamp.is_some() => Some(active.clone()),
            _ => Some(first),
        }
    }

    pub fn list(&self) -> Vec<Arc<PodView>> {
        self.views.read().values().cloned().collect()
    }

    pub fn by_uid(&self, uid: &str) -> Option<Arc<PodView>> {
        self.views.read().get(uid).cloned()
    }

    pub fn put(&self, view: PodView) {
        self.views.write().insert(view.uid.clone(), Arc::new(view));
    }

    pub fn remove(&self, uid: &str) {
        self.views.write().remove(uid);
        self.probes.write().remove(uid);
        self.pauses.write().remove(uid);
    }

    /// Records that a backup keeps the pod frozen until `end`.
    pub fn pause_until(&self, uid: &str, end: Instant) {
        if self.views.read().contains_key(uid) {
            self.pauses.write().insert(uid.to_owned(), end);
        }
    }

    pub fn was_paused_since(&self, uid: &str, since: Instant) -> bool {
        self.pauses.read().get(uid).is_some_and(|end| *end > since)
    }

    pub fn count_probe(&self, pod: &Pod, result: ProbeResult) {
        let uid = pod.metadata.uid().to_owned();
        *self
            .probes
            .write()
            .entry(uid)
            .or_default()
            .entry(result)
            .or_default() += 1;
    }

    pub fn probes(&self, uid: &str) -> BTreeMap<ProbeResult, u64> {
        self.probes.read().get(uid).cloned().unwrap_or_default()
    }
}
