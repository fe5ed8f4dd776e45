//! Keeps a node's own addresses at the start of its `status.addresses`, as `InternalIP`s. With an
//! external cloud provider, a node lists its own addresses in the annotation
//! `alpha.kubernetes.io/provided-node-ip`.
//!
//! A cloud controller replaces all of a Node's addresses, and may list the node's own address only
//! as an `ExternalIP`. Other nodes route pod traffic to the `InternalIP`, so that entry must not be
//! missing even for a moment.

use crate::admission::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_net::node::PROVIDED_NODE_IP;
use k8s_openapi::api::core::v1::{Node, NodeAddress};
use std::net::IpAddr;

pub(crate) fn keep_own(
    _: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let object = object.as_deref_mut();
    let Some(node) = object.and_then(|object| object.typed_mut::<Node>()) else {
        return Ok(());
    };
    let annotations = node.metadata.annotations.as_ref();
    let Some(provided) = annotations.and_then(|all| all.get(PROVIDED_NODE_IP)) else {
        return Ok(());
    };
    let provided = provided.split(',').take(2);
    let mut own: Vec<NodeAddress> = provided
        .filter_map(|text| text.parse::<IpAddr>().ok())
        .map(|address| NodeAddress {
            type_: "InternalIP".to_owned(),
            address: address.to_string(),
        })
        .collect();
    own.dedup();
    if !own.is_empty() {
        let status = node.status.get_or_insert_default();
        let addresses = status.addresses.get_or_insert_default();
        addresses.retain(|address| !own.contains(address));
        addresses.splice(..0, own);
    }
    Ok(())
}
