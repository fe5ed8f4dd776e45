//! Runs a node's archive of *kept logs*, the logs of deleted pods and earlier container runs (ADR
//! 68). It enforces the size and age limits, and deletes the logs of deleted namespaces.
//!
//! The archive has a *record* for each pod. A record is *unbound* until the UID of the pod's
//! namespace has been read from the API and stored in the record. That UID keeps a new namespace of
//! the same name from seeing the old one's logs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt as _;
use caravel_log_search::{Owner, wire};
use caravel_node_state::api::{Api, code};
use caravel_node_state::pods::is_static;
use caravel_supervisor::Component;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::{Archive, PodRecord, Retention};

/// How often the size and age limits are enforced.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// How often all namespaces are read again, to find deleted ones. The delay exposes no logs to a
/// new namespace of the same name, because a search selects records by the namespace's UID.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The delay before namespaces are read, so that pods that start together share one request.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// An owner whose kind or name is longer than this is not recorded.
const MAX_OWNER_KIND_BYTES: usize = 63;
const MAX_OWNER_NAME_BYTES: usize = 253;

pub struct KeptLogs {
    pub archive: Archive,
    /// Notified when a record lacks its namespace's UID.
    unbound_record_added: Notify,
}

impl KeptLogs {
    /// Loads the archive. Blocks.
    pub fn open(data_dir: &Path, pod_logs: &Path, retention: Retention) -> Arc<Self> {
        let root = data_dir.join(crate::DIRECTORY);
        Arc::new(Self {
            archive: Archive::open(root, pod_logs.to_owned(), retention),
            unbound_record_added: Notify::new(),
        })
    }

    /// Records a new or changed pod. Blocks.
    pub fn track(&self, pod: &Pod) {
        // A pod that was deleted while the daemon was down is passed without containers, because
        // only its identity is known. Such a pod must not overwrite the full record on disk.
        let has_containers = (pod.spec.as_ref()).is_some_and(|spec| !spec.containers.is_empty());
        if !has_containers {
            return;
        }
        let is_unbound = self.archive.track(record_of(pod));
        if is_unbound {
            self.unbound_record_added.notify_one();
        }
    }

    /// Returns the supervised task that enforces the retention limits. An offline node has no
    /// `api`, and does not check namespaces.
    pub fn component(self: &Arc<Self>, api: Option<Api>) -> Component {
        let inputs = (self.clone(), api);
        Component::restarting("log-retention", inputs, |(logs, api)| logs.run(api)).auxiliary()
    }

    async fn run(self: Arc<Self>, api: Option<Api>) {
        let mut sweep_at = Instant::now();
        let mut recheck_at = sweep_at;
        loop {
            let now = Instant::now();
            if now >= sweep_at {
                sweep_at = now + SWEEP_INTERVAL;
                self.sweep().await;
            }
            let is_recheck_due = now >= recheck_at;
            if is_recheck_due {
                recheck_at = now + RECHECK_INTERVAL;
            }
            // Between two rechecks, only the namespaces with an unbound record are read.
            let only_unbound = !is_recheck_due;
            if let Some(api) = &api {
                for name in caravel_host::blocking(|| self.archive.namespaces(only_unbound)) {
                    if let Err(error) = self.reconcile(api, &name).await {
                        tracing::debug!(%error, namespace = name, "namespace of kept logs not read");
                        // Read all namespaces again at the next sweep.
                        recheck_at = recheck_at.min(sweep_at);
                        break;
                    }
                }
            }
            // Wait for the next sweep, or for a new unbound record.
            let _ = tokio::time::timeout_at(sweep_at, self.unbound_record_added.notified()).await;
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    /// Enforces the size and age limits, on a thread that may block.
    async fn sweep(self: &Arc<Self>) {
        let logs = self.clone();
        let _stall_guard = caravel_supervisor::busy();
        caravel_host::spawn_blocking(move || logs.archive.sweep(caravel_api::time::local())).await;
    }

    /// Reads the namespace `name` from the API, binds its unbound records, and deletes the logs
    /// that belong to a deleted namespace of that name.
    async fn reconcile(&self, api: &Api, name: &str) -> kube::Result<()> {
        let pod_uids = caravel_host::blocking(|| self.archive.pods_of(name));
        let namespaces = caravel_client::Api::<Namespace>::all(api.client());
        let current_namespace = api.request(namespaces.get_opt(name)).await?;
        let current_namespace =
            current_namespace.and_then(|namespace| wire::Namespace::of(&namespace.metadata));
        let undecided = caravel_host::blocking(|| {
            self.archive
                .reconcile(&pod_uids, current_namespace.as_ref())
        });
        // An `undecided` record may belong to an earlier namespace of the same name. The namespace
        // was modified after the pod was last seen, so it might have been recreated.
        for record in undecided {
            // Deleting a namespace deletes its pods. This pod was recorded before the namespace was
            // read above. So if the pod still exists, it belongs to the namespace that was read.
            let pods = api.namespaced::<Pod>(name);
            let pod = api.request(pods.get_opt(&record.name)).await;
            let exists = match pod {
                Ok(pod) => pod.is_some_and(|pod| pod.metadata.uid() == record.uid),
                // A node may only read the pods that are assigned to it, so a deleted pod can also
                // give a 403.
                Err(error) if code(&error) == Some(403) => false,
                Err(error) => return Err(error),
            };
            // If the pod is gone, `None` binds its record to an empty UID, which no search finds.
            let namespace_uid = match &current_namespace {
                Some(namespace) if exists => Some(&*namespace.uid),
                _ => None,
            };
            caravel_host::blocking(|| self.archive.bind(&record.uid, namespace_uid));
        }
        Ok(())
    }
}

fn record_of(pod: &Pod) -> PodRecord {
    let meta = &pod.metadata;
    let mut owners = meta.owner_references.iter().flatten();
    let controller = owners.find(|owner| owner.controller == Some(true));
    let is_static = is_static(meta.uid());
    let revision = meta.resource_version.as_deref().unwrap_or_default();
    PodRecord {
        namespace: meta.namespace().to_owned(),
        namespace_uid: None,
        name: meta.name().to_owned(),
        uid: meta.uid().to_owned(),
        revision: (!is_static).then(|| revision.parse().unwrap_or(0)),
        owner: controller
            .filter(|owner| {
                owner.kind.len() <= MAX_OWNER_KIND_BYTES && owner.name.len() <= MAX_OWNER_NAME_BYTES
            })
            .map(|owner| Owner {
                kind: owner.kind.clone(),
                name: owner.name.clone(),
            }),
        labels: (meta.labels.as_ref())
            .map(PodRecord::bounded_labels)
            .unwrap_or_default(),
    }
}
