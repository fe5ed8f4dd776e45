//! Moves a k3s or kubeadm cluster to Caravel on the same machines, and back (ADR 102).
//!
//! [`steps`] lists the steps in order. [`cluster`] exports and checks the old cluster's objects,
//! [`settings`] converts its configuration, and [`machine`] acts on one of its machines. Nothing
//! here reads flags or prints.

pub mod cluster;
pub mod installation;
pub mod journal;
pub mod machine;
pub mod report;
pub mod settings;
pub mod steps;
