//! The columns that `kubectl get` shows for CustomResourceDefinitions and APIServices.

use crate::table::printer::{
    AGE, CREATED_AT, Column, NAME, Printer, Printers, age, created_at, list_at, name, or_none,
    text_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("apiextensions.k8s.io", "CustomResourceDefinition", &CRD),
    ("apiregistration.k8s.io", "APIService", &API_SERVICE),
];

const CRD: Printer = Printer {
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
    cells: |crd, _| {
        let served = list_at(crd, "spec.versions")
            .iter()
            .filter(|version| version["served"] == true);
        let versions: Vec<String> = served
            .map(|version| match version["storage"] == true {
                true => format!("{}(storage)", text_at(version, "name")),
                false => text_at(version, "name").to_owned(),
            })
            .collect();
        let short_names = list_at(crd, "spec.names.shortNames").iter();
        let short_names: Vec<&str> = short_names
            .filter_map(|short_name| short_name.as_str())
            .collect();
        let established = list_at(crd, "status.conditions")
            .iter()
            .any(|condition| condition["type"] == "Established" && condition["status"] == "True");
        vec![
            name(crd),
            text_at(crd, "spec.scope").into(),
            or_none(&versions.join(",")),
            created_at(crd),
            text_at(crd, "spec.group").into(),
            text_at(crd, "spec.names.kind").into(),
            or_none(&short_names.join(",")),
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
        let service = match text_at(api, "spec.service.name") {
            "" => "Local".to_owned(),
            name => format!("{}/{name}", text_at(api, "spec.service.namespace")),
        };
        let available = match list_at(api, "status.conditions")
            .iter()
            .find(|condition| condition["type"] == "Available")
        {
            None => "Unknown".to_owned(),
            Some(condition) if condition["status"] == "True" => "True".to_owned(),
            Some(condition) => format!(
                "{} ({})",
                text_at(condition, "status"),
                text_at(condition, "reason")
            ),
        };
        vec![name(api), service.into(), available.into(), age(api, now)]
    },
};
