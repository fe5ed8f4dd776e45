//! The controllers of Deployments, ReplicaSets, ReplicationControllers, DaemonSets and
//! StatefulSets, and their shared code.

pub mod adoption;
pub mod backoff;
#[cfg(test)]
mod case_tests;
pub mod daemon_set;
pub mod deployment;
pub mod history;
pub mod member;
pub mod pods;
pub mod progress;
pub mod ranking;
pub mod replica_set;
pub mod replication_controller;
pub mod revision;
pub mod scaling;
pub mod stateful_set;
pub mod template;
