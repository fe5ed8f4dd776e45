//! Signs approved CertificateSigningRequests of the built-in signers, and approves kubelet client
//! requests that RBAC allows.
//!
//! The `Issuer` signs certificates and makes authorization decisions. A reconcile returns a `Plan`,
//! which lists the API writes to make.
//!
//! A pending request is first validated. The first of these cases then applies:
//!
//! 1. An approved request is signed, or gets the condition `Failed` if it is invalid.
//! 2. A bootstrap token's request for a node name that the token may not use is denied.
//! 3. A valid request for a kubelet client certificate is approved if RBAC allows it. The next
//!    reconcile signs it.
//! 4. Any other request waits for an administrator's approval.

use std::time::Duration;

use caravel_api::{ObjectName, time};
use caravel_auth::bootstrap_token::USER_PREFIX;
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

use super::{Issuer, bootstrap};
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "certificatesigningrequest-signing",
    identity: "certificate-controller",
    workers: 1,
    wakes: &[on::<CertificateSigningRequest>(itself)],
    reconcile,
};

/// The seconds until a request that RBAC did not allow is checked again.
const RETRY_SECONDS: i64 = 30;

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
    let spec = &object.spec;
    let signer = spec.signer_name.as_str();
    let usages = spec.usages.as_deref().unwrap_or_default();
    let has_condition = |kind| condition(&object, kind).is_some();
    let is_finished =
        certificate(&object).is_some() || has_condition("Denied") || has_condition("Failed");
    if !signers::BUILT_IN.contains(&signer) || is_finished {
        return Ok(plan);
    }
    let request = parse_and_validate(spec, usages);
    // The node name of a bootstrap token's request is checked even if an administrator has approved
    // the request. `kubectl get csr` does not show that name, so the administrator may not have
    // seen it.
    let user = spec.username.as_deref().unwrap_or_default();
    let denial = match (&request, user.strip_prefix(USER_PREFIX), signer) {
        (Ok(request), Some(token_id), signers::KUBELET_CLIENT) => {
            let node = signers::node_name(request).unwrap_or_default();
            let why = bootstrap::denial(cluster, issuer, token_id, node, context.now)?;
            why.map(|why| format!("node {node:?}: {why}"))
        }
        _ => None,
    };
    let mut updated = (*object).clone();
    if has_condition("Approved") {
        // An approved request can no longer be denied, so a denial makes it fail instead.
        let request = match denial {
            Some(why) => Err(why),
            None => request,
        };
        let requested_lifetime = spec
            .expiration_seconds
            .map(|seconds| Duration::from_secs(seconds.unsigned_abs().into()));
        let lifetime =
            requested_lifetime.map_or(LEAF_VALIDITY, |requested| requested.min(LEAF_VALIDITY));
        match request.and_then(|request| issuer.sign(&request, usages, lifetime)) {
            Ok(pem) => {
                updated.status.get_or_insert_default().certificate = Some(ByteString(pem.into()))
            }
            Err(why) => add_condition(&mut updated, "Failed", "SignerValidationFailure", why),
        }
        plan.push(Action::update_status(&updated));
    } else if let Some(why) = denial {
        add_condition(&mut updated, "Denied", "BootstrapDenied", why);
        // `Action::approve` writes the subresource `approval`, which also records denials.
        plan.push(Action::approve(&updated));
    } else if let (Ok(request), signers::KUBELET_CLIENT) = (request, signer) {
        let Some(description) = approval(spec, &request, issuer) else {
            plan.again(time::after(context.now, RETRY_SECONDS));
            return Ok(plan);
        };
        let message =
            format!("Auto approving {description} certificate after SubjectAccessReview.");
        add_condition(&mut updated, "Approved", "AutoApproved", message);
        plan.push(Action::approve(&updated));
    }
    Ok(plan)
}

/// Returns the X.509 request in `spec`, or the reason why it is invalid.
fn parse_and_validate(
    spec: &CertificateSigningRequestSpec,
    usages: &[String],
) -> Result<Request, String> {
    let request = Request::from_pem(&spec.request.0).map_err(|error| error.to_string())?;
    signers::check(&spec.signer_name, &request, usages).map_err(|error| error.to_string())?;
    check_requester(spec)?;
    Ok(request)
}

/// Refuses a serving certificate to a bootstrap token, since the token's request could name any
/// node. A node's own request needs no check here, because admission restricts that request to the
/// node's name.
fn check_requester(spec: &CertificateSigningRequestSpec) -> Result<(), String> {
    let user = spec.username.as_deref().unwrap_or_default();
    if spec.signer_name == signers::KUBELET_SERVING && user.starts_with(USER_PREFIX) {
        return Err("a bootstrap token cannot request a serving certificate".to_owned());
    }
    Ok(())
}

/// If RBAC lets the requester get this kubelet certificate without manual approval, returns a
/// description of the certificate for the `Approved` condition.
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
    // `selfnodeclient` lets a node renew its own certificate. `nodeclient` allows any node name.
    if request.common_names.contains(&user.name) && may("selfnodeclient") {
        return Some("self kubelet client");
    }
    may("nodeclient").then_some("kubelet client")
}

fn add_condition(
    object: &mut CertificateSigningRequest,
    kind: &str,
    reason: &str,
    message: String,
) {
    let conditions = object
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

    /// The type of a condition that leaves a request pending.
    const PENDING: &str = "Other";

    /// An issuer whose authorizer allows a subresource to the users in the group of the same name.
    struct Fake;

    impl Issuer for Fake {
        fn sign(&self, _: &Request, _: &[String], _: Duration) -> Result<String, String> {
            Ok("signed".to_owned())
        }

        fn allows(&self, attributes: &Attributes<'_>) -> bool {
            attributes.user.in_group(attributes.subresource)
        }

        fn reserves(&self, node: &str) -> bool {
            node == "server"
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
        // The columns are the signer, the requesting user, the user's group, the request's existing
        // condition, and the outcome: nothing, a certificate, or the condition that is added.
        #[rustfmt::skip]
        let cases = [
            (CLIENT, "jane", "nodeclient", PENDING, "nothing"),
            (CLIENT, "jane", "", "Denied", "nothing"),
            (CLIENT, "jane", "", "Approved", "issued"),
            ("example.com/own", "jane", "", "Approved", "nothing"),
            // The request is for a client certificate, which is invalid for this signer.
            (KUBELET_SERVING, "jane", "", "Approved", "Failed"),
            (KUBELET_CLIENT, "jane", "", PENDING, "nothing"),
            (KUBELET_CLIENT, "jane", "nodeclient", PENDING, "Approved"),
            (KUBELET_CLIENT, "system:node:a", "selfnodeclient", PENDING, "Approved"),
            (KUBELET_CLIENT, "system:node:b", "selfnodeclient", PENDING, "nothing"),
        ];
        for (signer, user, group, condition_type, expected) in cases {
            let object = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "r"},
                "spec": {"request": pem, "signerName": signer, "usages": ["client auth", "digital signature"], "username": user, "groups": [group]},
                "status": {"conditions": [{"type": condition_type, "status": "True"}]}});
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
            assert_eq!(
                outcome,
                Some(expected),
                "{signer} {user} {group} {condition_type}"
            );
        }
    }

    #[tokio::test]
    async fn a_bootstrap_token_gets_no_certificate_for_a_taken_or_reserved_node_name() {
        use signers::{KUBELET_CLIENT, KUBELET_SERVING};
        let settings = Settings {
            issuer: Some(std::sync::Arc::new(Fake)),
            ..Settings::default()
        };
        // The columns are the signer, the requesting user, the user's group, the request's existing
        // condition, the requested node name, and text that the new status must contain. Only the
        // token `abcdef` exists. The Node `taken` exists, the node `lost` was revoked, and the name
        // `server` is reserved. `c2lnbmVk` is the fake certificate in base64.
        #[rustfmt::skip]
        let cases = [
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "nodeclient", PENDING, "new", "AutoApproved"),
            (KUBELET_CLIENT, "system:bootstrap:former", "nodeclient", PENDING, "new", "was deleted"),
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "nodeclient", PENDING, "taken", "exists"),
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "nodeclient", PENDING, "lost", "was revoked"),
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "nodeclient", PENDING, "server", "reserved"),
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "", PENDING, "taken", "exists"),
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "", "Approved", "taken", "exists"),
            (KUBELET_CLIENT, "system:bootstrap:abcdef", "", "Approved", "new", "c2lnbmVk"),
            (KUBELET_SERVING, "system:bootstrap:abcdef", "", "Approved", "taken", "cannot request"),
            (KUBELET_SERVING, "system:node:taken", "", "Approved", "taken", "c2lnbmVk"),
        ];
        for (signer, user, group, condition_type, node, expected) in cases {
            let serves = signer == KUBELET_SERVING;
            let names = Vec::from_iter(serves.then(|| node.to_owned()));
            let mut params = rcgen::CertificateParams::new(names).unwrap();
            let subject = &mut params.distinguished_name;
            subject.push(DnType::CommonName, format!("system:node:{node}"));
            subject.push(DnType::OrganizationName, "system:nodes");
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let pem = params.serialize_request(&key).unwrap().pem().unwrap();
            let usage = if serves { "server auth" } else { "client auth" };
            let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "r"},
                "spec": {"request": ByteString(pem.into()), "signerName": signer, "usages": [usage, "digital signature"], "username": user, "groups": [group]},
                "status": {"conditions": [{"type": condition_type, "status": "True"}]}});
            let objects = [
                request.to_string(),
                crate::identity::bootstrap_token::tests::token(""),
                "{apiVersion: v1, kind: Node, metadata: {name: taken}}".to_owned(),
            ];
            let (store, _) = cluster(&objects).await;
            let record = json!({"metadata": {"name": "lost", "uid": "new"}}).to_string();
            let record = caravel_api::Encoded::new(record).unwrap();
            let revocation =
                caravel_store::Txn::create(caravel_auth::revocation::key("lost"), record);
            store.commit(revocation).await.unwrap();
            let plan = decide(&CONTROLLER, &store.snapshot(), "r", &settings);
            let written = match plan.actions.first() {
                Some(Action::UpdateStatus { object, .. }) => object.to_value(),
                Some(Action::Approve { object, .. }) => object.clone(),
                _ => panic!("{plan}"),
            };
            let status = written["status"].to_string();
            assert!(status.contains(expected), "{user} as {node}: {status}");
        }
    }
}
