//! Acts on the k3s or kubeadm installation on this machine during a migration to Caravel: its
//! service, containers, network rules and volumes. Every action is idempotent.

pub mod containers;
pub mod findings;
pub mod network;
mod pre_stop;
mod program;
pub mod service;
pub mod volumes;
