//! The parts of `caravel doctor` that examine API objects, such as workloads, Ingresses and webhooks.

pub mod add_ons;
pub mod api_services;
pub mod ingress_classes;
pub mod objects;
pub mod site_certificates;
pub mod unsupported;
pub mod webhooks;
