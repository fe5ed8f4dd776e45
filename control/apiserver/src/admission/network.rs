//! The admission plugins for Services and Ingresses, including the allocation of cluster IPs and
//! node ports.

pub mod allocate;
pub mod external_ips;
pub mod ingress;
pub mod ingress_claims;
pub mod service_range;
