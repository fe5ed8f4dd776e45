//! Looks up the Secrets, ConfigMaps and Services that ServiceMonitors and PodMonitors refer to,
//! within one namespace of a datastore snapshot.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;

use caravel_api::{Kind, Selector};
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Service};

use crate::error::Cause;
use crate::port;
use crate::reference::{Namespace, Source, is_mirror};

/// The most bytes of objects that the monitors of one namespace may decode each time that the
/// scrape targets are computed.
const MAX_DECODED_BYTES: usize = 32 << 20;

/// One namespace of a snapshot, as that namespace's monitors may read it.
pub(crate) struct StoredNamespace<'a> {
    pub snapshot: &'a Snapshot,
    pub namespace: &'a str,
    /// The bytes of objects that have been decoded for this namespace's monitors so far.
    pub decoded_bytes: &'a Cell<usize>,
}

impl StoredNamespace<'_> {
    fn get<K: Kind>(&self, name: &str) -> Result<Option<Arc<K>>, Cause> {
        let key = K::resource_type().key(self.namespace, name);
        let entry = self.snapshot.entry(&key);
        entry.map(|entry| self.decode(&entry)).transpose()
    }

    fn decode<K: Kind>(&self, entry: &Arc<Entry>) -> Result<Arc<K>, Cause> {
        self.decoded_bytes
            .set(self.decoded_bytes.get() + entry.json.len());
        if self.decoded_bytes.get() > MAX_DECODED_BYTES {
            let limit_mib = MAX_DECODED_BYTES >> 20;
            return Err(
                format!("the namespace's monitors refer to more than {limit_mib} MiB").into(),
            );
        }
        // Discard the decoder's error, because it could quote a Secret.
        let decoded = entry.decode().ok();
        decoded.ok_or_else(|| "the object cannot be decoded".into())
    }
}

impl Namespace for StoredNamespace<'_> {
    fn name(&self) -> &str {
        self.namespace
    }

    fn value(&self, source: Source, name: &str, key: &str) -> Result<Option<Vec<u8>>, Cause> {
        Ok(match source {
            Source::Secret => self
                .get::<Secret>(name)?
                .and_then(|secret| Some(secret.data.as_ref()?.get(key)?.0.clone())),
            Source::ConfigMap => self
                .get::<ConfigMap>(name)?
                .and_then(|map| Some(map.data.as_ref()?.get(key)?.clone().into_bytes())),
        })
    }

    /// Returns the address of a ready pod behind a port of the Service, found by the Service's
    /// selector. EndpointSlices are not used, because a tenant can write any address into them.
    /// Mirror pods are skipped, because a node chooses their namespace and labels.
    fn backend(&self, service: &str, port: u16) -> Result<Option<SocketAddr>, Cause> {
        let service = self.get::<Service>(service)?;
        let Some(spec) = service.as_ref().and_then(|service| service.spec.as_ref()) else {
            return Ok(None);
        };
        let labels = spec.selector.as_ref().filter(|labels| !labels.is_empty());
        let mut ports = spec.ports.iter().flatten();
        let port = ports.find(|service_port| service_port.port == i32::from(port));
        let (Some(selector), Some(port)) = (labels.map(Selector::from_map), port) else {
            return Ok(None);
        };
        let pods = Pod::resource_type().prefix(Some(self.namespace));
        for entry in self.snapshot.list(&pods) {
            if !selector.matches(&entry.meta.labels) {
                continue;
            }
            let pod = self.decode::<Pod>(entry)?;
            let address = || {
                let ip = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
                let number = port::target_port_of(port, &pod)?.number;
                Some(SocketAddr::new(ip, number.try_into().ok()?))
            };
            let is_usable = caravel_pod::status::is_ready(&pod) && !is_mirror(&pod);
            if is_usable && let Some(address) = address() {
                return Ok(Some(address));
            }
        }
        Ok(None)
    }
}
