//! Finds the Secrets and token audiences that a pod's CSI volumes need on the pod's node, so that
//! the node authorizer can allow them. A [`NodeView`] looks up the cluster's objects.

use caravel_api::ObjectMetaExt;
use caravel_api::storage::claims_of;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Pod};

use super::view::NodeView;
use crate::authz::attributes::Attributes;

fn sources<V: NodeView + ?Sized>(
    pod: &Pod,
    view: &V,
) -> impl Iterator<Item = CSIPersistentVolumeSource> {
    let namespace = pod.metadata.namespace();
    claims_of(pod).filter_map(|claim| view.csi_source(namespace, &claim))
}

/// Whether the pod's CSI volumes need the requested Secret on the node. The CSI controller's Secrets do not count.
pub(super) fn needs_secret<V: NodeView + ?Sized>(
    pod: &Pod,
    request: &Attributes<'_>,
    view: &V,
) -> bool {
    let references = sources(pod, view).flat_map(|source| {
        [
            source.node_stage_secret_ref,
            source.node_publish_secret_ref,
            source.node_expand_secret_ref,
        ]
    });
    references.flatten().any(|secret| {
        secret.namespace.as_deref() == Some(request.namespace)
            && secret.name.as_deref() == Some(request.name)
    })
}

pub(crate) fn needs_audience<V: NodeView + ?Sized>(pod: &Pod, audience: &str, view: &V) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    let inline = volumes.filter_map(|volume| Some(volume.csi.as_ref()?.driver.clone()));
    let drivers = inline.chain(sources(pod, view).map(|source| source.driver));
    (drivers.flat_map(|driver| view.audiences_of_driver(&driver))).any(|needed| needed == audience)
}
