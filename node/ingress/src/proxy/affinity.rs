//! Session affinity by cookie and by `upstream-hash-by`: finds a request's preferred pod, and
//! builds the cookie for the pod that served it.

use std::net::SocketAddr;

use caravel_ingress_rules::pod_for;
use http::HeaderValue;
use http::request::Parts;

use super::exchange::Exchange;
use crate::pool::balancer::{Pods, Preference};

pub(super) fn preference(
    exchange: &Exchange<'_>,
    head: &Parts,
    pods: &Pods<'_>,
) -> Option<Preference> {
    let (features, request) = (exchange.route.features()?, exchange.request(head));
    let Some(affinity) = &features.affinity else {
        let key = features.hash_by.as_ref()?.expand(&request, &[])?;
        return Some(Preference {
            pod: pod_for(&key, pods.addresses)?,
            is_strict: true,
        });
    };
    // While the node of the cookie's pod is unreachable, the client is sent to one fixed substitute
    // pod. It keeps its cookie, and so returns to its own pod later.
    let substitute = || {
        let avoided = affinity.pod(&request, &pods.failures?.unreachable())?;
        pod_for(&avoided.to_string(), pods.addresses)
    };
    Some(Preference {
        pod: affinity.pod(&request, pods.addresses).or_else(substitute)?,
        is_strict: !affinity.changes_on_failure,
    })
}

/// The value of `Set-Cookie` for `pod`. `service` is the hash that identifies its Service.
pub(super) fn cookie(
    exchange: &Exchange<'_>,
    service: u64,
    pod: SocketAddr,
) -> Option<HeaderValue> {
    let affinity = exchange.route.features()?.affinity.as_ref()?;
    affinity
        .cookie(
            service,
            pod,
            exchange.route.path,
            exchange.client.is_tls,
            caravel_host::clock::machine(),
        )
        .try_into()
        .ok()
}
