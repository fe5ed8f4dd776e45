//! Controllers that delete: garbage collection, namespace deletion and the expiry of Events.

pub mod event_expiry;
pub mod extension_servers;
pub mod garbage;
pub mod namespace;
