//! The node's half of fencing: a pod that opts in runs only while the node renews its Lease (ADR 90).
//!
//! The daemon's [`Ledger`] turns each renewal into a *deadline* for each fenced pod. A pod's *term*
//! is valid until its deadline. An [`Enforcer`] outside the daemon then stops the pod. The leader
//! waits longer than that before it *revokes* the pod, which frees its volumes for another node.
//! With the default settings:
//!
//! ```text
//!  0.0 s   the node sends its last successful renewal
//! 14.5 s   the deadline passes, and an enforcer kills the pod
//! 20.0 s   the earliest time at which the leader may revoke the pod
//! ```
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod enforcer;
mod ledger;
mod settings;

pub use enforcer::Enforcer;
#[cfg(feature = "test-hooks")]
pub use enforcer::fake::FakeEnforcer;
pub use ledger::{Ledger, Permit, Renewal};
pub use settings::Settings;
