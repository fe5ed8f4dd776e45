//! The node agent: runs the pods that are bound to this machine, and reports their status to the API server.
//!
//! The agent is a list of *components*, which are named tasks that a supervisor restarts when they
//! fail. Each pod has an *actor*, like the kubelet's pod worker: a task that observes the pod,
//! decides what to do (`pod::plan`, a pure function) and acts. Containers outlive the agent, and
//! a restarted agent recovers them from the runtime. Behaviour, reasons and messages follow the
//! kubelet's.
//!
//! # Layers
//!
//! A module imports only from the layers below its own. `tests/tidy` checks this list.
//!
//! - `agent`, `preflight`: the entry points.
//! - `components`: the list of components, in start-up order.
//! - `assembly`: each component's inputs.
//! - `machine`, `cri`, `https`, `platform`: the Node object, the agent's own APIs, and the outside world.
//! - `sources`: the pods of the API and of static manifests, each of which gets an actor.
//! - `pressure`: eviction and image garbage collection.
//! - `pod`: the lifecycle of one pod.
//! - `admission`, `objects`, `probes`: whether a pod may run, the API objects that it uses, and its probe handlers.
//! - `container`: a container's environment, resources and runtime spec.
//! - `config`: the settings.

mod admission;
mod agent;
mod assembly;
mod components;
mod config;
mod container;
mod cri;
mod https;
mod machine;
mod objects;
mod platform;
mod pod;
pub mod preflight;
mod pressure;
mod probes;
mod sources;

pub use agent::{Agent, run};
pub use assembly::AssemblyError;
pub use caravel_logs::Retention;
pub use caravel_network_sync::{CniConfig, NetworkMode, Residents};
pub use caravel_node_state::pods::{ContainerView, PodView, Pods};
pub use config::allocatable::{Reservation, ReservationError, SystemReserved};
pub use config::daemon::DaemonState;
pub use config::drain::Drain;
pub use config::eviction::{Amount, EvictionPolicy, Signal, ThresholdError};
pub use config::offline::{CachedObjects, OfflineMode};
pub use config::rotation;
pub use config::sysctls::Sysctls;
pub use config::{ImageThresholds, Manifests, NodeConfig};
pub use machine::leftovers::remove_leftovers;
pub use machine::permissions::{PLUGIN_DIRECTORIES, PLUGIN_SOCKETS, restrict_directories};
pub use platform::{NetworkBackend, Platform};
