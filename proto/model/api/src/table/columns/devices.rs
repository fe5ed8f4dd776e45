//! The columns that `kubectl get` shows for the kinds of Dynamic Resource Allocation (DRA).

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, since, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("resource.k8s.io", "DeviceClass", &NAME_AND_AGE),
    ("resource.k8s.io", "DeviceTaintRule", &TAINT),
    ("resource.k8s.io", "ResourceClaim", &CLAIM),
    ("resource.k8s.io", "ResourceClaimTemplate", &NAME_AND_AGE),
    ("resource.k8s.io", "ResourceSlice", &SLICE),
];

const NAME_AND_AGE: Printer = Printer {
    columns: &[NAME, AGE],
    cells: |object, now| vec![name(object), age(object, now)],
};

const TAINT: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Key", "The taint's key."),
        Column::text("Value", "The taint's value."),
        Column::text(
            "Effect",
            "The taint's effect on claims that do not tolerate it.",
        ),
        Column::text("TimeAdded", "When the taint was added."),
        AGE,
    ],
    cells: |object, now| {
        let added = value_at(object, "spec.taint.timeAdded").as_str();
        vec![
            name(object),
            text_at(object, "spec.taint.key").into(),
            text_at(object, "spec.taint.value").into(),
            text_at(object, "spec.taint.effect").into(),
            added
                .map(|added| since(added, now))
                .unwrap_or_default()
                .into(),
            age(object, now),
        ]
    },
};

const CLAIM: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "State",
            "Whether the claim is pending, allocated, reserved or deleted.",
        ),
        AGE,
    ],
    cells: |object, now| {
        let deleted = !value_at(object, "metadata.deletionTimestamp").is_null();
        let allocated = !value_at(object, "status.allocation").is_null();
        let reserved = allocated && !list_at(object, "status.reservedFor").is_empty();
        let states = [
            (deleted, "deleted"),
            (!deleted && !allocated, "pending"),
            (allocated, "allocated"),
            (reserved, "reserved"),
        ];
        let states: Vec<_> = states
            .into_iter()
            .filter_map(|(applies, state)| applies.then_some(state))
            .collect();
        vec![name(object), states.join(",").into(), age(object, now)]
    },
};

const SLICE: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Node", "The node that has the devices."),
        Column::text("Driver", "The driver that publishes them."),
        Column::text("Pool", "The pool that they belong to."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            text_at(object, "spec.nodeName").into(),
            text_at(object, "spec.driver").into(),
            text_at(object, "spec.pool.name").into(),
            age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The cells are the same as in Kubernetes. Each case has a printer, an object and the expected
    /// cells. `assert_cells` gives the object the name `a` and an age of one minute.
    #[test]
    fn cells_are_upstreams() {
        #[rustfmt::skip]
        crate::table::printer::assert_cells(&[
            (&CLAIM, json!({}), json!(["a", "pending", "60s"])),
            (&CLAIM, json!({"status": {"allocation": {}, "reservedFor": [{}]}}), json!(["a", "allocated,reserved", "60s"])),
        ]);
    }
}
