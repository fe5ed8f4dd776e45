//! The old installation on this machine: its service, containers, network rules and volumes. Every action can be repeated.

pub mod containers;
pub mod findings;
pub mod network;
mod pre_stop;
mod program;
pub mod service;
pub mod volumes;
