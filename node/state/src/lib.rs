//! The state that the components of a node's daemon share, as small cloneable handles. A
//! *component* is one of the daemon's long-running tasks, and takes only the handles that it uses.

pub mod annotations;
pub mod api;
pub mod changes;
pub mod connectivity;
pub mod connector;
pub mod events;
pub mod feed;
pub mod health;
pub mod heartbeat;
pub mod machine;
pub mod metrics;
pub mod phrases;
pub mod pods;
pub mod record;
pub mod reflector;
pub mod socket;
