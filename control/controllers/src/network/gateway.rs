//! The Gateway API controller. It resolves the references of Gateways and routes, writes the result
//! into ConfigMaps for the nodes' proxies, gives each Gateway a Service, and reports the standard
//! conditions.
//!
//! Each namespace has a *budget*, which limits the memory that its Gateways and routes take in the
//! proxies.
//!
//! All kinds share one work queue, so an object's key has the name `KIND/NAME`:
//!
//! ```text
//! HTTPRoute shop/web  ->  key shop/HTTPRoute/web  ->  ConfigMap kube-system/httproute.shop.web
//! ```
//!
//! Nothing happens until the CRDs are installed, and the GatewayClasses of other controllers are
//! left alone.

pub(super) mod acme;
mod backend_tls;
pub(super) mod claims;
mod class;
mod condition;
pub(super) mod configs;
mod filters;
mod gateways;
mod listeners;
mod matches;
mod object;
mod parents;
mod references;
mod routes;
mod service;
mod sharing;
mod spec;
#[cfg(test)]
mod tests;
mod wakes;

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, on, on_any};
use crate::engine::writes::action::Plan;
use object::Kind;

pub const CONTROLLER: Controller = Controller {
    name: "gateway",
    identity: "gateway-controller",
    // With several workers, two objects could each be granted the same unused part of a budget.
    workers: 1,
    // Each handler returns the keys to enqueue when an object of that kind changes.
    wakes: &[
        on_any(wakes::of_custom_resource),
        on::<CustomResourceDefinition>(wakes::of_crd),
        on::<Service>(wakes::of_service),
        on::<EndpointSlice>(wakes::of_slice),
        on::<Secret>(wakes::of_secret),
        on::<ConfigMap>(wakes::of_config_map),
        on::<Namespace>(wakes::of_namespace),
        on::<Node>(wakes::of_node),
        on::<Ingress>(wakes::of_ingress),
        on::<IngressClass>(wakes::of_ingress_class),
    ],
    reconcile,
};

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some((kind, name)) = Kind::of_key(key) else {
        return Ok(Plan::nothing());
    };
    match kind {
        Kind::GatewayClass => Ok(class::reconcile(cluster, &name, context)),
        Kind::Gateway => gateways::reconcile(cluster, &name, context),
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {
            routes::reconcile(cluster, kind, &name, context)
        }
        Kind::BackendTlsPolicy => Ok(backend_tls::reconcile(cluster, &name, context)),
        Kind::ReferenceGrant => Ok(Plan::nothing()),
    }
}
