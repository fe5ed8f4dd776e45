//! Kinds of the group `networking.k8s.io`, one file each.

use k8s_openapi::api::networking::v1::{
    IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR,
};

use crate::resource::{Resource, Typed};

mod ingress;
mod ingress_class;
pub mod ip_address;
mod network_policy;
pub mod service_cidr;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<Ingress>::NEW,
    &Typed::<IngressClass>::NEW,
    &Typed::<IPAddress>::NEW,
    &Typed::<NetworkPolicy>::NEW,
    &Typed::<ServiceCIDR>::NEW,
];
