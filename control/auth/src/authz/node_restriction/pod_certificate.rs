//! NodeRestriction for PodCertificateRequests: a node may request a certificate only for a pod that
//! runs on that node, and only from a signer that one of the pod's volumes names.

use super::change::{Operation, Request};
use crate::authz::node_authorizer::is_mirror;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;

/// `request` is the node's API request, and `request.view` looks up the cluster's objects.
pub(super) fn admit(request: &Request<'_>) -> Result<(), String> {
    if request.change.operation != Operation::Create {
        return Err(request.unexpected_operation());
    }
    let spec = &request.object::<PodCertificateRequest>()?.spec;
    let (node, namespace, view) = (request.node, request.change.namespace, request.view);
    if spec.node_name != node || view.uid_of_node(node).as_ref() != Some(&spec.node_uid) {
        return Err(format!(
            "spec.nodeName and spec.nodeUID must be those of the requesting node {node:?}"
        ));
    }
    let pod = view.pod_on(node, namespace, &spec.pod_name);
    let pod = pod
        .as_ref()
        .filter(|pod| pod.metadata.uid.as_ref() == Some(&spec.pod_uid) && !is_mirror(pod));
    let Some(pod) = pod.and_then(|pod| pod.spec.as_ref()) else {
        return Err(format!(
            "pod {namespace}/{} with UID {:?} is not running on node {node:?}",
            spec.pod_name, spec.pod_uid
        ));
    };
    let account = &spec.service_account_name;
    if pod.service_account_name.as_ref() != Some(account)
        || view.uid_of_service_account(namespace, account).as_ref()
            != Some(&spec.service_account_uid)
    {
        return Err("spec.serviceAccountName and spec.serviceAccountUID must be those of the pod's service account".to_owned());
    }
    let volumes = pod
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.projected.as_ref());
    let mut mounted = volumes
        .flat_map(|volume| volume.sources.iter().flatten())
        .filter_map(|source| source.pod_certificate.as_ref());
    if mounted.any(|source| source.signer_name == spec.signer_name) {
        return Ok(());
    }
    Err(format!(
        "pod {namespace}/{} does not mount a podCertificate volume for signer {:?}",
        spec.pod_name, spec.signer_name
    ))
}
