//! Defaults and validation of PodCertificateRequests.

use caravel_api::{FieldErrors, time};
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};

use super::{signers, x509};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::{meta, validation::conditions, validation::names};

const HOUR_SECONDS: i32 = 3600;
const MAX_CLOCK_SKEW_SECONDS: u64 = 300;
/// The least time between `beginRefreshAt` and either end of the certificate's lifetime.
const REFRESH_MARGIN_SECONDS: i64 = 600;
const MAX_REQUEST_BYTES: usize = 10 * 1024;
const MAX_CHAIN_BYTES: usize = 100 * 1024;

impl Strategy for PodCertificateRequest {
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;
    const SELECTABLE_FIELDS: &'static [&'static str] =
        &["spec.nodeName", "spec.podName", "spec.signerName"];

    fn apply_defaults(&mut self) {
        self.spec
            .max_expiration_seconds
            .get_or_insert(24 * HOUR_SECONDS);
    }

    standard_methods!(prepare_create, prepare_update);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        meta::reset_for_status_update(&mut self.metadata, &old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec, at) = (ErrorList::new(), &self.spec, FieldPath::Root.child("spec"));
        signers::validate_name(&mut errors, &spec.signer_name, &at.child("signerName"));
        for (field, name, uid) in [
            ("pod", &spec.pod_name, &spec.pod_uid),
            (
                "serviceAccount",
                &spec.service_account_name,
                &spec.service_account_uid,
            ),
            ("node", &spec.node_name, &spec.node_uid),
        ] {
            let (name_field, uid_field) = (format!("{field}Name"), format!("{field}UID"));
            errors.report_problems(&at.child(&name_field), name, names::dns_subdomain(name));
            // A UID is required, but may have any format.
            errors.required_name(&at.child(&uid_field), uid, |_| Vec::new());
            errors.at_most_bytes(&at.child(&uid_field), uid, 128);
        }
        if let Some(annotations) = &spec.unverified_user_annotations {
            let at = at.child("unverifiedUserAnnotations");
            meta::annotations(&mut errors, annotations, &at);
            if let Some(key) = annotations.keys().find(|key| !key.contains('/')) {
                errors.invalid(
                    &at,
                    key.as_str(),
                    "must be a domain-prefixed key (such as \"acme.io/foo\")",
                );
            }
        }
        let domain = spec.signer_name.split('/').next().unwrap_or_default();
        let max_days = if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
            1
        } else {
            91
        };
        let (seconds, max) = (
            spec.max_expiration_seconds.unwrap_or(0),
            max_days * 24 * HOUR_SECONDS,
        );
        if !(HOUR_SECONDS..=max).contains(&seconds) {
            errors.invalid(
                &at.child("maxExpirationSeconds"),
                seconds,
                format!("must be in the range [{HOUR_SECONDS}, {max}]"),
            );
        }
        if let Err(why) = requested_key(spec) {
            errors.invalid_without_value(&at.child("stubPKCS10Request"), why);
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(&FieldPath::Root.child("spec"), &self.spec, &old.spec);
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("status"));
        let [new, old] = [self, old].map(|request| request.status.clone().unwrap_or_default());
        let list = at.child("conditions");
        // At most one condition is allowed.
        conditions::validate(&mut errors, &new.conditions, 1, &list);
        errors.validate_bounded_list(&list, &new.conditions, 1, |errors, condition, at| {
            errors.one_of(
                &at.child("type"),
                Some(&condition.type_),
                &["Issued", "Denied", "Failed"],
            );
            errors.one_of(&at.child("status"), Some(&condition.status), &["True"]);
        });
        let only_conditions = PodCertificateRequestStatus {
            conditions: new.conditions.clone(),
            ..Default::default()
        };
        // A request is pending until it gets its one condition, which is final.
        if old.conditions.is_some() {
            if new != old {
                errors.invalid_without_value(
                    &at,
                    "immutable after PodCertificateRequest is issued, denied, or failed",
                );
            }
        } else if conditions::is_true(&new.conditions, "Issued") {
            if let Err((field, why)) = validate_issued(&self.spec, &new) {
                errors.invalid_without_value(&at.child(field), why);
            }
        } else if new != only_conditions {
            // A pending, denied or failed request has no certificate and no times.
            errors.invalid_without_value(&at, "non-condition status fields must be empty unless the PodCertificateRequest is issued");
        }
        errors.into_errors()
    }

    fn field(&self, path: &str) -> Option<String> {
        match path {
            "spec.nodeName" => Some(self.spec.node_name.clone()),
            "spec.podName" => Some(self.spec.pod_name.clone()),
            "spec.signerName" => Some(self.spec.signer_name.clone()),
            _ => None,
        }
    }
}

/// Returns the public key in the spec's PKCS#10 request, or the reason why that request is invalid.
fn requested_key(spec: &PodCertificateRequestSpec) -> Result<Vec<u8>, String> {
    let der = &spec.stub_pkc_s10_request.0;
    if der.len() > MAX_REQUEST_BYTES {
        return Err(format!("may not be more than {MAX_REQUEST_BYTES} bytes"));
    }
    let request = x509::Request::from_der(der).map_err(|error| error.to_string())?;
    match request.rsa_bits {
        None | Some(3072 | 4096) => Ok(request.public_key),
        Some(_) => Err("RSA keys must have modulus size 3072 or 4096".to_owned()),
    }
}

/// Validates an issued status against its certificate and the request. An error has the first
/// invalid field and the reason.
fn validate_issued(
    spec: &PodCertificateRequestSpec,
    status: &PodCertificateRequestStatus,
) -> Result<(), (&'static str, String)> {
    const CHAIN: &str = "certificateChain";
    let chain = status.certificate_chain.as_deref().unwrap_or_default();
    if chain.len() > MAX_CHAIN_BYTES {
        return Err((
            CHAIN,
            format!("may not be more than {MAX_CHAIN_BYTES} bytes"),
        ));
    }
    let leaf = x509::certificates(chain.as_bytes())
        .map_err(|why| (CHAIN, why.to_string()))?
        .swap_remove(0);
    let [not_before, not_after, begin_refresh_at] = [
        &status.not_before,
        &status.not_after,
        &status.begin_refresh_at,
    ]
    .map(|at| at.as_ref().map(|at| at.0.as_second()));
    let allowed_lifetimes =
        i64::from(HOUR_SECONDS)..=spec.max_expiration_seconds.unwrap_or(0).into();
    let allowed_refresh_times =
        leaf.not_before + REFRESH_MARGIN_SECONDS..=leaf.not_after - REFRESH_MARGIN_SECONDS;
    // Each row has a condition that must hold, and the field and message of the error if it does
    // not.
    #[rustfmt::skip] // a table
    let rules = [
        (requested_key(spec).is_ok_and(|key| key == leaf.public_key), CHAIN, "leaf certificate was not issued to the requested public key"),
        (not_before == Some(leaf.not_before), "notBefore", "must be set to the NotBefore time encoded in the leaf certificate"),
        (time::now().as_second().abs_diff(leaf.not_before) <= MAX_CLOCK_SKEW_SECONDS, "notBefore", "must be set to within 5 minutes of kube-apiserver's current time"),
        (not_after == Some(leaf.not_after), "notAfter", "must be set to the NotAfter time encoded in the leaf certificate"),
        (allowed_lifetimes.contains(&(leaf.not_after - leaf.not_before)), CHAIN, "leaf certificate lifetime must be >= 1 hour and <= spec.maxExpirationSeconds"),
        (begin_refresh_at.is_some_and(|at| allowed_refresh_times.contains(&at)), "beginRefreshAt", "must be in the range [notBefore+10min, notAfter-10min]"),
    ];
    match rules.into_iter().find(|(holds, ..)| !holds) {
        Some((_, field, why)) => Err((field, why.to_owned())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the kind of write, a JSON merge patch of `base`, and a part
    // of the expected error, which is empty if the write is valid.

    use super::x509::tests::{certificate, request};
    use crate::testing::{Write::*, assert_errors};
    use k8s_openapi::ByteString;
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn requests_are_validated() {
        let base = json!({"metadata": {"name": "a", "namespace": "n"}, "spec": {"signerName": "e.com/s", "stubPKCS10Request": ByteString(request().der().to_vec()),
            "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2", "nodeName": "n", "nodeUID": "3"}});
        assert_errors("PodCertificateRequest", &base, &[
            (Create, json!({}), ""),
            (Create, json!({"spec": {"stubPKCS10Request": "eA=="}}), "malformed"),
            (Create, json!({"spec": {"podUID": ""}}), "podUID: Required"),
            (Create, json!({"spec": {"signerName": "kubernetes.io/s", "maxExpirationSeconds": 90000}}), "[3600, 86400]"),
            (Update, json!({"spec": {"podName": "q"}}), "immutable"),
            (Status, json!({"status": {"conditions": [{"type": "Denied", "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}), ""),
            (Status, json!({"status": {"certificateChain": "x", "conditions": [{"type": "Denied", "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}), "must be empty"),
            (Status, json!({"status": {"certificateChain": certificate(false), "conditions": [{"type": "Issued", "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}), "requested public key"),
        ]);
    }
}
