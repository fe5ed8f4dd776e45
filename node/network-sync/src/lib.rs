//! The node's network components, which reconcile the kernel with the cluster's objects through `caravel-network`.
//!
//! A *component* is a named loop that the daemon supervises. The kernel's state outlives the
//! components: one that restarts leaves that state in place until it can replace it completely.
//!
//! The daemon creates one [`Network`], and starts it in this order:
//!
//! 1. [`Network::prepare_cni`], and then the three `cni_*` components and [`Network::standalone_network`].
//! 2. [`Network::observe_uplink`], and then the registration of the Node. Static pods use [`Standalone`] if that takes long.
//! 3. [`require_probe`], and then the reflectors and all other components.
//!
//! The tasks that run pods use [`OpenedNetwork`], [`Cni`], [`Policies`] and
//! [`Network::rules_changed`]. A simulation passes `fake::no_interfaces` in step 2, and replaces
//! the `fake::REPLACED` components with `Network::fake`.

mod cni;
mod components;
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
pub use cni::{Cni, PORT_MAPPINGS, attached};
pub use components::{Inputs, Network};
pub use links::uplink::{ListInterfaces, host_interfaces};
pub use policies::{CoverError, Policies};
pub use readiness::require_probe;
pub use settings::{CniConfig, NetworkMode, Settings};
pub use shared::bridge::OpenedNetwork;
pub use shared::residents::Residents;
pub use standalone::Standalone;
pub use standalone::saved::SavedNetwork;
