//! Columns of APIServices.

use crate::table::{AGE, Column, NAME, Printer, Printers, age, list, name, text};

pub(crate) const PRINTERS: Printers = &[("apiregistration.k8s.io", "APIService", &API_SERVICE)];

const API_SERVICE: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Service", "Who serves this group version."),
        Column::text("Available", "Whether it answers."),
        AGE,
    ],
    cells: |api, now| {
        let service = match text(api, "spec.service.name") {
            "" => "Local".to_owned(),
            name => format!("{}/{name}", text(api, "spec.service.namespace")),
        };
        let available = match list(api, "status.conditions")
            .iter()
            .find(|one| one["type"] == "Available")
        {
            None => "Unknown".to_owned(),
            Some(one) if one["status"] == "True" => "True".to_owned(),
            Some(one) => format!("{} ({})", text(one, "status"), text(one, "reason")),
        };
        vec![name(api), service.into(), available.into(), age(api, now)]
    },
};
