//! Keeps what is in line with what was asked for: deployments, replica sets, jobs, garbage, namespaces, definitions of kinds,
//! endpoints, service accounts, nodes, events; and asks for more or fewer pods ([`autoscaling`], a loop of its own).
//!
//! One loop runs every controller, only on the leader and under its epoch; each controller is a pure
//! `reconcile(&Cluster, key, context) -> Plan` and a row in [`CONTROLLERS`]. Behaviour, messages and reasons are
//! those of upstream's kube-controller-manager.

pub mod action;
pub mod api_service;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod cluster;
pub mod controller;
pub mod deferred;
pub mod devices;
pub mod event_expiry;
pub mod events;
mod execution;
pub mod executor;
pub mod extension;
pub mod extension_servers;
pub mod fake;
pub mod flow_control;
pub mod garbage;
pub mod identity;
pub mod namespace;
pub mod network;
pub mod node;
mod offload;
pub mod outcomes;
pub mod ownership;
pub mod policy;
#[cfg(test)]
mod property_tests;
mod queue;
pub mod recorder;
mod revision_clock;
pub mod runner;
#[cfg(test)]
mod scale_tests;
pub mod selectors;
pub mod settings;
pub mod storage;
pub mod summary;
#[cfg(test)]
mod tenant_tests;
#[cfg(test)]
mod testing;
mod time_index;
mod wakes;
pub mod workload;

pub use action::{Action, Deletion, Note, Operation, Plan, Propagation};
pub use cluster::Cluster;
pub use controller::{Controller, ReconcileContext};
pub use events::EventRecord;
pub use executor::{Applied, Executor};
pub use identity::account_token::Signer;
pub use network::kubernetes::{ApiService, Server};
pub use outcomes::{Attempt, Outcomes, Verb};
pub use runner::run;
pub use settings::Settings;

/// Every controller, in the order in which they start.
pub static CONTROLLERS: &[Controller] = &[
    namespace::CONTROLLER,
    extension::names::CONTROLLER,
    extension::cleanup::CONTROLLER,
    identity::service_account::CONTROLLER,
    identity::account_token::CONTROLLER,
    identity::root_ca::CONTROLLER,
    identity::cluster_roles::CONTROLLER,
    workload::deployment::CONTROLLER,
    workload::replica_set::CONTROLLER,
    workload::replication_controller::CONTROLLER,
    workload::daemon_set::CONTROLLER,
    workload::stateful_set::CONTROLLER,
    batch::job::CONTROLLER,
    batch::untracked::CONTROLLER,
    batch::cron_job::CONTROLLER,
    batch::ttl::CONTROLLER,
    network::endpoints::CONTROLLER,
    network::slices::CONTROLLER,
    network::mirroring::CONTROLLER,
    network::kubernetes::CONTROLLER,
    network::service_cidr::CONTROLLER,
    network::load_balancer::CONTROLLER,
    network::ingress::CONTROLLER,
    network::ingress_problems::CONTROLLER,
    node::cidr::CONTROLLER,
    node::health::CONTROLLER,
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
    garbage::CONTROLLER,
    extension_servers::CONTROLLER,
    event_expiry::CONTROLLER,
];
