//! Registers and calls the node's CSI drivers, device plugins and DRA drivers, and records the
//! volumes and devices that they have set up.
//!
//! [`Csi`], [`Devices`] and [`Dra`] are cloneable handles. Each keeps a *record*, a JSON file in
//! the data directory that lists what is set up. Opening a handle reads that file and does nothing
//! else. The crate's background tasks do not count towards the node's readiness, because a failing
//! plugin must not make the node NotReady.

mod api_error;
mod authority;
pub mod claims;
mod csi;
mod devices;
mod dra;
mod locks;
mod preflight;
mod registration;
#[cfg(test)]
mod restart_tests;
mod settings;
mod socket;
mod watcher;

pub use api_error::ApiError;
pub use authority::AuthorityRewriter;
pub use csi::Csi;
pub use csi::error::CsiError;
pub use devices::Devices;
pub use devices::cdi::{CdiError, SpecError};
pub use devices::edits::Edits;
pub use devices::error::DeviceError;
pub use dra::Dra;
pub use dra::error::{DraError, UnusableClaim};
pub use dra::references::is_provided_by_claim;
pub use preflight::check_records;
pub use settings::Settings;
pub use socket::RpcError;
pub use watcher::PluginWatcher;
