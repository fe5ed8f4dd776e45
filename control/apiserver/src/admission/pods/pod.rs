//! Adds the default tolerations for not-ready and unreachable nodes to a pod, and warns of pod
//! fields that Caravel does not support.
//! Upstream: plugin/pkg/admission/defaulttolerationseconds.

use crate::admission::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use caravel_registry::{Object, support};
use k8s_openapi::api::core::v1::{Pod, Toleration};

/// The default number of seconds that a pod stays on a node that is not ready or unreachable.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// The service accounts of the controllers that create objects from a pod template.
const WORKLOAD_CONTROLLERS: [&str; 7] = [
    "cronjob-controller",
    "daemon-set-controller",
    "deployment-controller",
    "job-controller",
    "replicaset-controller",
    "replication-controller",
    "statefulset-controller",
];

pub(super) fn is_workload_controller(user: &UserInfo) -> bool {
    let account = user.name.strip_prefix("system:serviceaccount:kube-system:");
    account.is_some_and(|name| WORKLOAD_CONTROLLERS.contains(&name))
}

/// Adds the default tolerations to a pod that lacks them.
pub(crate) fn tolerations(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    _: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let pod = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<Pod>());
    let Some(pod) = pod.filter(|_| write.is("", "pods")) else {
        return Ok(());
    };
    let tolerations = pod
        .spec
        .get_or_insert_default()
        .tolerations
        .get_or_insert_default();
    for key in [NOT_READY, UNREACHABLE] {
        let tolerated = tolerations.iter().any(|toleration| {
            let effect = toleration.effect.as_deref().unwrap_or_default();
            let tolerated_key = toleration.key.as_deref().unwrap_or_default();
            (tolerated_key == key || tolerated_key.is_empty())
                && (effect == "NoExecute" || effect.is_empty())
        });
        if !tolerated {
            tolerations.push(Toleration {
                key: Some(key.to_owned()),
                operator: Some("Exists".to_owned()),
                effect: Some("NoExecute".to_owned()),
                toleration_seconds: write
                    .inputs
                    .settings
                    .toleration_seconds
                    .or(Some(DEFAULT_TOLERATION_SECONDS)),
                ..Toleration::default()
            });
        }
    }
    Ok(())
}

/// Warns of unsupported fields in a pod or a pod template.
pub(crate) fn supported(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let target = write.target;
    let Some(object) = object.as_deref() else {
        return Ok(());
    };
    let contains_pod_spec = support::pod_in(&target.resource_type).is_some();
    if !contains_pod_spec || !matches!(target.subresource, "" | "ephemeralcontainers") {
        return Ok(());
    }
    let spec = object.typed::<Pod>().and_then(|pod| pod.spec.as_ref());
    if spec.is_some_and(support::is_supported) {
        return Ok(());
    }
    // A workload controller only copies a template, and nobody would read the warnings that it
    // gets.
    if is_workload_controller(write.user) {
        return Ok(());
    }
    let fields = support::unsupported(&target.resource_type, &object.to_value());
    write
        .warnings
        .extend(fields.iter().map(ToString::to_string));
    Ok(())
}
