//! Columns of Ingresses and their classes.

use serde_json::Value;

use crate::printer::{AGE, Column, NAME, Printer, Printers, age, at, list, name, or_none, text};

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
        let points = list(ingress, "status.loadBalancer.ingress").iter();
        let mut addresses: Vec<&str> = points
            .filter_map(|point| point["ip"].as_str().or(point["hostname"].as_str()))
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
        all => format!("{} + {} more...", hosts[..SHOWN].join(","), all - SHOWN),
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
        let of = at(class, "spec.parameters");
        let parameters = match (text(of, "kind"), text(of, "apiGroup")) {
            ("", _) => String::new(),
            (kind, "") => format!("{kind}/{}", text(of, "name")),
            (kind, group) => format!("{kind}.{group}/{}", text(of, "name")),
        };
        vec![
            name(class),
            text(class, "spec.controller").into(),
            or_none(&parameters),
            age(class, now),
        ]
    },
};
