//! Gives a `ReadWriteOncePod` claim to one pod at a time. The scheduler enforces this too, but a
//! pod that is created with `spec.nodeName` bypasses the scheduler.
//!
//! A [`PodView`] is a pod with its state on this node. Its `containers` are those that have started
//! at least once, and it is `cleaned` once its containers and volumes have been released.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_api::storage::claim_of;
use caravel_node_state::pods::PodView;
use caravel_pod::volumes::used_with;
use caravel_volumes::Claimed;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

const MODE: &str = "ReadWriteOncePod";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExclusiveError {
    #[error("the node's other pods are not known yet")]
    PodsUnknown,
    #[error(
        "MountVolume.SetUp failed for volume {0:?} : volume uses the {MODE} access mode and is already in use by another pod"
    )]
    InUse(String),
}

/// The `ReadWriteOncePod` claims that are taken, each as the pod's UID and the claim's name. This
/// set is only in memory. That is safe across a restart of the daemon, because a pod that has
/// started a container counts as holding its claims even without an entry.
#[derive(Default)]
pub(crate) struct ExclusiveClaims(Mutex<BTreeSet<(String, String)>>);

impl ExclusiveClaims {
    /// Takes all of the pod's `ReadWriteOncePod` claims, or fails and takes none. The pod holds
    /// the claims until the pod is cleaned up. `claims` has each claim with its PersistentVolume,
    /// by name. `pods` lists the node's pods, and returns `None` while a restarted daemon is still
    /// recovering them.
    pub fn take(
        &self,
        pod: &Pod,
        claims: &BTreeMap<String, Claimed>,
        pods: impl FnOnce() -> Option<Vec<Arc<PodView>>>,
    ) -> Result<(), ExclusiveError> {
        let mut exclusive = claims
            .iter()
            .filter(|(_, claimed)| is_exclusive(claimed))
            .peekable();
        if exclusive.peek().is_none() {
            return Ok(());
        }
        let mut holders = self.0.lock();
        let mut pods = pods().ok_or(ExclusiveError::PodsUnknown)?;
        // A pod that is cleaned up or has left the node loses its claims.
        pods.retain(|view| !view.cleaned);
        holders.retain(|(uid, _)| pods.iter().any(|view| view.uid == *uid));
        // Claims are namespaced, so only the pods of the same namespace compete for them.
        pods.retain(|view| view.pod.metadata.namespace == pod.metadata.namespace);
        let uid = pod.metadata.uid();
        let mut taken = Vec::new();
        for (name, claimed) in exclusive {
            let holds = |view: &&Arc<PodView>| {
                holders.contains(&(view.uid.clone(), name.clone())) || has_mounted(view, name)
            };
            // A pod that already holds the claim may take it again.
            let current = Vec::from_iter(pods.iter().filter(holds));
            let is_held_by_others =
                !current.is_empty() && current.iter().all(|view| view.uid != uid);
            if is_held_by_others {
                let volume = claimed
                    .volume
                    .as_ref()
                    .and_then(|volume| volume.metadata.name.as_ref());
                return Err(ExclusiveError::InUse(volume.unwrap_or(name).clone()));
            }
            taken.push((uid.to_owned(), name.clone()));
        }
        holders.extend(taken);
        Ok(())
    }
}

/// Whether the pod has started a container, and so has mounted the claim. A claim that only
/// ephemeral containers use counts only if one of those has started.
fn has_mounted(view: &PodView, claim: &str) -> bool {
    !view.containers.is_empty()
        && used_with(&view.pod, &|name| view.containers.contains_key(name))
            .any(|volume| claim_of(&view.pod.metadata, volume).as_deref() == Some(claim))
}

/// Whether the claim has the mode `ReadWriteOncePod`, or its volume has only that mode.
fn is_exclusive(claimed: &Claimed) -> bool {
    let spec = claimed.claim.spec.as_ref();
    let modes = spec.and_then(|spec| spec.access_modes.as_ref());
    let of_volume = claimed
        .volume
        .as_ref()
        .and_then(|volume| volume.spec.as_ref()?.access_modes.as_ref());
    modes.is_some_and(|modes| modes.iter().any(|mode| mode == MODE))
        || of_volume.is_some_and(|modes| *modes == [MODE])
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn view(uid: &str, namespace: &str) -> PodView {
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
        let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let pod = json!({"metadata": {"uid": uid, "namespace": namespace}, "spec": {"containers": [container], "volumes": [volume]}});
        PodView {
            uid: uid.into(),
            pod: Arc::new(from_value(pod).unwrap()),
            ..PodView::default()
        }
    }

    /// Whether `pod` can take the claim `data` with this access mode, on a node that has `pods`.
    fn try_take(all: &ExclusiveClaims, mode: &str, pod: &PodView, pods: &[&PodView]) -> bool {
        let claim = Arc::new(from_value(json!({"spec": {"accessModes": [mode]}})).unwrap());
        let claims = BTreeMap::from([(
            "data".into(),
            Claimed {
                claim,
                volume: None,
            },
        )]);
        let pods = pods.iter().map(|view| Arc::new((*view).clone()));
        all.take(&pod.pod, &claims, || Some(pods.collect())).is_ok()
    }

    #[test]
    fn the_second_pod_waits_until_the_first_is_cleaned_up() {
        let all = ExclusiveClaims::default();
        let (mut first, second, other) = (view("1", "a"), view("2", "a"), view("3", "b"));
        assert!(try_take(&all, MODE, &first, &[&first, &second]));
        assert!(!try_take(&all, MODE, &second, &[&first, &second]));
        assert!(try_take(&all, MODE, &first, &[&first, &second]));
        // A claim of the same name in another namespace is a different claim.
        assert!(try_take(&all, MODE, &other, &[&first, &second, &other]));
        assert!(try_take(&all, "ReadWriteOnce", &second, &[&first, &second]));
        first.cleaned = true;
        assert!(try_take(&all, MODE, &second, &[&first, &second]));
    }

    #[test]
    fn a_started_pod_keeps_its_claim_when_the_daemon_restarts() {
        let all = ExclusiveClaims::default();
        let (mut first, second) = (view("1", "a"), view("2", "a"));
        // `all` is empty, as after a restart, so only the started container shows the holder.
        first.containers.insert("c".into(), Default::default());
        assert!(!try_take(&all, MODE, &second, &[&first, &second]));
        assert!(try_take(&all, MODE, &first, &[&first, &second]));
    }

    #[test]
    fn a_running_pod_does_not_hold_a_claim_that_it_only_declares() {
        let all = ExclusiveClaims::default();
        let (mut first, second) = (view("1", "a"), view("2", "a"));
        first.containers.insert("c".into(), Default::default());
        let spec = Arc::make_mut(&mut first.pod).spec.as_mut().unwrap();
        spec.containers[0].volume_mounts = None;
        assert!(try_take(&all, MODE, &second, &[&first, &second]));
        assert!(!try_take(&all, MODE, &first, &[&first, &second]));
    }
}
