//! The columns that `kubectl get` shows for ConfigMaps, Secrets, ServiceAccounts and role bindings.

use serde_json::Value;

use crate::table::printer::{AGE, Column, NAME, Printer, Printers, age, list_at, name, text_at};

pub(crate) const PRINTERS: Printers = &[
    ("", "ConfigMap", &CONFIG_MAP),
    ("", "Secret", &SECRET),
    ("", "ServiceAccount", &SERVICE_ACCOUNT),
    ("rbac.authorization.k8s.io", "RoleBinding", &BINDING),
    ("rbac.authorization.k8s.io", "ClusterRoleBinding", &BINDING),
];

fn entry_count(object: &Value, field: &str) -> usize {
    object[field].as_object().map_or(0, serde_json::Map::len)
}

const CONFIG_MAP: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Data", "Data contains the configuration data."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            (entry_count(object, "data") + entry_count(object, "binaryData")).into(),
            age(object, now),
        ]
    },
};

const SECRET: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Type",
            "Used to facilitate programmatic handling of secret data.",
        ),
        Column::number("Data", "Data contains the secret data."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            text_at(object, "type").into(),
            entry_count(object, "data").into(),
            age(object, now),
        ]
    },
};

const SERVICE_ACCOUNT: Printer = Printer {
    columns: &[
        NAME,
        Column::number(
            "Secrets",
            "Secrets is a list of the secrets in the same namespace that pods running using this ServiceAccount are allowed to use.",
        ),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            list_at(object, "secrets").len().into(),
            age(object, now),
        ]
    },
};

const BINDING: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Role",
            "RoleRef can reference a Role in the current namespace or a ClusterRole in the global namespace.",
        ),
        AGE,
        Column::text("Users", "Users in the roleBinding").wide(),
        Column::text("Groups", "Groups in the roleBinding").wide(),
        Column::text("ServiceAccounts", "ServiceAccounts in the roleBinding").wide(),
    ],
    cells: |object, now| {
        let subjects = |kind: &str| {
            let names: Vec<String> = list_at(object, "subjects")
                .iter()
                .filter(|subject| text_at(subject, "kind") == kind)
                .map(|subject| match (kind, text_at(subject, "namespace")) {
                    ("ServiceAccount", namespace) => {
                        format!("{namespace}/{}", text_at(subject, "name"))
                    }
                    _ => text_at(subject, "name").to_owned(),
                })
                .collect();
            Value::from(names.join(", "))
        };
        let role = format!(
            "{}/{}",
            text_at(object, "roleRef.kind"),
            text_at(object, "roleRef.name")
        );
        vec![
            name(object),
            role.into(),
            age(object, now),
            subjects("User"),
            subjects("Group"),
            subjects("ServiceAccount"),
        ]
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn bindings_and_data_are_printed_as_upstream() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let metadata = json!({"name": "b", "creationTimestamp": "2026-01-01T00:00:00Z"});
        let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": "admin"},
            "subjects": [{"kind": "User", "name": "u"}, {"kind": "ServiceAccount", "namespace": "n", "name": "s"}, {"kind": "Group", "name": "g"}, {"kind": "Group", "name": "h"}]});
        assert_eq!(
            Value::from((BINDING.cells)(&binding, now)),
            json!(["b", "ClusterRole/admin", "60s", "u", "g, h", "n/s"])
        );
        let map = json!({"metadata": metadata, "data": {"a": "1"}, "binaryData": {"b": ""}});
        assert_eq!(
            Value::from((CONFIG_MAP.cells)(&map, now)),
            json!(["b", 2, "60s"])
        );
    }
}
