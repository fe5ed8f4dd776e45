//! The identity of a StatefulSet's pods: their ordinals and names, and the fields that are added
//! to the template.
//!
//! Follows `newVersionedStatefulSetPod`, `updateIdentity` and `updateStorage` of
//! `pkg/controller/statefulset`.
//!
//! As in a StatefulSet's status, the *update* revision has the newest template, and the *current*
//! revision has the template from before the rollout.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, Volume};

use super::{StatefulSetWithPods, claims};
use crate::engine::writes::action::Action;
use crate::names;
use crate::query::outline::Outline;
use crate::workload::{revision, template};

const NAME: &str = "statefulset.kubernetes.io/pod-name";
const INDEX: &str = "apps.kubernetes.io/pod-index";

pub fn name(set: &StatefulSet, ordinal: i64) -> String {
    format!("{}-{ordinal}", set.metadata.name())
}

/// Converts a pod's name to a DNS label that still ends with the ordinal. The set's name is
/// shortened if necessary, since it may already have a label's maximum length.
fn host_name(pod: &str) -> String {
    let (set, ordinal) = pod.rsplit_once('-').unwrap_or_default();
    let set = names::shortened(set, names::MAX_LABEL - 1 - ordinal.len());
    format!("{set}-{ordinal}")
}

/// The ordinal in a pod's name, or `None` if the name does not belong to this set.
pub fn ordinal(set: &StatefulSet, pod: &str) -> Option<i64> {
    let number = pod.rsplit_once('-')?.1.parse::<u32>().ok()?;
    let ordinal = i64::from(number);
    // `web-01` is not `web-1`.
    (pod == name(set, ordinal)).then_some(ordinal)
}

/// The revision that a new pod with this ordinal is created from.
pub fn revision_for<'a>(
    state: &'a StatefulSetWithPods<'_>,
    ordinal: i64,
) -> &'a Outline<ControllerRevision> {
    let strategy = state.spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let keeps_current = match rolling {
        Some(rolling) => {
            ordinal < state.ordinal_range().start + i64::from(rolling.partition.unwrap_or(0))
        }
        // Without a partition, a pod keeps the current revision until the rollout reaches it. The
        // rollout counts down: if `web-3` is the highest pod with the current revision, `web-1` is
        // recreated with that revision too. The strategy `OnDelete` always uses the newest one.
        //
        // Upstream uses `status.currentReplicas`, which in Caravel may still count a deleted pod.
        None => {
            let is_not_reached = state
                .highest_current
                .is_some_and(|highest| ordinal < highest);
            state.rolling_update().is_some() && is_not_reached
        }
    };
    if keeps_current {
        &state.current
    } else {
        &state.update
    }
}

/// Builds the pod for an ordinal from a revision's template.
pub fn pod(set: &StatefulSet, revision: &ControllerRevision, ordinal: i64) -> Pod {
    let saved_template = revision::template(revision);
    let pod_template = saved_template.as_ref().unwrap_or(&set.spec.template);
    let mut pod = template::pod(set, pod_template);
    let pod_name = name(set, ordinal);
    pod.metadata.name = Some(pod_name.clone());
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(identity_labels(&pod_name, ordinal));
    labels.insert(
        revision::HASH.to_owned(),
        revision.metadata.name().to_owned(),
    );
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(host_name(&pod_name));
    spec.subdomain.clone_from(&set.spec.service_name);
    // Each volume claim template adds a volume of its name, which replaces any of the same name.
    let claim_volumes = claims::names(set, ordinal);
    let volumes = spec.volumes.get_or_insert_default();
    let replaced: BTreeSet<&str> = claim_volumes
        .iter()
        .map(|(volume_name, _)| *volume_name)
        .collect();
    volumes.retain(|volume| !replaced.contains(volume.name.as_str()));
    volumes.extend(
        claim_volumes
            .into_iter()
            .map(|(volume_name, claim_name)| Volume {
                name: volume_name.to_owned(),
                persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                    claim_name,
                    read_only: None,
                }),
                ..Volume::default()
            }),
    );
    pod
}

/// The labels that hold a pod's name and ordinal.
fn identity_labels(name: &str, ordinal: i64) -> BTreeMap<String, String> {
    BTreeMap::from([
        (NAME.to_owned(), host_name(name)),
        (INDEX.to_owned(), ordinal.to_string()),
    ])
}

/// Returns an update that adds the identity labels if the pod lacks any of them, as an adopted pod
/// may.
pub fn identify(pod: &Outline<Pod>, ordinal: i64) -> Option<Action> {
    let wanted = identity_labels(pod.metadata.name(), ordinal);
    let label = |key: &String| pod.metadata.labels.as_ref()?.get(key);
    if wanted.iter().all(|(key, value)| label(key) == Some(value)) {
        return None;
    }
    Some(pod.update(move |pod| {
        let labels = pod.metadata.labels.get_or_insert_default();
        labels.extend(wanted.clone());
    }))
}
