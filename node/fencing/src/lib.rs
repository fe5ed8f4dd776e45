//! The node's half of fencing: a pod that opts in runs only while the node renews its Lease (ADR 90).
//!
//! The daemon's [`Ledger`] turns renewals into a deadline for each pod. An [`Enforcer`] outside the daemon stops a pod at its deadline.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod enforcer;
mod ledger;
mod settings;

pub use enforcer::Enforcer;
#[cfg(feature = "test-hooks")]
pub use enforcer::fake::FakeEnforcer;
pub use ledger::{Ledger, Permit, Renewal};
pub use settings::Settings;
