//! Builds the outbound address of an APIService's backend: its Service, and how its certificate is
//! verified.

use crate::outbound::backend::{Backend, Location};
use crate::outbound::tls::Tls;
use caravel_api::ObjectName;
use caravel_registry::aggregation::service;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

pub(super) fn of(api: &APIService) -> Backend {
    let (reference, spec) = (service(api).cloned().unwrap_or_default(), api.spec.as_ref());
    let name = ObjectName::new(
        reference.namespace.unwrap_or_default(),
        reference.name.unwrap_or_default(),
    );
    Backend {
        tls: Tls {
            server_name: format!("{}.{}.svc", name.name, name.namespace),
            ca_bundle: spec
                .and_then(|spec| spec.ca_bundle.clone())
                .map(|bundle| bundle.0),
            skip_verify: spec.is_some_and(|spec| spec.insecure_skip_tls_verify == Some(true)),
            front_proxy: true,
        },
        location: Location::Service(name, reference.port.unwrap_or(443)),
    }
}
