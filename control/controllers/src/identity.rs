//! The controllers of default ServiceAccounts, token Secrets, the root CA's ConfigMap and
//! aggregated ClusterRoles.

pub mod account_token;
pub mod bootstrap_token;
pub mod certificates;
pub mod cluster_roles;
pub mod kubeadm;
pub mod root_ca;
pub mod service_account;
