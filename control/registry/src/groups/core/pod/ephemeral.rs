//! The subresource `ephemeralcontainers`: it adds containers to a pod, and changes nothing else.
//!
//! Follows `podEphemeralContainersStrategy` and `ValidatePodEphemeralContainersUpdate`.

use caravel_api::FieldErrors;
use caravel_api::storage::annotation;
use k8s_openapi::api::core::v1::Pod;

use super::{spec_of, validate_pod};
use crate::validation::error_list::{ErrorList, FieldPath};

/// Resets `new` to the old pod, except for its ephemeral containers.
pub fn prepare(new: &mut Pod, old: &Pod) {
    let containers = new.spec.take().and_then(|spec| spec.ephemeral_containers);
    new.clone_from(old);
    if containers != spec_of(old).ephemeral_containers {
        new.spec.get_or_insert_default().ephemeral_containers = containers;
        new.metadata.generation = Some(old.metadata.generation.unwrap_or(0) + 1);
    }
}

pub fn validate(new: &Pod, old: &Pod) -> FieldErrors {
    let mut errors = ErrorList::new();
    let spec = FieldPath::Root.child("spec");
    let at = spec.child("ephemeralContainers");
    if annotation(&old.metadata, "kubernetes.io/config.mirror").is_some() {
        errors.forbidden(&at, "static pods do not support ephemeral containers");
    }
    validate_pod(&mut errors, new);
    for before in spec_of(old).ephemeral_containers.iter().flatten() {
        let mut all = spec_of(new).ephemeral_containers.iter().flatten();
        let change = match all.find(|container| container.name == before.name) {
            Some(container) if container == before => continue,
            Some(_) => "changed",
            None => "removed",
        };
        let why = format!(
            "existing ephemeral containers {:?} may not be {change}",
            before.name
        );
        errors.forbidden(&at, why);
    }
    errors.into_errors()
}
