//! Signs approved CertificateSigningRequests of the built-in signers, and approves kubelet client requests that RBAC allows.

use std::time::Duration;

use caravel_api::{ObjectName, time};
use caravel_auth::certificate::LEAF_VALIDITY;
use caravel_auth::{Attributes, UserInfo};
use caravel_registry::certificates::signers;
use caravel_registry::certificates::signing_request::{certificate, condition};
use caravel_registry::certificates::x509::Request;
use caravel_store::Undecodable;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition, CertificateSigningRequestSpec,
};

use super::Issuer;
use crate::cluster::Cluster;
use crate::engine::action::{Action, Plan};
use crate::engine::controller::{Controller, ReconcileContext, itself, on};

pub const CONTROLLER: Controller = Controller {
    name: "certificatesigningrequest-signing",
    identity: "certificate-controller",
    workers: 1,
    wakes: &[on::<CertificateSigningRequest>(itself)],
    reconcile,
};

/// The seconds until a request that RBAC did not allow is checked again.
const RETRY: i64 = 30;

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let (Some(object), Some(issuer)) = (
        cluster.get::<CertificateSigningRequest>(key)?,
        context.settings.issuer.as_deref(),
    ) else {
        return Ok(plan);
    };
    let (spec, has) = (&object.spec, |kind| condition(&object, kind).is_some());
    let (signer, usages) = (
        spec.signer_name.as_str(),
        spec.usages.as_deref().unwrap_or_default(),
    );
    if !signers::BUILT_IN.contains(&signer)
        || certificate(&object).is_some()
        || has("Denied")
        || has("Failed")
    {
        return Ok(plan);
    }
    let request = Request::from_pem(&spec.request.0)
        .and_then(|request| signers::check(signer, &request, usages).map(|()| request));
    let mut next = (*object).clone();
    if has("Approved") {
        let requested = spec
            .expiration_seconds
            .map(|seconds| Duration::from_secs(seconds.unsigned_abs().into()));
        let lifetime = requested.map_or(LEAF_VALIDITY, |requested| requested.min(LEAF_VALIDITY));
        match request.and_then(|request| issuer.sign(&request, usages, lifetime)) {
            Ok(pem) => {
                next.status.get_or_insert_default().certificate = Some(ByteString(pem.into()))
            }
            Err(why) => add(&mut next, "Failed", "SignerValidationFailure", why),
        }
        plan.push(Action::update_status(&next));
    } else if let (Ok(request), signers::KUBELET_CLIENT) = (request, signer) {
        match approval(spec, &request, issuer) {
            Some(what) => {
                add(
                    &mut next,
                    "Approved",
                    "AutoApproved",
                    format!("Auto approving {what} certificate after SubjectAccessReview."),
                );
                plan.push(Action::approve(&next));
            }
            None => plan.again(time::after(context.now, RETRY)),
        }
    }
    Ok(plan)
}

/// Describes the kubelet certificate if the requester is authorized to get it without manual approval.
fn approval(
    spec: &CertificateSigningRequestSpec,
    request: &Request,
    issuer: &dyn Issuer,
) -> Option<&'static str> {
    let user = UserInfo {
        groups: spec.groups.clone().unwrap_or_default(),
        ..UserInfo::new(spec.username.clone()?, &[])
    };
    let may = |subresource| {
        let create = Attributes::resource(
            &user,
            "create",
            "certificates.k8s.io",
            "certificatesigningrequests",
            "",
        );
        issuer.allows(&create.sub(subresource))
    };
    if request.common_names.contains(&user.name) && may("selfnodeclient") {
        return Some("self kubelet client");
    }
    may("nodeclient").then_some("kubelet client")
}

fn add(request: &mut CertificateSigningRequest, kind: &str, reason: &str, message: String) {
    let conditions = request
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    conditions.push(CertificateSigningRequestCondition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        ..Default::default()
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;
    use crate::testing::{cluster, decide};
    use rcgen::DnType;
    use serde_json::json;

    /// Allows a user the subresource that is among its groups.
    struct Fake;

    impl Issuer for Fake {
        fn sign(&self, _: &Request, _: &[String], _: Duration) -> Result<String, String> {
            Ok("signed".to_owned())
        }

        fn allows(&self, attributes: &Attributes<'_>) -> bool {
            attributes.user.in_group(attributes.subresource)
        }
    }

    #[tokio::test]
    async fn only_approved_requests_of_built_in_signers_are_signed() {
        use signers::{CLIENT, KUBELET_CLIENT, KUBELET_SERVING};
        let mut params = rcgen::CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, "system:node:a");
        params
            .distinguished_name
            .push(DnType::OrganizationName, "system:nodes");
        let request = params.serialize_request(
            &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let pem = ByteString(request.unwrap().pem().unwrap().into());
        let settings = Settings {
            issuer: Some(std::sync::Arc::new(Fake)),
            ..Settings::default()
        };
        #[rustfmt::skip]
        let cases = [
            (CLIENT, "jane", "nodeclient", "Other", "nothing"),
            (CLIENT, "jane", "", "Denied", "nothing"),
            (CLIENT, "jane", "", "Approved", "issued"),
            ("example.com/own", "jane", "", "Approved", "nothing"),
            (KUBELET_SERVING, "jane", "", "Approved", "Failed"),
            (KUBELET_CLIENT, "jane", "", "Other", "nothing"),
            (KUBELET_CLIENT, "jane", "nodeclient", "Other", "Approved"),
            (KUBELET_CLIENT, "system:node:a", "selfnodeclient", "Other", "Approved"),
            (KUBELET_CLIENT, "system:node:b", "selfnodeclient", "Other", "nothing"),
        ];
        for (signer, user, right, state, expected) in cases {
            let object = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "r"},
                "spec": {"request": pem, "signerName": signer, "usages": ["client auth", "digital signature"], "username": user, "groups": [right]},
                "status": {"conditions": [{"type": state, "status": "True"}]}});
            let (store, _) = cluster(&[object.to_string()]).await;
            let plan = decide(&CONTROLLER, &store.snapshot(), "r", &settings);
            let written = match plan.actions.first() {
                Some(Action::UpdateStatus { object, .. }) => Some(object.to_value()),
                Some(Action::Approve { object, .. }) => Some(object.clone()),
                _ => None,
            };
            let outcome = match &written {
                Some(object) => {
                    let added = object["status"]["conditions"][1]["type"].as_str();
                    added.or(object["status"]["certificate"].as_str().map(|_| "issued"))
                }
                None => Some("nothing"),
            };
            assert_eq!(outcome, Some(expected), "{signer} {user} {right} {state}");
        }
    }
}
