//! The networking controllers: Endpoints and EndpointSlices, ServiceCIDRs, load balancers,
//! Ingresses and Gateways.

pub mod acme;
pub mod acme_request;
pub mod discovery;
pub mod gateway;
pub mod ingress;
mod ingress_address;
mod ingress_nodes;
pub mod ingress_problems;
mod ingress_routes;
pub mod load_balancer;
pub mod service_cidr;
mod shared_ports;
