//! Pure functions that decide which volumes satisfy a claim. The PersistentVolume controller and
//! the scheduler both use them.
//!
//! Follows `FindMatchingVolume` of `k8s.io/component-helpers/storage/volume` and `checkVolumeSatisfyClaim` of
//! `pkg/controller/volume/persistentvolume`.

use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::storage::{claim_class, volume_class};
use caravel_api::{ObjectMetaExt, Quantity};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;

fn volume_spec(volume: &PersistentVolume) -> &PersistentVolumeSpec {
    static EMPTY: std::sync::LazyLock<PersistentVolumeSpec> =
        std::sync::LazyLock::new(PersistentVolumeSpec::default);
    volume.spec.as_ref().unwrap_or(&EMPTY)
}

pub fn claim_spec(claim: &PersistentVolumeClaim) -> &PersistentVolumeClaimSpec {
    static EMPTY: std::sync::LazyLock<PersistentVolumeClaimSpec> =
        std::sync::LazyLock::new(PersistentVolumeClaimSpec::default);
    claim.spec.as_ref().unwrap_or(&EMPTY)
}

/// A quantity in billionths of a byte, or zero if it is missing or invalid.
fn nanos(text: Option<&QuantityText>) -> i128 {
    text.and_then(|text| Quantity::parse(&text.0).ok())
        .map_or(0, |quantity| quantity.nanos())
}

/// The volume's capacity, in billionths of a byte.
pub fn capacity(volume: &PersistentVolume) -> i128 {
    nanos(
        volume_spec(volume)
            .capacity
            .as_ref()
            .and_then(|list| list.get("storage")),
    )
}

/// The claim's requested size, in billionths of a byte.
pub fn requested(claim: &PersistentVolumeClaim) -> i128 {
    let resources = claim_spec(claim).resources.as_ref();
    nanos(resources.and_then(|resources| resources.requests.as_ref()?.get("storage")))
}

/// Whether the volume is *reserved* for this claim, which means that its `claimRef` names the
/// claim. It does not matter who set the `claimRef`.
pub fn is_reserved(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(claim_ref) = &volume_spec(volume).claim_ref else {
        return false;
    };
    // A `claimRef` without a UID matches any claim of that name.
    let uid_matches = match claim_ref.uid.as_deref() {
        None | Some("") => true,
        uid => uid == claim.metadata.uid.as_deref(),
    };
    claim_ref.name == claim.metadata.name
        && claim_ref.namespace == claim.metadata.namespace
        && uid_matches
}

fn same_mode(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let or_default =
        |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    or_default(&volume_spec(volume).volume_mode) == or_default(&claim_spec(claim).volume_mode)
}

fn has_access_modes(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let offered = volume_spec(volume).access_modes.as_deref();
    let mut wanted = claim_spec(claim).access_modes.iter().flatten();
    wanted.all(|mode| offered.unwrap_or_default().contains(mode))
}

/// The volume that the PersistentVolume controller binds the claim to. Unlike the scheduler, the
/// controller checks the access modes of a reserved volume too, as upstream's `findByClaim` does.
pub fn best(
    volumes: impl Iterator<Item = Arc<PersistentVolume>>,
    claim: &PersistentVolumeClaim,
    only_reserved: bool,
) -> Option<Arc<PersistentVolume>> {
    let volumes = volumes.filter(|volume| has_access_modes(volume, claim));
    candidates(volumes, claim, only_reserved).into_iter().next()
}

/// The reason why the volume does not satisfy the claim, if any.
pub fn unfit(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    let (has, wants) = (volume_spec(volume), claim_spec(claim));
    let attributes = |name: &Option<String>| name.clone().unwrap_or_default();
    if volume.metadata.deletion_timestamp.is_some() {
        let name = volume.metadata.name();
        Some(format!("the volume is marked for deletion {name:?}"))
    } else if capacity(volume) < requested(claim) {
        Some("requested PV is too small".to_owned())
    } else if volume_class(volume) != claim_class(claim) {
        Some("storageClassName does not match".to_owned())
    } else if attributes(&has.volume_attributes_class_name)
        != attributes(&wants.volume_attributes_class_name)
    {
        Some("volumeAttributesClassName does not match".to_owned())
    } else if !same_mode(volume, claim) {
        Some("incompatible volumeMode".to_owned())
    } else if !has_access_modes(volume, claim) {
        Some("incompatible accessMode".to_owned())
    } else {
        None
    }
}

/// Whether the volume is unclaimed, satisfies the claim and matches the claim's selector.
pub fn fits(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume_spec(volume).claim_ref.is_none()
        && unfit(volume, claim).is_none()
        && matches_selector(volume, claim)
}

/// A claim without a selector matches every volume, and one with an invalid selector matches none.
fn matches_selector(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(label_selector) = &claim_spec(claim).selector else {
        return true;
    };
    let Ok(selector) = Selector::from_label_selector(Some(label_selector)) else {
        return false;
    };
    let labels = volume.metadata.labels.as_ref();
    selector.matches(labels.unwrap_or(&Default::default()))
}

/// The volumes that the claim could be bound to, best first. If any usable volumes are reserved for
/// the claim, only those are returned. Otherwise the unclaimed volumes are sorted by their number
/// of access modes, and then by capacity. With `only_reserved`, unclaimed volumes are left out, as
/// when the scheduler will choose among them later.
pub fn candidates(
    volumes: impl IntoIterator<Item = Arc<PersistentVolume>>,
    claim: &PersistentVolumeClaim,
    only_reserved: bool,
) -> Vec<Arc<PersistentVolume>> {
    let mut reserved = Vec::new();
    let mut unclaimed = Vec::new();
    for volume in volumes {
        if is_reserved(&volume, claim) {
            let is_usable = volume.metadata.deletion_timestamp.is_none()
                && capacity(&volume) >= requested(claim)
                && same_mode(&volume, claim);
            if is_usable {
                reserved.push(volume);
            }
        } else if !only_reserved && fits(&volume, claim) {
            unclaimed.push(volume);
        }
    }
    if !reserved.is_empty() {
        return reserved;
    }
    unclaimed.sort_by_cached_key(|volume| {
        let modes = volume_spec(volume)
            .access_modes
            .as_ref()
            .map_or(0, Vec::len);
        (modes, capacity(volume), volume.metadata.name.clone())
    });
    unclaimed
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn volume(name: &str, size: &str, more: Value) -> Arc<PersistentVolume> {
        let mut spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "s"});
        for (member, value) in more.as_object().unwrap() {
            spec[member] = value.clone();
        }
        let labels = json!({"size": size});
        Arc::new(
            serde_json::from_value(
                json!({"metadata": {"name": name, "labels": labels}, "spec": spec}),
            )
            .unwrap(),
        )
    }

    fn claim(size: &str, more: Value) -> PersistentVolumeClaim {
        let mut spec = json!({"resources": {"requests": {"storage": size}}, "accessModes": ["ReadWriteOnce"], "storageClassName": "s"});
        for (member, value) in more.as_object().unwrap() {
            spec[member] = value.clone();
        }
        serde_json::from_value(
            json!({"metadata": {"name": "c", "namespace": "n", "uid": "u"}, "spec": spec}),
        )
        .unwrap()
    }

    #[test]
    fn the_smallest_matching_volume_is_chosen() {
        let reserved_for =
            |uid: &str| json!({"claimRef": {"namespace": "n", "name": "c", "uid": uid}});
        let all = [
            volume("large", "9Gi", json!({})),
            volume("small", "2Gi", json!({})),
            volume("tiny", "1Gi", json!({})),
            volume(
                "open",
                "1Gi",
                json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}),
            ),
            volume("block", "1Gi", json!({"volumeMode": "Block"})),
            volume("other", "1Gi", json!({"storageClassName": "t"})),
            volume(
                "taken",
                "1Gi",
                json!({"claimRef": {"namespace": "n", "name": "d"}}),
            ),
        ];
        // Each case has a claim, the volumes that exist besides `all`, and the name of the expected
        // volume.
        for (claim, extra_volumes, expected) in [
            (claim("1Gi", json!({})), vec![], Some("tiny")),
            (claim("1500Mi", json!({})), vec![], Some("small")),
            (claim("10Gi", json!({})), vec![], None),
            (
                claim("1Gi", json!({"accessModes": ["ReadWriteMany"]})),
                vec![],
                Some("open"),
            ),
            (
                claim("1Gi", json!({"selector": {"matchLabels": {"size": "9Gi"}}})),
                vec![],
                Some("large"),
            ),
            (
                claim("1Gi", json!({})),
                vec![volume("mine", "5Gi", reserved_for("u"))],
                Some("mine"),
            ),
            (
                claim("1Gi", json!({})),
                // This volume is reserved for an earlier claim with the same name.
                vec![volume("before", "5Gi", reserved_for("v"))],
                Some("tiny"),
            ),
            (
                claim("1Gi", json!({"accessModes": ["ReadWriteMany"]})),
                // This volume is reserved for the claim, but lacks the access mode.
                vec![volume("mine", "5Gi", reserved_for(""))],
                Some("open"),
            ),
        ] {
            let volumes = all.iter().cloned().chain(extra_volumes);
            let only_reserved = false;
            let found = best(volumes, &claim, only_reserved);
            let name = found
                .as_ref()
                .and_then(|volume| volume.metadata.name.as_deref());
            assert_eq!(name, expected, "{:?}", claim.spec);
        }
    }
}
