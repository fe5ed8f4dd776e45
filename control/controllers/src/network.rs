//! The networking controllers: Endpoints and EndpointSlices, ServiceCIDRs, load balancers,
//! Ingresses and Gateways.

pub mod acme;
pub mod acme_request;
pub mod backends;
pub mod cluster_dns;
pub mod endpoints;
pub mod gateway;
pub mod ingress;
mod ingress_address;
mod ingress_nodes;
pub mod ingress_problems;
mod ingress_routes;
pub mod kubernetes;
pub mod load_balancer;
pub mod mirroring;
mod proxy_endpoints;
pub mod service_cidr;
mod service_slices;
mod shared_ports;
pub mod slices;
