//! Validation of CertificateSigningRequests. The subresources `status` and `approval` are both
//! validated by `validate_status`. An admission plugin restricts which fields each subresource may
//! change.

use caravel_api::{FieldErrors, time};
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};

use super::{signers, x509};
use crate::strategy::{NameRule, Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, omit_empty};

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// Conditions that are never removed and always `True`.
const FINAL_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];

pub fn condition<'a>(
    request: &'a CertificateSigningRequest,
    kind: &str,
) -> Option<&'a CertificateSigningRequestCondition> {
    let conditions = request.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

/// The issued certificate in PEM.
pub fn certificate(request: &CertificateSigningRequest) -> Option<&[u8]> {
    Some(&request.status.as_ref()?.certificate.as_ref()?.0)
}

impl Strategy for CertificateSigningRequest {
    const NAME: NameRule = NameRule::PathSegment;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["spec.signerName"];

    /// Clears the fields that have their zero value, as Go's `omitempty` does.
    fn normalise(&mut self) {
        let status = self.status.get_or_insert_default();
        omit_empty(&mut status.certificate);
        // The API server's generic code removes empty strings only from fields that have an owner
        // in managedFields. The conditions may have no owner, so this method handles them.
        for condition in status.conditions.iter_mut().flatten() {
            omit_empty(&mut condition.reason);
            omit_empty(&mut condition.message);
        }
    }

    // As for most kinds, a new object starts with an empty status.
    standard_methods!(prepare_create);

    fn prepare_update(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        self.status.clone_from(&old.status);
    }

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        let now = time::time(time::now());
        for new in self
            .status
            .get_or_insert_default()
            .conditions
            .iter_mut()
            .flatten()
        {
            new.last_update_time.get_or_insert_with(|| now.clone());
            if new.last_transition_time.is_none() {
                let mut earlier = old
                    .status
                    .iter()
                    .flat_map(|status| &status.conditions)
                    .flatten();
                new.last_transition_time = earlier
                    .find(|before| before.type_ == new.type_ && before.status == new.status)
                    .and_then(|before| before.last_transition_time.clone())
                    .or_else(|| Some(now.clone()));
            }
        }
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec, at) = (ErrorList::new(), &self.spec, FieldPath::Root.child("spec"));
        if let Err(why) = x509::Request::from_pem(&spec.request.0) {
            errors.invalid_without_value(&at.child("request"), why.to_string());
        }
        let list = at.child("usages");
        if spec.usages.is_none() {
            errors.required(&list, "");
        }
        errors.no_duplicates(&list, spec.usages.iter().flatten());
        errors.validate_bounded_list(&list, &spec.usages, USAGES.len(), |errors, usage, at| {
            errors.one_of(at, Some(usage), USAGES)
        });
        match spec.signer_name.as_str() {
            name @ "kubernetes.io/legacy-unknown" => errors.invalid(
                &at.child("signerName"),
                name,
                "the legacy signerName is not allowed via this API version",
            ),
            name => signers::validate_name(&mut errors, name, &at.child("signerName")),
        }
        if let Some(seconds) = spec.expiration_seconds.filter(|seconds| *seconds < 600) {
            errors.invalid(
                &at.child("expirationSeconds"),
                seconds,
                "may not specify a duration less than 600 seconds (10 minutes)",
            );
        }
        errors.into_errors()
    }

    /// An update can change only the metadata, so there is nothing to validate.
    fn validate_update(&self, _: &Self) -> FieldErrors {
        FieldErrors::new()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("status"));
        let (conditions, list) = (
            self.status.clone().unwrap_or_default().conditions,
            at.child("conditions"),
        );
        errors.no_duplicates(&list, conditions.iter().flatten().map(|entry| &entry.type_));
        errors.validate_bounded_list(&list, &conditions, usize::MAX, |errors, entry, at| {
            errors.required_name(&at.child("type"), &entry.type_, |_| Vec::new());
            let allowed: &[&str] = if FINAL_CONDITIONS.contains(&entry.type_.as_str()) {
                &["True"]
            } else {
                &["False", "True", "Unknown"]
            };
            errors.one_of(&at.child("status"), Some(&entry.status), allowed);
        });
        if condition(self, "Approved").is_some() && condition(self, "Denied").is_some() {
            errors.invalid_without_value(
                &list,
                "Approved and Denied conditions are mutually exclusive",
            );
        }
        for kind in FINAL_CONDITIONS {
            if condition(old, kind).is_some() && condition(self, kind).is_none() {
                errors.forbidden(
                    &list,
                    format!("updates may not remove a condition of type {kind:?}"),
                );
            }
        }
        let at = at.child("certificate");
        match (certificate(self), certificate(old)) {
            (new, Some(old)) if new != Some(old) => {
                errors.forbidden(&at, "updates may not modify existing certificate content")
            }
            (Some(new), None) => {
                if let Err(why) = x509::certificates(new) {
                    errors.invalid(&at, "<certificate data>", why.to_string());
                }
            }
            _ => {}
        }
        errors.into_errors()
    }

    fn field(&self, path: &str) -> Option<String> {
        (path == "spec.signerName").then(|| self.spec.signer_name.clone())
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the request, a JSON merge patch of `base`, and a part of
    // the expected error, which is empty if the write is valid.

    use super::x509::tests::{certificate, request};
    use crate::testing::{Write::*, assert_errors, assert_stored};
    use k8s_openapi::ByteString;
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn requests_are_validated() {
        // `certificate(false)` generates a certificate that is not a CA.
        let encoded = |pem: String| ByteString(pem.into_bytes());
        let base = json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Approved", "status": "True"}]},
            "spec": {"request": encoded(request().pem().unwrap()), "signerName": "e.com/s", "usages": ["client auth"]}});
        assert_errors("CertificateSigningRequest", &base, &[
            (Create, json!({}), ""),
            (Create, json!({"spec": {"request": "eA=="}}), "PEM block type must be CERTIFICATE REQUEST"),
            (Create, json!({"spec": {"request": encoded(certificate(false))}}), "PEM block type must be CERTIFICATE REQUEST"),
            (Create, json!({"spec": {"request": encoded(certificate(false).replace("CERTIFICATE", "CERTIFICATE REQUEST"))}}), "malformed certificate request"),
            (Create, json!({"spec": {"request": encoded("x".repeat(70_000))}}), "65536 bytes"),
            (Create, json!({"spec": {"signerName": "s"}}), "fully qualified"),
            (Create, json!({"spec": {"usages": ["fly"]}}), "Unsupported"),
            (Create, json!({"spec": {"expirationSeconds": 5}}), "600 seconds"),
            (Status, json!({"status": {"certificate": encoded(certificate(false))}}), ""),
            (Status, json!({"status": {"certificate": "eA=="}}), "at least one CERTIFICATE"),
            (Status, json!({"status": {"conditions": null}}), "may not remove"),
            (Status, json!({"status": {"conditions": [{"type": "Approved", "status": "False"}]}}), "Unsupported"),
            (Status, json!({"status": {"conditions": [{"type": "Approved", "status": "True"}, {"type": "Denied", "status": "True"}]}}), "mutually exclusive"),
        ]);
        // Each case of `assert_stored` has the request, a merge patch, a JSON pointer, and the
        // value that must be stored there.
        let (time, mut base) = (json!("2020-01-01T00:00:00Z"), base);
        base["status"]["conditions"] = json!([{"type": "A", "status": "True", "lastTransitionTime": time}]);
        assert_stored("CertificateSigningRequest", &base, &[
            (Status, json!({"status": {"conditions": [{"type": "A", "status": "True"}]}}), "/status/conditions/0/lastTransitionTime", time),
            (Status, json!({"status": {"conditions": [{"type": "A", "status": "True", "message": ""}]}}), "/status/conditions/0/message", json!(null)),
        ]);
    }
}
