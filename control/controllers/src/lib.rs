//! The built-in controllers, which reconcile the cluster's state with its objects' specs:
//! workloads, Jobs, garbage collection, namespaces, CRDs, endpoints, service accounts, nodes,
//! storage and more. The HorizontalPodAutoscaler has its own loop ([`autoscaling`]).
//!
//! One engine runs every controller, and only on the leader. Each write carries the leader's Raft
//! term (the *epoch*), so the write is refused once another server has become the leader.
//!
//! A controller is an entry in [`CONTROLLERS`] and a pure function
//! `reconcile(&Cluster, key, context) -> Plan`, where the plan lists the writes to make. Behaviour,
//! messages and reasons are those of kube-controller-manager.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod autoscaling;
pub mod batch;
pub mod cleanup;
pub mod cluster;
pub mod devices;
pub mod engine;
pub mod extension;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fake;
pub mod identity;
mod names;
pub mod network;
pub mod node;
pub mod policy;
pub mod query;
pub mod settings;
pub mod storage;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod workload;

pub use cluster::Cluster;
pub use engine::controller::{Controller, ReconcileContext};
pub use engine::events::EventRecord;
pub use engine::runner::run;
pub use engine::writes::action::{Action, Deletion, Operation, Plan, Propagation, WriteEvents};
pub use engine::writes::executor::{Applied, Executor};
pub use engine::writes::outcomes::{Attempt, Outcomes, Verb};
pub use engine::writes::payload::Payload;
pub use extension::api_service;
pub use identity::account_token::Signer;
pub use identity::certificates;
pub use network::discovery::kubernetes::{ApiService, Server};
pub use policy::flow_control;
pub use settings::Settings;

/// Every controller, in the order in which they start.
pub static CONTROLLERS: &[Controller] = &[
    cleanup::namespace::CONTROLLER,
    extension::names::CONTROLLER,
    extension::cleanup::CONTROLLER,
    identity::service_account::CONTROLLER,
    identity::account_token::CONTROLLER,
    identity::root_ca::CONTROLLER,
    identity::cluster_roles::CONTROLLER,
    identity::bootstrap_token::SIGNER,
    identity::bootstrap_token::CLEANER,
    identity::kubeadm::CONTROLLER,
    workload::deployment::CONTROLLER,
    workload::replica_set::CONTROLLER,
    workload::replication_controller::CONTROLLER,
    workload::daemon_set::CONTROLLER,
    workload::stateful_set::CONTROLLER,
    batch::job::CONTROLLER,
    batch::untracked::CONTROLLER,
    batch::cron_job::CONTROLLER,
    batch::ttl::CONTROLLER,
    network::discovery::endpoints::CONTROLLER,
    network::discovery::slices::CONTROLLER,
    network::discovery::mirroring::CONTROLLER,
    network::discovery::kubernetes::CONTROLLER,
    network::service_cidr::CONTROLLER,
    network::load_balancer::CONTROLLER,
    network::gateway::CONTROLLER,
    network::ingress::CONTROLLER,
    network::ingress_problems::CONTROLLER,
    node::cidr::CONTROLLER,
    node::health::CONTROLLER,
    node::fencing::CONTROLLER,
    node::taint_eviction::CONTROLLER,
    node::pod_gc::CONTROLLER,
    node::terminated_pods::CONTROLLER,
    storage::claim::CONTROLLER,
    storage::volume::CONTROLLER,
    storage::attach::CONTROLLER,
    storage::ephemeral::CONTROLLER,
    storage::protection::CLAIMS,
    storage::protection::VOLUMES,
    devices::pod_claims::CONTROLLER,
    devices::release::CONTROLLER,
    devices::eviction::CONTROLLER,
    policy::quota::CONTROLLER,
    policy::disruption_budget::CONTROLLER,
    policy::stale_disruption::CONTROLLER,
    certificates::signing::CONTROLLER,
    certificates::cleaner::SIGNING_REQUESTS,
    certificates::cleaner::POD_REQUESTS,
    flow_control::CONTROLLER,
    storage::migration::CONTROLLER,
    policy::type_checking::CONTROLLER,
    api_service::CONTROLLER,
    cleanup::garbage::CONTROLLER,
    cleanup::extension_servers::CONTROLLER,
    cleanup::event_expiry::CONTROLLER,
];
