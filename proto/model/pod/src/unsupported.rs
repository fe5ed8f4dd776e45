//! Finds pod features that Caravel lacks and cannot safely ignore. A pod that uses one is not
//! started. The same fields are marked `blocks` in `control/registry/src/support.tsv`.

use k8s_openapi::api::core::v1::Pod;

/// The unsupported feature that keeps this pod from starting, if any.
pub fn of_pod(pod: &Pod) -> Option<&'static str> {
    let volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    let projected = volumes.flat_map(|volume| &volume.projected);
    let mut sources = projected
        .flat_map(|projection| &projection.sources)
        .flatten();
    let has_certificate = sources.any(|source| source.pod_certificate.is_some());
    has_certificate.then_some("pod certificates (podCertificate)")
}
