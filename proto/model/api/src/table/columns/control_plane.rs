//! The columns that `kubectl get` shows for ComponentStatuses and StorageVersionMigrations.

use crate::table::printer::{Column, NAME, Printer, Printers, condition, name, text_at};

pub(crate) const PRINTERS: Printers = &[
    ("", "ComponentStatus", &COMPONENT),
    (
        "storagemigration.k8s.io",
        "StorageVersionMigration",
        &MIGRATION,
    ),
];

const COMPONENT: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Status", "Whether the component is healthy."),
        Column::text("Message", "The health check's message."),
        Column::text("Error", "The health check's error."),
    ],
    cells: |object, _| {
        let healthy = condition(object, "conditions", "Healthy");
        let status = match text_at(healthy, "status") {
            "" => "Unknown",
            "True" => "Healthy",
            _ => "Unhealthy",
        };
        vec![
            name(object),
            status.into(),
            text_at(healthy, "message").into(),
            text_at(healthy, "error").into(),
        ]
    },
};

const MIGRATION: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Resource", "The resource to migrate."),
        Column::text("Status", "Running, Succeeded or Failed."),
    ],
    cells: |object, _| {
        let resource = format!(
            "{}.{}",
            text_at(object, "spec.resource.resource"),
            text_at(object, "spec.resource.group")
        );
        let state = ["Failed", "Succeeded", "Running"]
            .into_iter()
            .find(|kind| condition(object, "status.conditions", kind)["status"] == "True");
        vec![
            name(object),
            resource.trim_end_matches('.').into(),
            state.unwrap_or("Unknown").into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cells_match_upstream() {
        // Each case has the printer, an object that is given the name `a`, and the expected cells.
        #[rustfmt::skip]
        crate::table::printer::assert_cells(&[
            (&COMPONENT, json!({"conditions": [{"type": "Healthy", "status": "True", "message": "ok"}]}), json!(["a", "Healthy", "ok", ""])),
            (&MIGRATION, json!({"spec": {"resource": {"resource": "secrets"}}}), json!(["a", "secrets", "Unknown"])),
        ]);
    }
}
