//! Accounts for what writes consume: the datastore's space, and the namespaces' ResourceQuotas.

pub mod datastore_quota;
pub mod resource_quota;
