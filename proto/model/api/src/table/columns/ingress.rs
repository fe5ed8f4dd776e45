//! The columns that `kubectl get` prints for Ingresses and IngressClasses.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, at, list, name, or_none, text,
};

pub(crate) const PRINTERS: Printers = &[
    ("networking.k8s.io", "Ingress", &INGRESS),
    ("networking.k8s.io", "IngressClass", &CLASS),
];

/// How many hosts are written out before `+ N more...`.
const SHOWN: usize = 3;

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
        let entries = list(ingress, "status.loadBalancer.ingress").iter();
        let mut addresses: Vec<&str> = entries
            .filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str()))
            .collect();
        addresses.sort_unstable();
        let ports = if list(ingress, "spec.tls").is_empty() {
            "80"
        } else {
            "80, 443"
        };
        vec![
            name(ingress),
            or_none(text(ingress, "spec.ingressClassName")),
            hosts(ingress).into(),
            addresses.join(",").into(),
            ports.into(),
            age(ingress, now),
        ]
    },
};

fn hosts(ingress: &Value) -> String {
    let rules = list(ingress, "spec.rules").iter();
    let hosts: Vec<&str> = rules.filter_map(|rule| rule["host"].as_str()).collect();
    match hosts.len() {
        0 => "*".to_owned(),
        1..=SHOWN => hosts.join(","),
        count => format!("{} + {} more...", hosts[..SHOWN].join(","), count - SHOWN),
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
        let reference = at(class, "spec.parameters");
        let parameters = match (text(reference, "kind"), text(reference, "apiGroup")) {
            ("", _) => String::new(),
            (kind, "") => format!("{kind}/{}", text(reference, "name")),
            (kind, group) => format!("{kind}.{group}/{}", text(reference, "name")),
        };
        vec![
            name(class),
            text(class, "spec.controller").into(),
            or_none(&parameters),
            age(class, now),
        ]
    },
};
