//! Restricts the Secrets that a pod may use. A mirror pod may use none. If the pod's ServiceAccount
//! has the annotation `kubernetes.io/enforce-mountable-secrets`, the pod may use only the Secrets
//! that the account lists. Upstream: `Validate` of plugin/pkg/admission/serviceaccount.

use crate::admission::{Admission, New, Old, Operation};
use caravel_api::{ApiError, ObjectName};
use caravel_auth::node_authorizer::{is_mirror, secret_names};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ServiceAccount};
use std::collections::HashSet;

const ENFORCE: &str = "kubernetes.io/enforce-mountable-secrets";
/// The strings that Go's `ParseBool` accepts as true.
const TRUE: [&str; 6] = ["1", "t", "T", "true", "True", "TRUE"];

pub(crate) fn enforce(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let ephemeral = write.target.subresource == "ephemeralcontainers";
    let pod = object.as_deref().and_then(|object| object.typed::<Pod>());
    let pod = pod.filter(|_| ephemeral || write.operation == Operation::Create);
    let Some((pod, spec)) = pod.and_then(|pod| Some((pod, pod.spec.as_ref()?))) else {
        return Ok(());
    };
    if is_mirror(pod) && !secret_names(spec).is_empty() {
        return Err(write.forbidden("a mirror pod may not reference secrets"));
    }
    let name = spec.service_account_name.as_deref().unwrap_or_default();
    let account = write
        .snapshot
        .get::<ServiceAccount>(&ObjectName::new(&write.target.namespace, name));
    let enforcing = account.map_err(ApiError::internal)?.filter(|account| {
        let value = account
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(ENFORCE));
        value.is_some_and(|value| TRUE.contains(&value.as_str()))
    });
    match enforcing.and_then(|account| unlisted(&account, spec, ephemeral)) {
        Some(what) => Err(write.forbidden(format!(
            "{what} is not allowed because service account {name} does not reference that secret"
        ))),
        None => Ok(()),
    }
}

/// Describes the pod's first reference to a Secret that the account does not list. With
/// `ephemeral`, only the ephemeral containers are checked.
fn unlisted(account: &ServiceAccount, spec: &PodSpec, ephemeral: bool) -> Option<String> {
    let listed: HashSet<&str> = account
        .secrets
        .iter()
        .flatten()
        .filter_map(|secret| secret.name.as_deref())
        .collect();
    let in_container = |container: &Container| {
        let variables = container.env.iter().flatten();
        let variables = variables.filter_map(|variable| {
            Some(&variable.value_from.as_ref()?.secret_key_ref.as_ref()?.name)
        });
        let env_from_secrets = container
            .env_from
            .iter()
            .flatten()
            .filter_map(|source| Some(&source.secret_ref.as_ref()?.name));
        let secret = variables
            .chain(env_from_secrets)
            .find(|name| !listed.contains(name.as_str()))?;
        Some(format!(
            "container {} referencing secret.secretName={secret:?}",
            container.name
        ))
    };
    if ephemeral {
        let containers = spec.ephemeral_containers.iter().flatten();
        return containers
            .map(caravel_pod::spec::of_ephemeral)
            .find_map(|container| in_container(&container));
    }
    let in_volumes = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.secret.as_ref()?.secret_name.as_deref())
        .find(|name| !listed.contains(name));
    let listed_pull_secrets: HashSet<&String> = account
        .image_pull_secrets
        .iter()
        .flatten()
        .map(|secret| &secret.name)
        .collect();
    let unlisted_pull_secret = spec
        .image_pull_secrets
        .iter()
        .flatten()
        .find(|secret| !listed_pull_secrets.contains(&secret.name));
    in_volumes
        .map(|name| format!("volume with secret.secretName={name:?}"))
        .or_else(|| caravel_pod::spec::containers(spec).find_map(in_container))
        .or_else(|| unlisted_pull_secret.map(|secret| format!("imagePullSecret {:?}", secret.name)))
}
