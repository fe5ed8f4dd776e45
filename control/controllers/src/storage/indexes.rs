//! Indexes between pods, PersistentVolumeClaims and PersistentVolumes, shared by the storage controllers and the scheduler.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_api::storage::{claim_class, claims_of, volume_class};
use caravel_store::{Entry, Index};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::Value;

use super::binding;
use crate::cluster::{Cluster, decoded};
use crate::query::mentions;

static PODS_BY_CLAIM: Index<Pod> = Index::of_entry(claims_in);

static VOLUMES_BY_CLAIM: Index<PersistentVolume> =
    Index::new(|volume| Vec::from_iter(claim_name(volume).map(|claim| claim.to_string())));

static FREE_VOLUMES_BY_CLASS: Index<PersistentVolume> = Index::new(|volume| {
    let is_free = claim_name(volume).is_none();
    Vec::from_iter(is_free.then(|| volume_class(volume).to_owned()))
});

static UNBOUND_CLAIMS_BY_CLASS: Index<PersistentVolumeClaim> = Index::new(|claim| {
    let is_unbound = binding::volume_of(claim).is_none();
    Vec::from_iter(is_unbound.then(|| claim_class(claim).to_owned()))
});

static CLAIMS_BY_VOLUME: Index<PersistentVolumeClaim> =
    Index::new(|claim| Vec::from_iter(binding::volume_of(claim).map(str::to_owned)));

/// The claim in a volume's `claimRef`.
pub fn claim_name(volume: &PersistentVolume) -> Option<ObjectName> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectName::new(
        claim.namespace.clone().unwrap_or_default(),
        claim.name.clone().unwrap_or_default(),
    ))
}

/// The names of a pod's claims. If the pod cannot be decoded, they are read from its raw JSON.
pub fn claims_in(pod: &Arc<Entry>) -> Vec<String> {
    // This quick search of the JSON text avoids decoding most pods.
    if !mentions::volume_claim(pod) {
        return Vec::new();
    }
    if let Ok(pod) = pod.decode::<Pod>() {
        return claims_of(&pod).collect();
    }
    let object: Value = serde_json::from_slice(&pod.json).unwrap_or_default();
    let claim_of = |volume: &Value| {
        if volume["ephemeral"].is_object() {
            return Some(format!("{}-{}", pod.meta.name, volume["name"].as_str()?));
        }
        let name = volume["persistentVolumeClaim"]["claimName"].as_str();
        name.map(str::to_owned)
    };
    let volumes = object["spec"]["volumes"].as_array().into_iter().flatten();
    volumes.filter_map(claim_of).collect()
}

/// The pods that use the claim, either by `claimName` or as the claim of an ephemeral volume.
pub fn pods_of<'a>(
    cluster: &'a Cluster,
    claim: &ObjectName,
) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
    cluster.lookup(&PODS_BY_CLAIM, Some(&claim.namespace), &claim.name)
}

/// The volumes whose `claimRef` has this claim's name, even if the `claimRef` has another UID.
pub fn volumes_of<'a>(
    cluster: &'a Cluster,
    claim: &ObjectName,
) -> impl Iterator<Item = Arc<PersistentVolume>> + use<'a> {
    let entries = cluster.lookup(&VOLUMES_BY_CLAIM, None, &claim.to_string());
    decoded(entries)
}

/// The claims whose `volumeName` is this volume, regardless of the volume's `claimRef`.
pub fn claims_naming<'a>(
    cluster: &'a Cluster,
    volume: &str,
) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
    cluster.lookup(&CLAIMS_BY_VOLUME, None, volume)
}

/// The volumes of a StorageClass that have no `claimRef`.
pub fn free_volumes<'a>(
    cluster: &'a Cluster,
    class: &str,
) -> impl Iterator<Item = Arc<PersistentVolume>> + use<'a> {
    let entries = cluster.lookup(&FREE_VOLUMES_BY_CLASS, None, class);
    decoded(entries)
}

/// The claims of a StorageClass that have no `volumeName`. If `class` is empty, the result includes
/// the claims that specify no class.
pub fn unbound_claims<'a>(
    cluster: &'a Cluster,
    class: &str,
) -> impl Iterator<Item = Arc<PersistentVolumeClaim>> + use<'a> {
    let entries = cluster.lookup(&UNBOUND_CLAIMS_BY_CLASS, None, class);
    decoded(entries)
}
