//! A reference from a ServiceMonitor or PodMonitor to a key of a Secret or ConfigMap in the same
//! namespace.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;

use crate::error::{Cause, MonitorError};
use crate::fields::Fields;

/// The size limit of a referenced value. Values are limited because a node receives a copy of the
/// value with every scrape target that uses it.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// Looks up objects in one monitor's namespace.
pub(crate) trait Namespace {
    fn name(&self) -> &str;

    /// Returns `None` if the object or its key does not exist.
    fn value(&self, source: Source, name: &str, key: &str) -> Result<Option<Vec<u8>>, Cause>;

    /// Returns the address of a ready pod behind a port of a Service.
    fn backend(&self, service: &str, port: u16) -> Result<Option<SocketAddr>, Cause>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Secret,
    ConfigMap,
}

pub(crate) struct Reference {
    /// The reference's field path for errors, such as `spec.endpoints[0].basicAuth.password`.
    path: String,
    source: Source,
    selector: KeySelector,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct KeySelector {
    name: String,
    key: String,
}

impl Reference {
    /// Takes a reference to a Secret out of `fields`, which is one JSON object in the monitor.
    /// Returns `None` if `field` is not set.
    pub fn secret(fields: &mut Fields, field: &str) -> Result<Option<Self>, MonitorError> {
        Self::read(fields, field, Source::Secret)
    }

    /// Like [`Self::secret`], for a field with either the member `secret` or `configMap`.
    pub fn secret_or_config_map(
        fields: &mut Fields,
        field: &str,
    ) -> Result<Option<Self>, MonitorError> {
        let mut either = fields.take_object(field)?;
        let secret = Self::secret(&mut either, "secret")?;
        let config_map = Self::read(&mut either, "configMap", Source::ConfigMap)?;
        if secret.is_some() && config_map.is_some() {
            return Err(fields.invalid(field, "must not have both secret and configMap"));
        }
        Ok(secret.or(config_map))
    }

    fn read(
        fields: &mut Fields,
        field: &str,
        source: Source,
    ) -> Result<Option<Self>, MonitorError> {
        let selector: KeySelector = fields.take(field)?;
        // A missing field gives an empty selector.
        if selector.name.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            path: format!("{}.{field}", fields.path),
            source,
            selector,
        }))
    }

    /// The resource and the name of the referenced object.
    pub fn object(&self) -> (&'static str, String) {
        let resource = match self.source {
            Source::Secret => "secrets",
            Source::ConfigMap => "configmaps",
        };
        (resource, self.selector.name.clone())
    }

    pub fn value(&self, namespace: &dyn Namespace) -> Result<Vec<u8>, MonitorError> {
        let KeySelector { name, key } = &self.selector;
        match namespace.value(self.source, name, key) {
            Ok(Some(value)) if value.len() <= MAX_VALUE_BYTES => Ok(value),
            Ok(Some(_)) => Err(self.invalid(format!("longer than {MAX_VALUE_BYTES} bytes"))),
            Ok(None) => Err(self.invalid(format!(
                "the namespace has no {:?} {name:?} with the key {key:?}",
                self.source
            ))),
            Err(cause) => Err(self.invalid(cause)),
        }
    }

    /// Returns the referenced value, or an empty one if there is no reference.
    pub fn optional(
        reference: Option<&Self>,
        namespace: &dyn Namespace,
    ) -> Result<Vec<u8>, MonitorError> {
        reference.map_or(Ok(Vec::new()), |reference| reference.value(namespace))
    }

    pub fn invalid(&self, cause: impl Into<Cause>) -> MonitorError {
        MonitorError::field(&self.path, cause)
    }
}

/// Whether this is a mirror pod, which must never be sent a referenced value. A node chooses the
/// namespace and labels of its mirror pods, so the node could otherwise obtain any monitor's
/// credentials.
pub(crate) fn is_mirror(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.contains_key("kubernetes.io/config.mirror"))
}
