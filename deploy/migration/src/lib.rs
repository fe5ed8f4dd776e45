//! Moves a k3s or kubeadm cluster to Caravel on the same machines, and back (ADR 102).
//!
//! [`steps`] has the order. [`cluster`] reads and judges the old cluster's objects, [`settings`] its configuration, and [`machine`] acts
//! on one of its machines. Nothing here reads flags or prints.

pub mod cluster;
pub mod installation;
pub mod journal;
pub mod machine;
pub mod report;
pub mod settings;
pub mod steps;
