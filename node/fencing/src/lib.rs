//! The node's half of fencing. A *fenced* pod has opted in to run only while its node keeps
//! renewing its Lease. If the node becomes unreachable, the pod is therefore known to have stopped,
//! and can safely run on another node (ADR 90).
//!
//! The daemon's [`Ledger`] turns each renewal into a *deadline* for each fenced pod. If the
//! deadline passes, an [`Enforcer`] outside the daemon stops the pod. The control plane's leader
//! waits longer than that before it *revokes* the pod, which deletes it and frees its volumes for
//! another node. With the default settings:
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
