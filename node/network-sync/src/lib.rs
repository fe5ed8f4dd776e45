//! The node's network components, which reconcile the kernel with the cluster's objects through `caravel-network`.
//!
//! A *component* is a named loop that the daemon supervises. The kernel's state outlives the
//! components. A component that restarts leaves that state in place until it has enough data to
//! replace all of it.
//!
//! The daemon creates one [`Network`], and starts it in this order:
//!
//! 1. It calls [`Network::prepare_cni`], and then starts the three `cni_*` components and
//!    [`Network::standalone_network`].
//! 2. It calls [`Network::observe_uplink`], and then registers the Node. If registration is slow,
//!    static pods get their network from [`Standalone`], which needs no API server.
//! 3. It calls [`require_probe`], which delays readiness until the network's first probe succeeds.
//!    It then starts the reflectors and all other components.
//!
//! The tasks that run pods use [`OpenedNetwork`], [`Cni`], [`Policies`] and
//! [`Network::rules_changed`]. A simulation passes `fake::no_interfaces` in step 2, and runs
//! `Network::fake` instead of the components that `fake::REPLACED` lists.

mod cni;
mod components;
mod conntrack;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fake;
mod links;
mod peers;
mod policies;
mod readiness;
mod services;
mod settings;
mod shared;
mod standalone;

pub use cni::datapath::DatapathError;
pub use cni::{Cni, PORT_MAPPINGS, primary_and_secondary};
pub use components::{Inputs, Network};
pub use links::uplink::{ListInterfaces, host_interfaces};
pub use policies::{CoverError, Policies};
pub use readiness::require_probe;
pub use settings::{CniConfig, NetworkMode, Settings};
pub use shared::bridge::OpenedNetwork;
pub use shared::residents::Residents;
pub use standalone::Standalone;
pub use standalone::saved::SavedNetwork;
