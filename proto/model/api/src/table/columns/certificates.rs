//! The `kubectl get` columns of certificate requests and trust bundles.

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, condition, labels, name, or_none, text_at, value_at,
};
use crate::values::time;

pub(crate) const PRINTERS: Printers = &[
    (
        "certificates.k8s.io",
        "CertificateSigningRequest",
        &SIGNING_REQUEST,
    ),
    ("certificates.k8s.io", "ClusterTrustBundle", &BUNDLE),
    ("certificates.k8s.io", "PodCertificateRequest", &POD_REQUEST),
];

const SIGNING_REQUEST: Printer = Printer {
    columns: &[
        NAME,
        AGE,
        Column::text("SignerName", "The name of the signer."),
        Column::text("Requestor", "The user who created the request."),
        Column::text(
            "RequestedDuration",
            "The requested lifetime of the certificate.",
        ),
        Column::text("Condition", "The state of the request."),
    ],
    cells: |object, now| {
        let has_condition = |kind: &&str| !condition(object, "status.conditions", kind).is_null();
        let mut state = vec![
            ["Denied", "Approved"]
                .into_iter()
                .find(has_condition)
                .unwrap_or("Pending"),
        ];
        if has_condition(&"Failed") {
            state.push("Failed");
        }
        if !text_at(object, "status.certificate").is_empty() {
            state.push("Issued");
        }
        let lifetime = value_at(object, "spec.expirationSeconds").as_i64();
        vec![
            name(object),
            age(object, now),
            or_none(text_at(object, "spec.signerName")),
            text_at(object, "spec.username").into(),
            or_none(&lifetime.map(time::human).unwrap_or_default()),
            state.join(",").into(),
        ]
    },
};

const BUNDLE: Printer = Printer {
    columns: &[NAME, Column::text("SignerName", "The name of the signer.")],
    cells: |object, _| vec![name(object), or_none(text_at(object, "spec.signerName"))],
};

const POD_REQUEST: Printer = Printer {
    columns: &[
        NAME,
        Column::text("PodName", "The pod that the certificate is for."),
        Column::text("ServiceAccountName", "The pod's service account."),
        Column::text("NodeName", "The pod's node."),
        Column::text("SignerName", "The name of the signer."),
        Column::text("State", "Pending, Issued, Denied or Failed."),
        Column::text(
            "UnverifiedUserAnnotations",
            "Annotations from the pod's author.",
        )
        .wide(),
    ],
    cells: |object, _| {
        let state = ["Issued", "Denied", "Failed"]
            .into_iter()
            .find(|kind| !condition(object, "status.conditions", kind).is_null());
        vec![
            name(object),
            text_at(object, "spec.podName").into(),
            text_at(object, "spec.serviceAccountName").into(),
            text_at(object, "spec.nodeName").into(),
            text_at(object, "spec.signerName").into(),
            state.unwrap_or("Pending").into(),
            labels(value_at(object, "spec.unverifiedUserAnnotations")).into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_cells_match_upstream() {
        // Each case has a printer, an object and the expected cells. `assert_cells` gives every
        // object the name `a` and an age of 60 seconds.
        #[rustfmt::skip]
        crate::table::printer::assert_cells(&[
            (&SIGNING_REQUEST, json!({"spec": {"signerName": "e.com/s", "username": "u"}}), json!(["a", "60s", "e.com/s", "u", "<none>", "Pending"])),
            (&SIGNING_REQUEST, json!({"spec": {"expirationSeconds": 600}, "status": {"certificate": "eA==", "conditions": [{"type": "Approved"}]}}), json!(["a", "60s", "<none>", "", "10m", "Approved,Issued"])),
            (&POD_REQUEST, json!({"status": {"conditions": [{"type": "Denied"}]}}), json!(["a", "", "", "", "", "Denied", "<none>"])),
        ]);
    }
}
