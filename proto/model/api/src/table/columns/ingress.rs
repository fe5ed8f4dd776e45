//! The columns that `kubectl get` prints for Ingresses and IngressClasses.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, or_none, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("networking.k8s.io", "Ingress", &INGRESS),
    ("networking.k8s.io", "IngressClass", &CLASS),
];

/// How many hosts are written out before `+ N more...`.
const MAX_SHOWN_HOSTS: usize = 3;

const INGRESS: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Class", "The IngressClass whose controller serves it."),
        Column::text("Hosts", "The hosts that its rules name."),
        Column::text("Address", "Where its controller listens."),
        Column::text("Ports", "The ports that are open."),
        AGE,
    ],
    cells: |ingress, now| {
        let entries = list_at(ingress, "status.loadBalancer.ingress").iter();
        let mut addresses: Vec<&str> = entries
            .filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str()))
            .collect();
        addresses.sort_unstable();
        let ports = if list_at(ingress, "spec.tls").is_empty() {
            "80"
        } else {
            "80, 443"
        };
        vec![
            name(ingress),
            or_none(text_at(ingress, "spec.ingressClassName")),
            hosts(ingress).into(),
            addresses.join(",").into(),
            ports.into(),
            age(ingress, now),
        ]
    },
};

fn hosts(ingress: &Value) -> String {
    let rules = list_at(ingress, "spec.rules").iter();
    let hosts: Vec<&str> = rules.filter_map(|rule| rule["host"].as_str()).collect();
    match hosts.len() {
        0 => "*".to_owned(),
        1..=MAX_SHOWN_HOSTS => hosts.join(","),
        count => format!(
            "{} + {} more...",
            hosts[..MAX_SHOWN_HOSTS].join(","),
            count - MAX_SHOWN_HOSTS
        ),
    }
}

const CLASS: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Controller",
            "The controller that serves Ingresses of this class.",
        ),
        Column::text("Parameters", "The object that configures it."),
        AGE,
    ],
    cells: |class, now| {
        let reference = value_at(class, "spec.parameters");
        let parameters = match (text_at(reference, "kind"), text_at(reference, "apiGroup")) {
            ("", _) => String::new(),
            (kind, "") => format!("{kind}/{}", text_at(reference, "name")),
            (kind, group) => format!("{kind}.{group}/{}", text_at(reference, "name")),
        };
        vec![
            name(class),
            text_at(class, "spec.controller").into(),
            or_none(&parameters),
            age(class, now),
        ]
    },
};
