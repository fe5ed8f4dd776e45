//! The commands for credentials: certificates, kubeconfigs and join tokens.

pub mod certificate;
pub mod kubeconfig;
pub mod token;
