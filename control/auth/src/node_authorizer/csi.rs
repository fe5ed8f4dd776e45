//! The secrets and token audiences that a pod's CSI volumes need on its node.

use caravel_api::ObjectMetaExt;
use caravel_api::storage::claims_of;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Pod};

use super::view::NodeView;
use crate::attributes::Attributes;

fn sources<V: NodeView + ?Sized>(
    pod: &Pod,
    view: &V,
) -> impl Iterator<Item = CSIPersistentVolumeSource> {
    let namespace = pod.metadata.namespace();
    claims_of(pod).filter_map(|claim| view.csi_source(namespace, &claim))
}

/// The secrets of the driver's controller are not the node's to read.
pub(super) fn needs_secret<V: NodeView + ?Sized>(
    pod: &Pod,
    request: &Attributes<'_>,
    view: &V,
) -> bool {
    let references = sources(pod, view).flat_map(|it| {
        [
            it.node_stage_secret_ref,
            it.node_publish_secret_ref,
            it.node_expand_secret_ref,
        ]
    });
    references.flatten().any(|it| {
        it.namespace.as_deref() == Some(request.namespace)
            && it.name.as_deref() == Some(request.name)
    })
}

pub(crate) fn needs_audience<V: NodeView + ?Sized>(pod: &Pod, audience: &str, view: &V) -> bool {
    let volumes = pod.spec.iter().flat_map(|it| &it.volumes).flatten();
    let inline = volumes.filter_map(|it| Some(it.csi.as_ref()?.driver.clone()));
    let drivers = inline.chain(sources(pod, view).map(|it| it.driver));
    (drivers.flat_map(|it| view.audiences_of_driver(&it))).any(|it| it == audience)
}
