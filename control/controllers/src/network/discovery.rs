//! The controllers that publish the backends of Services, as EndpointSlices and Endpoints.

pub mod backends;
pub mod cluster_dns;
pub mod endpoints;
pub mod kubernetes;
pub mod mirroring;
pub(crate) mod proxy_endpoints;
pub(crate) mod service_slices;
pub mod slices;
