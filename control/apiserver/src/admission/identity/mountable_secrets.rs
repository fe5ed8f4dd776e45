//! Restricts the Secrets that a pod may use. A mirror pod may use none. If the pod's ServiceAccount
//! has the annotation `kubernetes.io/enforce-mountable-secrets`, the pod may use only the Secrets
//! that the account lists. Upstream: `Validate` of plugin/pkg/admission/serviceaccount.

use crate::admission::{Admission, New, Old, Operation};
use caravel_api::{ApiError, ObjectName};
use caravel_auth::node_authorizer::{is_mirror, secret_names};
use caravel_pod::spec::{containers, of_ephemeral};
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
    let is_ephemeral_update = write.target.subresource == "ephemeralcontainers";
    if !is_ephemeral_update && write.operation != Operation::Create {
        return Ok(());
    }
    let Some(pod) = object.as_deref().and_then(|object| object.typed::<Pod>()) else {
        return Ok(());
    };
    let Some(spec) = &pod.spec else {
        return Ok(());
    };
    if is_mirror(pod) && !secret_names(spec).is_empty() {
        return Err(write.forbidden("a mirror pod may not reference secrets"));
    }

    let name = spec.service_account_name.as_deref().unwrap_or_default();
    let account = write
        .snapshot
        .get::<ServiceAccount>(&ObjectName::new(&write.target.namespace, name))
        .map_err(ApiError::internal)?;
    let Some(account) = account.filter(|account| restricts_secrets(account)) else {
        return Ok(());
    };
    let violation = if is_ephemeral_update {
        violation_in_ephemeral_containers(&account, spec)
    } else {
        violation_in_new_pod(&account, spec)
    };
    match violation {
        Some(what) => Err(write.forbidden(format!(
            "{what} is not allowed because service account {name} does not reference that secret"
        ))),
        None => Ok(()),
    }
}

fn restricts_secrets(account: &ServiceAccount) -> bool {
    let annotations = account.metadata.annotations.as_ref();
    let value = annotations.and_then(|all| all.get(ENFORCE));
    value.is_some_and(|value| TRUE.contains(&value.as_str()))
}

/// Describes the pod's first reference to a Secret that the account does not list.
fn violation_in_new_pod(account: &ServiceAccount, spec: &PodSpec) -> Option<String> {
    let listed = listed_secrets(account);
    violation_in_volumes(spec, &listed)
        .or_else(|| containers(spec).find_map(|container| violation_in_env(container, &listed)))
        .or_else(|| violation_in_pull_secrets(account, spec))
}

/// As [`violation_in_new_pod`], but only the ephemeral containers are checked.
fn violation_in_ephemeral_containers(account: &ServiceAccount, spec: &PodSpec) -> Option<String> {
    let listed = listed_secrets(account);
    let mut ephemeral = spec.ephemeral_containers.iter().flatten();
    ephemeral.find_map(|container| violation_in_env(&of_ephemeral(container), &listed))
}

fn listed_secrets(account: &ServiceAccount) -> HashSet<&str> {
    let secrets = account.secrets.iter().flatten();
    secrets
        .filter_map(|secret| secret.name.as_deref())
        .collect()
}

fn violation_in_volumes(spec: &PodSpec, listed: &HashSet<&str>) -> Option<String> {
    let volumes = spec.volumes.iter().flatten();
    let name = volumes
        .filter_map(|volume| volume.secret.as_ref()?.secret_name.as_deref())
        .find(|name| !listed.contains(name))?;
    Some(format!("volume with secret.secretName={name:?}"))
}

fn violation_in_env(container: &Container, listed: &HashSet<&str>) -> Option<String> {
    let variables = container.env.iter().flatten();
    let env_secrets = variables.filter_map(|variable| {
        let selector = variable.value_from.as_ref()?.secret_key_ref.as_ref()?;
        Some(&selector.name)
    });
    let sources = container.env_from.iter().flatten();
    let env_from_secrets = sources.filter_map(|source| Some(&source.secret_ref.as_ref()?.name));
    let secret = env_secrets
        .chain(env_from_secrets)
        .find(|name| !listed.contains(name.as_str()))?;
    Some(format!(
        "container {} referencing secret.secretName={secret:?}",
        container.name
    ))
}

/// The account has a separate list for the Secrets with which images are pulled.
fn violation_in_pull_secrets(account: &ServiceAccount, spec: &PodSpec) -> Option<String> {
    let of_account = account.image_pull_secrets.iter().flatten();
    let listed: HashSet<&String> = of_account.map(|secret| &secret.name).collect();
    let mut of_pod = spec.image_pull_secrets.iter().flatten();
    let secret = of_pod.find(|secret| !listed.contains(&secret.name))?;
    Some(format!("imagePullSecret {:?}", secret.name))
}
