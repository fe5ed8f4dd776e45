//! Features that Caravel lacks and that a pod must not run without: ignoring them would withhold something that it asked for. The
//! `blocks` rows of `control/registry/src/support.tsv` list the same fields.

use k8s_openapi::api::core::v1::Pod;

/// The feature for which a node does not start this pod.
pub fn of_pod(pod: &Pod) -> Option<&'static str> {
    let volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    let projected = volumes.flat_map(|it| &it.projected);
    let mut sources = projected.flat_map(|it| &it.sources).flatten();
    let has_certificate = sources.any(|it| it.pod_certificate.is_some());
    has_certificate.then_some("pod certificates (podCertificate)")
}
