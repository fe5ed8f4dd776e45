//! Records who created a CertificateSigningRequest, and checks that a user may approve, sign or
//! attest for a signer. Upstream: plugin/pkg/admission/certificates.
//!
//! This plugin runs after all mutating plugins, so none of them can forge a requester or an
//! approval.

use crate::admission::{Admission, New, Old};
use crate::authorization;
use caravel_api::{ApiError, FieldError, FieldErrors, Path};
use caravel_auth::Attributes;
use caravel_registry::certificates::signing_request::condition;
use caravel_registry::certificates::{signers, x509};
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestStatus, ClusterTrustBundle,
    PodCertificateRequest,
};

const GROUP: &str = "certificates.k8s.io";

pub(crate) fn admit(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    if write.target.resource_type.group != GROUP {
        return Ok(());
    }
    let Some(object) = object.as_deref_mut() else {
        return Ok(());
    };
    if let Some(new) = object.typed_mut::<CertificateSigningRequest>() {
        return match old.and_then(|old| old.typed()) {
            None => create_signing_request(write, new),
            Some(old) => update_signing_request(write, new, old),
        };
    }
    if let Some(new) = object.typed::<ClusterTrustBundle>() {
        return admit_bundle(write, new, old.and_then(|old| old.typed()));
    }
    if let Some(new) = object.typed::<PodCertificateRequest>() {
        return admit_pod_request(write, new, old.and_then(|old| old.typed()));
    }
    Ok(())
}

fn admit_pod_request(
    write: &Admission<'_>,
    new: &PodCertificateRequest,
    old: Option<&PodCertificateRequest>,
) -> Result<(), ApiError> {
    match old {
        Some(old) if new.status != old.status => {
            require_permission(write, "sign", &old.spec.signer_name)
        }
        _ => Ok(()),
    }
}

fn admit_bundle(
    write: &Admission<'_>,
    new: &ClusterTrustBundle,
    old: Option<&ClusterTrustBundle>,
) -> Result<(), ApiError> {
    let Some(signer) = &new.spec.signer_name else {
        return Ok(());
    };
    if old.is_some_and(|old| same_bundle(new, old)) {
        return Ok(());
    }
    require_permission(write, "attest", signer)
}

/// Whether an update leaves the bundle unchanged, and so needs no `attest` permission. Labels are
/// compared, because pods select bundles by label. Finalizers and owners are not compared, because
/// the garbage collector changes them.
fn same_bundle(new: &ClusterTrustBundle, old: &ClusterTrustBundle) -> bool {
    new.spec == old.spec
        && new.metadata.labels == old.metadata.labels
        && new.metadata.annotations == old.metadata.annotations
}

fn create_signing_request(
    write: &Admission<'_>,
    request: &mut CertificateSigningRequest,
) -> Result<(), ApiError> {
    let (spec, user) = (&mut request.spec, write.user);
    spec.username = Some(user.name.clone());
    spec.uid = Some(user.uid.clone()).filter(|uid| !uid.is_empty());
    spec.groups = Some(user.groups.clone()).filter(|groups| !groups.is_empty());
    spec.extra = Some(user.extra.clone()).filter(|extra| !extra.is_empty());
    request.status = Some(Default::default());
    // Refuse a client certificate whose subject would bypass authorization. A request that does
    // not parse is left to validation.
    if spec.signer_name == signers::CLIENT
        && let Ok(parsed) = x509::Request::from_pem(&spec.request.0)
    {
        signers::check_subject(signers::CLIENT, &parsed).map_err(|why| write.forbidden(why))?;
    }
    Ok(())
}

/// The `approval` subresource may write conditions but not the certificate. A signer may write the
/// status, except for the conditions Approved and Denied.
fn update_signing_request(
    write: &Admission<'_>,
    new: &mut CertificateSigningRequest,
    old: &CertificateSigningRequest,
) -> Result<(), ApiError> {
    new.spec.clone_from(&old.spec);
    let (signer, status) = (&old.spec.signer_name, new.status.get_or_insert_default());
    if write.target.subresource == "approval" {
        status.certificate = old.status.as_ref().and_then(|old| old.certificate.clone());
        return require_permission(write, "approve", signer);
    }
    let added_decision = restore_decisions(status, old);
    if new.status != old.status {
        require_permission(write, "sign", signer)?;
    }
    let Some(condition_type) = added_decision else {
        return Ok(());
    };
    let why = format!("updates may not add a condition of type {condition_type:?}");
    let error = FieldError::forbidden(&Path::new("status").child("conditions"), why);
    Err(ApiError::invalid(
        &write.target.resource_type,
        &write.target.name,
        &FieldErrors(vec![error]),
    ))
}

/// Undoes any edits to the conditions Approved and Denied. If `status` has such a condition that
/// `old` lacks, returns its type.
fn restore_decisions(
    status: &mut CertificateSigningRequestStatus,
    old: &CertificateSigningRequest,
) -> Option<String> {
    let mut added = None;
    for given in status.conditions.iter_mut().flatten() {
        if matches!(given.type_.as_str(), "Approved" | "Denied") {
            match condition(old, &given.type_) {
                Some(stored) => given.clone_from(stored),
                None => added = Some(given.type_.clone()),
            }
        }
    }
    added
}

/// Requires that the user may perform `verb` on the signer, or on `<its domain>/*`.
fn require_permission(write: &Admission<'_>, verb: &str, signer: &str) -> Result<(), ApiError> {
    let domain = signer.split('/').next().unwrap_or_default();
    let all_of_domain = format!("{domain}/*");
    let allowed = |name| {
        let attributes = Attributes::resource(write.user, verb, GROUP, "signers", "").named(name);
        authorization::decide(&write.inputs.store, &attributes).is_allowed()
    };
    if allowed(signer) || allowed(&all_of_domain) {
        return Ok(());
    }
    let after_verb = if verb == "attest" {
        "for"
    } else {
        "requests with"
    };
    Err(write.forbidden(format!(
        "user not permitted to {verb} {after_verb} signerName {signer:?}"
    )))
}
