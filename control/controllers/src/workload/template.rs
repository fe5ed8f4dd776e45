//! Builds a pod from its workload's template.
//!
//! Follows `GetPodFromTemplate` of `pkg/controller/controller_utils.go`.

use caravel_api::{Kind, ObjectMetaExt, names};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::workload::adoption;

/// Builds a pod that `owner` controls, with the owner's name as `generateName`.
pub fn pod<O: Kind>(owner: &O, template: &PodTemplateSpec) -> Pod {
    let metadata = owner.metadata();
    let name = metadata.name();
    // Omit the dash if it would make the name invalid. `dns_subdomain` returns a list of errors.
    let base = if names::dns_subdomain(&format!("{name}-a")).is_empty() {
        format!("{name}-")
    } else {
        name.to_owned()
    };
    let template_meta = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(base),
            namespace: metadata.namespace.clone(),
            labels: template_meta.labels,
            annotations: template_meta.annotations,
            finalizers: template_meta.finalizers,
            owner_references: Some(vec![adoption::controller_reference(owner)]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}
