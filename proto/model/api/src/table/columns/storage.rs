//! The `kubectl get` columns of PersistentVolumes, PersistentVolumeClaims and StorageClasses.

use jiff::Timestamp;
use serde_json::Value;

use crate::storage::OLD_CLASS;
use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, or_unset, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("", "PersistentVolume", &VOLUME),
    ("", "PersistentVolumeClaim", &CLAIM),
    ("storage.k8s.io", "StorageClass", &CLASS),
];

const MODES_DESCRIPTION: &str = "accessModes contains all ways the volume can be mounted. More info: https://kubernetes.io/docs/concepts/storage/persistent-volumes#access-modes";
const VOLUME_MODE_DESCRIPTION: &str = "volumeMode defines if a volume is intended to be used with a formatted filesystem or to remain in raw block state. Value of Filesystem is implied when not included in spec.";
const ATTRIBUTES_DESCRIPTION: &str =
    "Name of the VolumeAttributesClass that the volume belongs to.";

const VOLUME: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Capacity",
            "capacity is the description of the persistent volume's resources and capacity. More info: https://kubernetes.io/docs/concepts/storage/persistent-volumes#capacity",
        ),
        Column::text("Access Modes", MODES_DESCRIPTION),
        Column::text(
            "Reclaim Policy",
            "persistentVolumeReclaimPolicy defines what happens to a persistent volume when released from its claim.",
        ),
        Column::text(
            "Status",
            "phase indicates if a volume is available, bound to a claim, or released by a claim. More info: https://kubernetes.io/docs/concepts/storage/persistent-volumes#phase",
        ),
        Column::text(
            "Claim",
            "claimRef is part of a bi-directional binding between PersistentVolume and PersistentVolumeClaim. Expected to be non-nil when bound.",
        ),
        Column::text("StorageClass", "StorageClass of the pv"),
        Column::text("VolumeAttributesClass", ATTRIBUTES_DESCRIPTION),
        Column::text(
            "Reason",
            "reason is a brief CamelCase string that describes any failure and is meant for machine parsing and tidy display in the CLI.",
        ),
        AGE,
        Column::text("VolumeMode", VOLUME_MODE_DESCRIPTION).wide(),
    ],
    cells: volume,
};

const CLAIM: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Status",
            "phase represents the current phase of PersistentVolumeClaim.",
        ),
        Column::text(
            "Volume",
            "volumeName is the binding reference to the PersistentVolume backing this claim.",
        ),
        Column::text(
            "Capacity",
            "capacity represents the actual resources of the underlying volume.",
        ),
        Column::text("Access Modes", MODES_DESCRIPTION),
        Column::text("StorageClass", "StorageClass of the pvc"),
        Column::text("VolumeAttributesClass", ATTRIBUTES_DESCRIPTION),
        AGE,
        Column::text("VolumeMode", VOLUME_MODE_DESCRIPTION).wide(),
    ],
    cells: claim,
};

const CLASS: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Provisioner",
            "provisioner indicates the type of the provisioner.",
        ),
        Column::text(
            "ReclaimPolicy",
            "reclaimPolicy controls the reclaimPolicy for dynamically provisioned PersistentVolumes of this storage class. Defaults to Delete.",
        ),
        Column::text(
            "VolumeBindingMode",
            "volumeBindingMode indicates how PersistentVolumeClaims should be provisioned and bound.  When unset, VolumeBindingImmediate is used.",
        ),
        Column::text(
            "AllowVolumeExpansion",
            "allowVolumeExpansion shows whether the storage class allow volume expand.",
        ),
        AGE,
    ],
    cells: class,
};

fn volume(object: &Value, now: Timestamp) -> Vec<Value> {
    let reference = value_at(object, "spec.claimRef");
    let claim = if reference.is_null() {
        String::new()
    } else {
        format!(
            "{}/{}",
            text_at(reference, "namespace"),
            text_at(reference, "name")
        )
    };
    vec![
        name(object),
        size(value_at(object, "spec.capacity")),
        abbreviated_modes(list_at(object, "spec.accessModes")),
        text_at(object, "spec.persistentVolumeReclaimPolicy").into(),
        phase(object),
        claim.into(),
        storage_class(object),
        or_unset(object, "spec.volumeAttributesClassName"),
        text_at(object, "status.reason").into(),
        age(object, now),
        or_unset(object, "spec.volumeMode"),
    ]
}

fn claim(object: &Value, now: Timestamp) -> Vec<Value> {
    let volume = text_at(object, "spec.volumeName");
    // Capacity and access modes are shown only for a claim that names a volume.
    let (capacity, access) = if volume.is_empty() {
        ("".into(), "".into())
    } else {
        (
            size(value_at(object, "status.capacity")),
            abbreviated_modes(list_at(object, "status.accessModes")),
        )
    };
    vec![
        name(object),
        phase(object),
        volume.into(),
        capacity,
        access,
        storage_class(object),
        or_unset(object, "spec.volumeAttributesClassName"),
        age(object, now),
        or_unset(object, "spec.volumeMode"),
    ]
}

fn class(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut shown_name = text_at(object, "metadata.name").to_owned();
    let is_default = ["storageclass", "storageclass.beta"].iter().any(|prefix| {
        let key = format!("{prefix}.kubernetes.io/is-default-class");
        value_at(object, "metadata.annotations")[key] == "true"
    });
    if is_default {
        shown_name.push_str(" (default)");
    }
    let text_or = |path: &str, otherwise: &'static str| match text_at(object, path) {
        "" => Value::from(otherwise),
        value => value.into(),
    };
    vec![
        shown_name.into(),
        text_at(object, "provisioner").into(),
        value_at(object, "reclaimPolicy")
            .as_str()
            .unwrap_or("Delete")
            .into(),
        text_or("volumeBindingMode", "Immediate"),
        value_at(object, "allowVolumeExpansion")
            .as_bool()
            .unwrap_or(false)
            .into(),
        age(object, now),
    ]
}

fn phase(object: &Value) -> Value {
    if value_at(object, "metadata.deletionTimestamp").is_null() {
        text_at(object, "status.phase").into()
    } else {
        "Terminating".into()
    }
}

/// The amount of `storage` in a resource list.
fn size(amounts: &Value) -> Value {
    match amounts["storage"].as_str() {
        Some(size) => size.into(),
        None => "0".into(),
    }
}

/// Abbreviates access modes, always in the order `RWO,ROX,RWX,RWOP`.
fn abbreviated_modes(modes: &[Value]) -> Value {
    let short = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let shown: Vec<&str> = short
        .iter()
        .filter(|(mode, _)| modes.iter().any(|given| given == mode))
        .map(|(_, short)| *short)
        .collect();
    shown.join(",").into()
}

/// The storage class. The deprecated beta annotation takes precedence over the field.
fn storage_class(object: &Value) -> Value {
    match &value_at(object, "metadata.annotations")[OLD_CLASS] {
        Value::String(class) => class.as_str().into(),
        _ => text_at(object, "spec.storageClassName").into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn storage_is_printed_as_upstream() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let meta = json!({"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"});
        let object = json!({"metadata": meta, "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany", "ReadWriteOnce"],
            "persistentVolumeReclaimPolicy": "Retain", "claimRef": {"namespace": "n", "name": "c"}, "storageClassName": "s", "volumeMode": "Filesystem"},
            "status": {"phase": "Bound"}});
        assert_eq!(
            Value::from(volume(&object, now)),
            json!([
                "a",
                "1Gi",
                "RWO,RWX",
                "Retain",
                "Bound",
                "n/c",
                "s",
                "<unset>",
                "",
                "60s",
                "Filesystem"
            ])
        );
        let waiting = json!({"metadata": meta, "spec": {"storageClassName": "s"}, "status": {"phase": "Pending"}});
        assert_eq!(
            Value::from(claim(&waiting, now)),
            json!(["a", "Pending", "", "", "", "s", "<unset>", "60s", "<unset>"])
        );
        let default = json!({"provisioner": "p", "metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}});
        assert_eq!(
            Value::from(class(&default, now)),
            json!(["a (default)", "p", "Delete", "Immediate", false, "60s"])
        );
    }
}
