//! Columns of admission webhooks, admission policies and flow control.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, condition, list_at, name, number_at, or_none,
    selector, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[
    (
        "admissionregistration.k8s.io",
        "MutatingWebhookConfiguration",
        &WEBHOOKS,
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
        &WEBHOOKS,
    ),
    (
        "admissionregistration.k8s.io",
        "MutatingAdmissionPolicy",
        &MUTATING,
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicy",
        &VALIDATING,
    ),
    (
        "admissionregistration.k8s.io",
        "MutatingAdmissionPolicyBinding",
        &BINDING,
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicyBinding",
        &BINDING,
    ),
    ("flowcontrol.apiserver.k8s.io", "FlowSchema", &FLOW_SCHEMA),
    (
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        &PRIORITY_LEVEL,
    ),
];

const WEBHOOKS: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Webhooks", "The number of webhooks."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            list_at(object, "webhooks").len().into(),
            age(object, now),
        ]
    },
};

const MUTATING: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Mutations", "The number of mutations."),
        Column::text("ParamKind", "The kind of the parameter objects."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            list_at(object, "spec.mutations").len().into(),
            param_kind(object),
            age(object, now),
        ]
    },
};

const VALIDATING: Printer = Printer {
    columns: &[
        NAME,
        Column::number("Validations", "The number of validations."),
        Column::text("ParamKind", "The kind of the parameter objects."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            list_at(object, "spec.validations").len().into(),
            param_kind(object),
            age(object, now),
        ]
    },
};

const BINDING: Printer = Printer {
    columns: &[
        NAME,
        Column::text("PolicyName", "The policy that is bound."),
        Column::text("ParamRef", "The parameter objects."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            text_at(object, "spec.policyName").into(),
            param_ref(value_at(object, "spec.paramRef")),
            age(object, now),
        ]
    },
};

const FLOW_SCHEMA: Printer = Printer {
    columns: &[
        NAME,
        Column::text("PriorityLevel", "The priority level of matching requests."),
        Column::text(
            "MatchingPrecedence",
            "The matching schema with the lowest number wins.",
        ),
        Column::text(
            "DistinguisherMethod",
            "How requests are divided into flows.",
        ),
        AGE,
        Column::text("MissingPL", "Whether the priority level does not exist."),
    ],
    cells: |object, now| {
        let dangling = condition(object, "status.conditions", "Dangling");
        vec![
            name(object),
            text_at(object, "spec.priorityLevelConfiguration.name").into(),
            number_at(object, "spec.matchingPrecedence").into(),
            or_none(text_at(object, "spec.distinguisherMethod.type")),
            age(object, now),
            dangling["status"].as_str().unwrap_or("?").into(),
        ]
    },
};

const PRIORITY_LEVEL: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Type", "Limited or Exempt."),
        Column::text(
            "NominalConcurrencyShares",
            "The level's share of the server's concurrency.",
        ),
        Column::text("Queues", "The number of queues."),
        Column::text("HandSize", "The number of queues that one flow may use."),
        Column::text(
            "QueueLengthLimit",
            "The maximum number of requests in one queue.",
        ),
        AGE,
    ],
    cells: |object, now| {
        let limited = |path| match value_at(&object["spec"]["limited"], path) {
            Value::Null => "<none>".into(),
            count => count.clone(),
        };
        vec![
            name(object),
            text_at(object, "spec.type").into(),
            limited("nominalConcurrencyShares"),
            limited("limitResponse.queuing.queues"),
            limited("limitResponse.queuing.handSize"),
            limited("limitResponse.queuing.queueLengthLimit"),
            age(object, now),
        ]
    },
};

fn param_kind(policy: &Value) -> Value {
    match value_at(policy, "spec.paramKind") {
        Value::Null => "<unset>".into(),
        kind => format!("{}/{}", text_at(kind, "apiVersion"), text_at(kind, "kind")).into(),
    }
}

fn param_ref(reference: &Value) -> Value {
    match (text_at(reference, "namespace"), text_at(reference, "name")) {
        (_, "") if reference["selector"].is_null() => "<unset>".into(),
        (_, "") => selector(&reference["selector"]),
        ("", name) => format!("*/{name}").into(),
        (namespace, name) => format!("{namespace}/{name}").into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cells_match_upstream() {
        // Each case has a printer, an object, and the expected cells. `assert_cells` gives the
        // object the name `a` and an age of 60 seconds.
        #[rustfmt::skip]
        crate::table::printer::assert_cells(&[
            (&VALIDATING, json!({"spec": {"validations": [{}], "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}}), json!(["a", 1, "v1/ConfigMap", "60s"])),
            (&BINDING, json!({"spec": {"policyName": "p", "paramRef": {"name": "c"}}}), json!(["a", "p", "*/c", "60s"])),
            (&FLOW_SCHEMA, json!({"spec": {"priorityLevelConfiguration": {"name": "l"}, "matchingPrecedence": 5}}), json!(["a", "l", 5, "<none>", "60s", "?"])),
            (&PRIORITY_LEVEL, json!({"spec": {"type": "Limited", "limited": {"nominalConcurrencyShares": 5}}}), json!(["a", "Limited", 5, "<none>", "<none>", "<none>", "60s"])),
        ]);
    }
}
