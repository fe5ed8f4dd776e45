//! Validation of ClusterTrustBundles.

use std::collections::BTreeSet;

use caravel_api::{FieldErrors, ObjectMetaExt};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;

use super::{signers, x509};
use crate::strategy::{NameRule, Strategy};
use crate::validation::error_list::{ErrorList, FieldPath, omit_empty};
use crate::validation::names;

const BUNDLE_MAX: usize = 1024 * 1024;

impl Strategy for ClusterTrustBundle {
    const NAME: NameRule = NameRule::PathSegment;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["spec.signerName"];

    fn normalise(&mut self) {
        omit_empty(&mut self.spec.signer_name);
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("spec");
        let metadata_at = FieldPath::Root.child("metadata");
        let name = self.metadata.name();
        let problems = match &self.spec.signer_name {
            None => names::dns_subdomain(name),
            Some(signer) => {
                signers::validate_name(&mut errors, signer, &at.child("signerName"));
                let prefix = format!("{}:", signer.replace('/', ":"));
                let unprefixed = || {
                    vec![format!(
                        "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
                    )]
                };
                name.strip_prefix(&prefix)
                    .map_or_else(unprefixed, names::dns_subdomain)
            }
        };
        errors.report_problems(&metadata_at.child("name"), name, problems);
        let at = at.child("trustBundle");
        if self.spec.trust_bundle.len() > BUNDLE_MAX {
            errors.too_long(&at, BUNDLE_MAX);
        } else if let Err(why) = validate_anchors(&self.spec.trust_bundle) {
            errors.invalid(&at, "<value omitted>", why);
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(
            &FieldPath::Root.child("spec").child("signerName"),
            &self.spec.signer_name,
            &old.spec.signer_name,
        );
        if errors.is_empty() {
            self.validate()
        } else {
            errors.into_errors()
        }
    }

    fn field(&self, path: &str) -> Option<String> {
        (path == "spec.signerName").then(|| self.spec.signer_name.clone().unwrap_or_default())
    }
}

/// Checks that the bundle consists of distinct CA certificates.
fn validate_anchors(bundle: &str) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    let anchors = x509::certificates(bundle.as_bytes()).map_err(|error| error.to_string())?;
    for (index, anchor) in anchors.into_iter().enumerate() {
        if !anchor.is_ca {
            return Err(format!("entry {index} does not have the CA bit set"));
        }
        if !seen.insert(anchor.der) {
            return Err(format!("duplicate trust anchor (entry {index})"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the kind of write, a JSON merge patch of `base`, and a part
    // of the expected error, which is empty if the write is valid.

    use super::x509::tests::certificate;
    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn a_bundle_holds_distinct_cas() {
        let base = json!({"metadata": {"name": "e.com:s:a"}, "spec": {"signerName": "e.com/s", "trustBundle": certificate(true)}});
        assert_errors("ClusterTrustBundle", &base, &[
            (Create, json!({}), ""),
            (Create, json!({"metadata": {"name": "a"}}), "must be named with prefix e.com:s:"),
            (Create, json!({"spec": {"signerName": null}}), "metadata.name"),
            (Update, json!({"spec": {"signerName": "e.com/t"}}), "immutable"),
            (Update, json!({"spec": {"trustBundle": certificate(false)}}), "CA bit"),
            (Update, json!({"spec": {"trustBundle": certificate(true).repeat(2)}}), "duplicate"),
            (Update, json!({"spec": {"trustBundle": ""}}), "at least one"),
        ]);
    }
}
