//! The API objects that pods refer to: ConfigMaps, Secrets, tokens, PersistentVolumeClaims and
//! registry credentials.

pub(crate) mod cache;
pub(crate) mod claims;
pub(crate) mod credentials;
pub(crate) mod watch_manager;
