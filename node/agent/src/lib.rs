//! The node daemon: runs the pods that are bound to this machine and tells the API server how they fare.
//!
//! One actor per pod: observe, decide (`pod::plan`, pure), do. Containers outlive this daemon; a restarted one finds
//! them in the runtime's state directory and goes on. Runs no pod but those of the API server and of its own manifests.
//! Behaviour, reasons and messages follow the kubelet's.

mod admission;
mod api;
mod bound;
mod claims;
mod closed;
mod conditions;
mod config;
mod credentials;
mod drain;
mod env;
mod events;
mod eviction;
mod expand;
mod followed;
mod grpc_health;
mod handler;
mod health;
mod hosts;
mod image_collection;
mod lease;
mod machine;
mod network;
mod node;
mod node_status;
mod objects;
mod pod;
mod pods;
mod qos;
mod reload;
pub mod rotation;
mod run;
mod scraping;
mod server;
mod service_health;
mod shutdown;
mod spec;
mod static_pods;
mod tasks;
mod termination;
mod trusting;
mod world;

pub use admission::Sysctls;
pub use closed::close_directories;
pub use config::{Manifests, NodeConfig};
pub use drain::Drain;
pub use eviction::policy::{Amount, EvictionPolicy, Signal};
pub use image_collection::ImageThresholds;
pub use pods::{ContainerView, PodView, Pods};
pub use run::{run, run_with};
