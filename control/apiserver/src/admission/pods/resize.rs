//! Refuses a pod's in-place resize if the node does not support resizing, or is too small for the
//! new requests. Upstream: plugin/pkg/admission/podresize.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, ObjectName, Quantity};
use caravel_pod::resize::{NODE_FEATURES, RESIZABLE};
use caravel_pod::resources::{read, requests};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::StatusCause;

pub(crate) fn fits_node(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    fn spec(pod: Old<'_>) -> Option<&k8s_openapi::api::core::v1::PodSpec> {
        pod?.typed::<Pod>()?.spec.as_ref()
    }
    let new = spec(object.as_deref())
        .filter(|new| write.target.subresource == "resize" && Some(*new) != spec(old));
    let Some((new, name)) = new.and_then(|new| Some((new, new.node_name.as_deref()?))) else {
        return Ok(());
    };
    let node = write.snapshot.get::<Node>(&ObjectName::new("", name));
    let node = (node.map_err(ApiError::internal)?)
        .ok_or_else(|| write.forbidden(format!("node {name:?} not found")))?;
    if predates_resize(&node) {
        return Err(write.forbidden(format!(
            "Pod running on node without support for resize: upgrade node {name:?}"
        )));
    }
    // `read` parses the quantities.
    let allocatable = read(
        node.status
            .as_ref()
            .and_then(|status| status.allocatable.as_ref()),
    );
    let wanted = requests(new);
    let shortfall = |name: &str| {
        let amount = if name == "cpu" {
            Quantity::milli
        } else {
            Quantity::value
        };
        let (wanted, available) = (amount(wanted.get(name)?), amount(allocatable.get(name)?));
        (wanted > available)
            .then(|| format!("{name}, requested: {wanted}, allocatable: {available}"))
    };
    let shortfalls: Vec<String> = RESIZABLE.into_iter().filter_map(shortfall).collect();
    if shortfalls.is_empty() {
        return Ok(());
    }
    let shortfalls = shortfalls.join("; ");
    let mut error = write.forbidden(format!(
        "node didn't have enough allocatable resources: {shortfalls}"
    ));
    error.details.get_or_insert_default().causes = Some(vec![StatusCause {
        reason: Some("NodeCapacity".to_owned()),
        ..StatusCause::default()
    }]);
    Err(error)
}

/// Whether the node runs a Caravel release without in-place resize. Such a node would report the
/// new resources in the pod's status without changing its cgroups. A pod that shrinks would then
/// release ResourceQuota for resources that it still uses.
fn predates_resize(node: &Node) -> bool {
    node.status.as_ref().is_some_and(|status| {
        let runtime = status.node_info.as_ref();
        let mut declared = status.declared_features.iter().flatten();
        runtime.is_some_and(|info| info.container_runtime_version.starts_with("caravel://"))
            && !declared.any(|feature| NODE_FEATURES.contains(&feature.as_str()))
    })
}
