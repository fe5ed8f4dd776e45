//! Columns of CustomResourceDefinitions and APIServices.

use crate::printer::{
    AGE, CREATED_AT, Column, NAME, Printer, Printers, age, created_at, list, name, or_none, text,
};

pub(crate) const PRINTERS: Printers = &[
    (
        "apiextensions.k8s.io",
        "CustomResourceDefinition",
        &DEFINITION,
    ),
    ("apiregistration.k8s.io", "APIService", &API_SERVICE),
];

const DEFINITION: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Scope", "Whether its objects are namespaced."),
        Column::text("Versions", "The versions that are served."),
        CREATED_AT,
        Column::text("Group", "The API group.").wide(),
        Column::text("Kind", "The kind of its objects.").wide(),
        Column::text(
            "ShortNames",
            "Short names that kubectl accepts for the resource.",
        )
        .wide(),
        Column::text("Established", "Whether the kind is served.").wide(),
    ],
    cells: |definition, _| {
        let served = list(definition, "spec.versions")
            .iter()
            .filter(|one| one["served"] == true);
        let versions: Vec<String> = served
            .map(|one| match one["storage"] == true {
                true => format!("{}(storage)", text(one, "name")),
                false => text(one, "name").to_owned(),
            })
            .collect();
        let short = list(definition, "spec.names.shortNames").iter();
        let short: Vec<&str> = short.filter_map(|one| one.as_str()).collect();
        let established = list(definition, "status.conditions")
            .iter()
            .any(|one| one["type"] == "Established" && one["status"] == "True");
        vec![
            name(definition),
            text(definition, "spec.scope").into(),
            or_none(&versions.join(",")),
            created_at(definition),
            text(definition, "spec.group").into(),
            text(definition, "spec.names.kind").into(),
            or_none(&short.join(",")),
            established.to_string().into(),
        ]
    },
};

const API_SERVICE: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Service", "The Service that serves this group version."),
        Column::text("Available", "Whether the API is available."),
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
