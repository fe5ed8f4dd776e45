//! Lists the pods and workloads that use a field which Caravel does not honour yet.

use crate::doctor::findings::{Finding, Severity};
use caravel_api::ResourceType;
use caravel_api::kinds::KINDS;
use caravel_client::{Kubeconfig, connect, describe};
use caravel_registry::support;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::Value;
use std::time::Duration;

const PAGE: u32 = 500;
const TIMEOUT: Duration = Duration::from_secs(30);
const CODE: &str = "unsupported-field";

/// Returns a finding for each use of an unsupported field, and a notice if the search did not
/// finish.
pub async fn findings(kubeconfig: &Kubeconfig) -> Vec<Finding> {
    let mut found = Vec::new();
    let why = match tokio::time::timeout(TIMEOUT, search(kubeconfig, &mut found)).await {
        Ok(Ok(())) => return found,
        Ok(Err(error)) => describe(&error),
        Err(_) => format!("not finished within {} s", TIMEOUT.as_secs()),
    };
    found.push(Finding {
        severity: Severity::Notice,
        code: "workloads-unread",
        subject: String::new(),
        message: format!("not all workloads were checked for unsupported fields: {why}"),
        remedy: "run doctor again, as a user who may list pods and workloads".to_owned(),
    });
    found
}

async fn search(kubeconfig: &Kubeconfig, found: &mut Vec<Finding>) -> anyhow::Result<()> {
    let client = connect::connect(&kubeconfig.config()).await?;
    // List the kinds that contain a pod or a pod template. A version with a `conversion` is
    // skipped, because it has the same objects as the storage version.
    let resource_types = KINDS
        .iter()
        .filter(|resource_type| resource_type.conversion.is_none());
    for resource_type in
        resource_types.filter(|resource_type| support::pod_in(resource_type).is_some())
    {
        let kind = GroupVersionKind::gvk(
            &resource_type.group,
            &resource_type.version,
            &resource_type.kind,
        );
        let resource = ApiResource::from_gvk_with_plural(&kind, &resource_type.plural);
        let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
        let mut next_request = Some(ListParams::default().limit(PAGE));
        while let Some(params) = next_request {
            let list = api.list(&params).await?;
            for object in &list.items {
                found.extend(of_object(resource_type, &serde_json::to_value(object)?));
            }
            let token = list.metadata.continue_.filter(|token| !token.is_empty());
            next_request = token.map(|token| params.continue_token(&token));
        }
    }
    Ok(())
}

/// Returns the findings for one object. An object that a built-in controller created from a
/// template is skipped, because the template is reported.
fn of_object(resource_type: &ResourceType, object: &Value) -> Vec<Finding> {
    let mut owners = object["metadata"]["ownerReferences"]
        .as_array()
        .into_iter()
        .flatten();
    let from_template = owners.any(|owner| {
        let is_owner_type = |resource_type: &&ResourceType| {
            owner["kind"] == resource_type.kind.as_str()
                && owner["apiVersion"] == resource_type.api_version()
        };
        let resource_type = KINDS.iter().copied().find(is_owner_type);
        owner["controller"] == true && resource_type.and_then(support::pod_in).is_some()
    });
    if from_template {
        return Vec::new();
    }
    let meta = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    let subject = format!(
        "{} {}/{}",
        resource_type.kind,
        meta("namespace"),
        meta("name")
    );
    let fields = support::unsupported(resource_type, object).into_iter();
    // A field `blocks` if it keeps the pod Pending. Otherwise the pod runs without the field.
    let findings = fields.map(|field| Finding {
        severity: match field.blocks {
            true => Severity::Problem,
            false => Severity::Notice,
        },
        code: CODE,
        subject: subject.clone(),
        message: format!("{subject}: {field}"),
        remedy: match field.blocks {
            true => "remove the field if the workload can run without it",
            false => "check that the workload does not depend on the field",
        }
        .to_owned(),
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::Kind;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    #[test]
    fn a_pod_is_reported_unless_a_built_in_controller_created_it_from_a_template() {
        for (owner, listed) in [("apps/v1", false), ("example.com/v1", true)] {
            let owners = json!([{"apiVersion": owner, "kind": "ReplicaSet", "controller": true}]);
            let pod = json!({"metadata": {"namespace": "a", "name": "b", "ownerReferences": owners}, "spec": {"schedulingGroup": {}}});
            let found = of_object(Pod::resource_type(), &pod);
            assert_eq!(found.len(), usize::from(listed));
            assert!(found.iter().all(|finding| {
                finding
                    .message
                    .starts_with("Pod a/b: spec.schedulingGroup: ")
            }));
        }
    }
}
