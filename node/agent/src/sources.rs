//! Where pods come from: the API server and static manifests.

pub(crate) mod bound;
pub(crate) mod static_pods;
