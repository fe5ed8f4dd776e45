//! Session affinity by cookie and by `upstream-hash-by`: finds a request's preferred pod, and
//! builds the cookie for the pod that served it.
//!
//! `pod_for` picks a pod by consistent hashing of a key.

use std::net::SocketAddr;

use caravel_ingress_rules::pod_for;
use http::HeaderValue;
use http::request::Parts;

use super::exchange::RequestContext;
use crate::pool::balancer::{Pods, Preference};

/// Returns the pod that the request should go to. A strict preference holds even if that pod has
/// failed.
pub(super) fn preference(
    context: &RequestContext<'_>,
    head: &Parts,
    pods: &Pods<'_>,
) -> Option<Preference> {
    let (features, request) = (context.route.features()?, context.request(head));
    let Some(affinity) = &features.affinity else {
        let key = features.hash_by.as_ref()?.expand(&request, &[])?;
        return Some(Preference {
            pod: pod_for(&key, pods.addresses)?,
            is_strict: true,
        });
    };
    // If the cookie names a pod on an unreachable node, the client is sent to one fixed substitute
    // pod. The client keeps its cookie, and so returns to the original pod later.
    let substitute = || {
        let avoided = affinity.pod(&request, &pods.failures?.unreachable())?;
        pod_for(&avoided.to_string(), pods.addresses)
    };
    Some(Preference {
        pod: affinity.pod(&request, pods.addresses).or_else(substitute)?,
        is_strict: !affinity.changes_on_failure,
    })
}

/// The value of `Set-Cookie` for `pod`. `service` is the hash that identifies the pod's Service.
pub(super) fn cookie(
    context: &RequestContext<'_>,
    service: u64,
    pod: SocketAddr,
) -> Option<HeaderValue> {
    let affinity = context.route.features()?.affinity.as_ref()?;
    affinity
        .cookie(
            service,
            pod,
            context.route.path,
            context.client.is_tls,
            caravel_host::clock::machine(),
        )
        .try_into()
        .ok()
}
