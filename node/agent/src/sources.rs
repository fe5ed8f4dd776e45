//! Where pods and the objects that they use come from: the API server and static manifests.

pub(crate) mod api;
pub(crate) mod bound;
pub(crate) mod claims;
pub(crate) mod credentials;
pub(crate) mod objects;
pub(crate) mod policy_feed;
pub(crate) mod static_pods;
pub(crate) mod verified_images;
pub(crate) mod watch_manager;
