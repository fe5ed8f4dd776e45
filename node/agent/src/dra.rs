//! Dynamic resource allocation on this node: drivers prepare the devices of a pod's ResourceClaims. Follows `pkg/kubelet/cm/dra`.
//!
//! A claim is recorded before its drivers are called, and forgotten after they have unprepared it (ADR 25). Operations on one claim take
//! turns.

mod client;
pub(crate) mod driver;
pub(crate) mod prepare;
pub(crate) mod references;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::pod_resources;
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::plugins::Locks;
use crate::plugins::record::Record;
use client::Driver;

pub(crate) struct Dra {
    /// The last one of a name that answers counts: during an update, two pods of a driver may be registered.
    drivers: watch::Sender<Vec<Arc<Driver>>>,
    /// By UID.
    claims: Record<BTreeMap<String, Claim>>,
    turns: Locks,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Claim {
    namespace: String,
    name: String,
    /// UIDs of the pods that use it here.
    pods: BTreeSet<String>,
    /// Every driver that may have prepared something, with the devices that it named.
    drivers: BTreeMap<String, Vec<Device>>,
    /// `driver/pool/device` of the allocation that is prepared.
    allocation: BTreeSet<String>,
    /// The boot in which all of them had prepared it.
    prepared_in: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Device {
    /// Empty if it serves every request of the claim.
    requests: Vec<String>,
    pool: String,
    name: String,
    share_id: Option<String>,
    cdi: Vec<String>,
}

impl Dra {
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            drivers: watch::Sender::default(),
            claims: Record::open(data_dir.join("claims.json"))?,
            turns: Locks::default(),
        })
    }

    pub fn is_used_by(&self, pod_uid: &str) -> bool {
        (self.claims.lock().values()).any(|it| it.pods.contains(pod_uid))
    }

    /// The container's claims, each with the devices that are meant for this container.
    pub fn of_container(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<pod_resources::Claim>, String> {
        let uid = pod.metadata.uid().to_owned();
        let claims = self.claims.lock();
        let describe = |(name, requests): (String, Vec<String>)| {
            let is_it = |it: &&Claim| it.name == name && it.pods.contains(&uid);
            let claim = claims.values().find(is_it);
            let claim = claim.filter(|it| it.prepared_in.is_some());
            let claim = claim.ok_or_else(|| format!("ResourceClaim {name} is not prepared"))?;
            let mut devices = Vec::new();
            for (driver, all) in &claim.drivers {
                let served = all.iter().filter(|it| it.serves(&requests));
                devices.extend(served.map(|it| it.describe(driver)));
            }
            Ok(pod_resources::Claim {
                name,
                namespace: claim.namespace.clone(),
                devices,
            })
        };
        let wanted = references::of_container(pod, container)?;
        wanted.into_iter().map(describe).collect()
    }
}

impl Device {
    /// An empty request is the whole claim.
    fn serves(&self, requests: &[String]) -> bool {
        let is_for = |wanted: &String| wanted.is_empty() || self.requests.contains(wanted);
        self.requests.is_empty() || requests.iter().any(is_for)
    }

    fn describe(&self, driver: &str) -> pod_resources::claim::Device {
        let cdi = self.cdi.iter().cloned();
        pod_resources::claim::Device {
            cdi: cdi.map(|name| pod_resources::claim::Cdi { name }).collect(),
            driver: driver.to_owned(),
            pool: self.pool.clone(),
            name: self.name.clone(),
            share_id: self.share_id.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_container_gets_the_devices_of_its_requests_from_the_released_record() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/plugins");
        let dra = Dra::open(Path::new(fixtures)).unwrap();
        for (uid, request, expected) in [
            ("pod-uid", None, Ok("gpu-0 gpu-1 link")),
            ("pod-uid", Some("first"), Ok("gpu-0 link")),
            ("pod-uid", Some("other"), Ok("link")),
            ("stranger", None, Err("ResourceClaim gpus is not prepared")),
        ] {
            let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": {
                "resourceClaims": [{"name": "own", "resourceClaimName": "gpus"}],
                "containers": [{"name": "c", "resources": {"claims": [{"name": "own", "request": request}]}}],
            }}))
            .unwrap();
            let found = dra.of_container(&pod, &pod.spec.as_ref().unwrap().containers[0]);
            let names =
                found.map(|it| Vec::from_iter(it[0].devices.iter().map(|it| &*it.name)).join(" "));
            assert_eq!(names.as_deref().map_err(String::as_str), expected);
        }
    }
}
