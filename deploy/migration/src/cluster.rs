//! The API objects of the k3s or kubeadm cluster that is migrated to Caravel. These modules export
//! them, decide which are carried over, and block writes during the export.

pub mod api;
pub mod changes;
pub mod credentials;
pub mod export;
pub mod findings;
pub mod freeze;
mod helm;
pub mod object;
pub mod proof;
pub mod selection;
