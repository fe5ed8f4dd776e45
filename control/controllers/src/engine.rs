//! The machinery that all controllers share.
//!
//! - A *key* is the namespace and name that a controller reconciles. It usually identifies one
//!   object.
//! - A *wake* maps a changed object to the keys to reconcile, as an informer's event handler does
//!   in client-go.
//! - A *plan* is the result of one reconcile: a list of *actions* (writes), and an optional time to
//!   reconcile again.
//! - The *executor* applies an action through the API server. An action that fails is *refused*.
//! - The *outcomes* of a plan, mainly the errors of its refused actions, are passed to the next
//!   reconcile of the same key.
//!
//! ```text
//! pod web-x is deleted
//!   -> wakes:      its ReplicaSet's key, default/web, is queued for the ReplicaSet controller
//!   -> reconciler: reconcile(snapshot, default/web) returns the plan [create pod web-*, update status]
//!   -> executor:   applies both actions; the key's next reconcile waits until a snapshot has them
//! ```

pub mod controller;
pub mod events;
mod leadership;
pub mod metrics;
pub(crate) mod offload;
pub mod pacer;
pub mod panics;
pub mod progress;
pub mod queue;
mod reconciler;
pub mod recorder;
pub(crate) mod revision_clock;
pub mod runner;
pub(crate) mod wakes;
pub mod writes;
