//! Columns of CSI drivers and the objects that they publish.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, or_none, or_unset, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("storage.k8s.io", "CSIDriver", &DRIVER),
    ("storage.k8s.io", "CSINode", &NODE),
    ("storage.k8s.io", "CSIStorageCapacity", &CAPACITY),
    ("storage.k8s.io", "VolumeAttachment", &ATTACHMENT),
    ("storage.k8s.io", "VolumeAttributesClass", &ATTRIBUTES),
];

const DRIVER: Printer = Printer {
    columns: &[
        NAME,
        Column::flag(
            "AttachRequired",
            "Whether volumes are attached before they are mounted.",
        ),
        Column::flag(
            "PodInfoOnMount",
            "Whether the driver is told which pod mounts a volume.",
        ),
        Column::flag(
            "StorageCapacity",
            "Whether the scheduler considers the reported capacity.",
        ),
        Column::text(
            "TokenRequests",
            "The audiences of the tokens that the driver gets.",
        ),
        Column::flag(
            "RequiresRepublish",
            "Whether volumes are published again periodically.",
        ),
        Column::text("Modes", "The supported volume lifecycles."),
        AGE,
    ],
    cells: |object, now| {
        let tokens = list_at(object, "spec.tokenRequests").iter();
        let audiences: Vec<_> = tokens.map(|token| text_at(token, "audience")).collect();
        let modes = list_at(object, "spec.volumeLifecycleModes").iter();
        let modes: Vec<_> = modes.filter_map(Value::as_str).collect();
        vec![
            name(object),
            // This field defaults to true.
            (value_at(object, "spec.attachRequired") != false).into(),
            (value_at(object, "spec.podInfoOnMount") == true).into(),
            (value_at(object, "spec.storageCapacity") == true).into(),
            if audiences.is_empty() {
                "<unset>".into()
            } else {
                audiences.join(",").into()
            },
            (value_at(object, "spec.requiresRepublish") == true).into(),
            or_none(&modes.join(",")),
            age(object, now),
        ]
    },
};

const NODE: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Drivers", "The number of CSI drivers on the node."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            list_at(object, "spec.drivers").len().into(),
            age(object, now),
        ]
    },
};

const CAPACITY: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "StorageClassName",
            "The class that the capacity applies to.",
        ),
        Column::text("Capacity", "The available capacity."),
    ],
    cells: |object, _| {
        vec![
            name(object),
            text_at(object, "storageClassName").into(),
            or_unset(object, "capacity"),
        ]
    },
};

const ATTACHMENT: Printer = Printer {
    columns: &[
        NAME,
        Column {
            format: "name",
            ..Column::text("Attacher", "The driver that attaches the volume.")
        },
        Column::text("PV", "The PersistentVolume to attach."),
        Column::text("Node", "The node to attach it to."),
        Column::flag("Attached", "Whether the volume is attached."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            text_at(object, "spec.attacher").into(),
            text_at(object, "spec.source.persistentVolumeName").into(),
            text_at(object, "spec.nodeName").into(),
            (value_at(object, "status.attached") == true).into(),
            age(object, now),
        ]
    },
};

const ATTRIBUTES: Printer = Printer {
    columns: &[NAME, Column::text("DriverName", "The CSI driver."), AGE],
    cells: |object, now| {
        vec![
            name(object),
            text_at(object, "driverName").into(),
            age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cells_match_upstream() {
        // Columns: the printer, the object, and the expected cells. Every object is named `a`, and
        // is a minute old.
        #[rustfmt::skip]
        crate::table::printer::assert_cells(&[
            (&DRIVER, json!({"spec": {"storageCapacity": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"]}}), json!(["a", true, false, true, "<unset>", false, "Persistent,Ephemeral", "60s"])),
            (&ATTACHMENT, json!({"spec": {"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "v"}}}), json!(["a", "d", "v", "n", false, "60s"])),
        ]);
    }
}
