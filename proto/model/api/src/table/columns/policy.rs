//! The `kubectl get` columns of ResourceQuotas, PodDisruptionBudgets, NetworkPolicies,
//! RuntimeClasses and PriorityClasses.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, name, number_at, selector, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    ("", "ResourceQuota", &QUOTA),
    ("policy", "PodDisruptionBudget", &BUDGET),
    ("networking.k8s.io", "NetworkPolicy", &NETWORK),
    ("node.k8s.io", "RuntimeClass", &RUNTIME),
    ("scheduling.k8s.io", "PriorityClass", &PRIORITY),
];

const QUOTA: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Request", "Used and allowed requests and counts."),
        Column::text("Limit", "Used and allowed limits."),
        AGE,
    ],
    cells: |quota, now| {
        vec![
            name(quota),
            usage(quota, |resource| !is_limit(resource)),
            usage(quota, is_limit),
            age(quota, now),
        ]
    },
};

fn is_limit(resource: &str) -> bool {
    resource.starts_with("limits.")
}

/// Formats `name: used/hard` for each resource that `includes` accepts.
fn usage(quota: &Value, includes: impl Fn(&str) -> bool) -> Value {
    let hard = value_at(quota, "status.hard")
        .as_object()
        .into_iter()
        .flatten();
    let shown = hard
        .filter(|(name, _)| includes(name))
        .map(|(name, maximum)| {
            let used = value_at(quota, "status.used")[name].as_str().unwrap_or("0");
            format!("{name}: {used}/{}", maximum.as_str().unwrap_or_default())
        });
    shown.collect::<Vec<_>>().join(", ").into()
}

const BUDGET: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Min Available", "Pods that must stay available."),
        Column::text("Max Unavailable", "Pods that may be unavailable."),
        Column::number("Allowed Disruptions", "Pods that may be evicted now."),
        AGE,
    ],
    cells: |budget, now| {
        let amount = |path| match value_at(budget, path) {
            Value::Null => "N/A".into(),
            Value::Number(count) => count.to_string().into(),
            percentage => percentage.clone(),
        };
        vec![
            name(budget),
            amount("spec.minAvailable"),
            amount("spec.maxUnavailable"),
            number_at(budget, "status.disruptionsAllowed").into(),
            age(budget, now),
        ]
    },
};

const NETWORK: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Pod-Selector", "The pods that the policy applies to."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            selector(value_at(object, "spec.podSelector")),
            age(object, now),
        ]
    },
};

const RUNTIME: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Handler", "The runtime that runs its pods."),
        AGE,
    ],
    cells: |class, now| {
        vec![
            name(class),
            text_at(class, "handler").into(),
            age(class, now),
        ]
    },
};

const PRIORITY: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Value", "The priority of pods of this class."),
        Column {
            kind: "boolean",
            ..Column::text(
                "Global-Default",
                "Whether pods without a class get this one.",
            )
        },
        AGE,
        Column::text("PreemptionPolicy", "Whether its pods preempt others."),
    ],
    cells: |class, now| {
        vec![
            name(class),
            number_at(class, "value").into(),
            (class["globalDefault"] == true).into(),
            age(class, now),
            text_at(class, "preemptionPolicy").into(),
        ]
    },
};
