//! Accessors for an object's name, namespace and UID that return the empty string for an absent
//! field, as in Go.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub trait ObjectMetaExt {
    fn name(&self) -> &str;
    /// Empty for a cluster-scoped object.
    fn namespace(&self) -> &str;
    fn uid(&self) -> &str;
}

impl ObjectMetaExt for ObjectMeta {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or_default()
    }

    fn uid(&self) -> &str {
        self.uid.as_deref().unwrap_or_default()
    }
}
