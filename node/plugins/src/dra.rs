//! Dynamic resource allocation on this node: drivers prepare the devices of a pod's ResourceClaims.
//! It follows upstream's `pkg/kubelet/cm/dra`.
//!
//! The node keeps a *record* of the claims in the file `claims.json`. A claim is added before its
//! drivers are called, and removed after they have unprepared it, so that a crash never leaves a
//! prepared claim that is missing from the record (ADR 25). Operations on one claim are serialized.

mod client;
pub(crate) mod driver;
pub(crate) mod error;
mod prepare;
pub(crate) mod references;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::pod_resources;
use caravel_node_state::api::Api;
use caravel_node_state::events::Events;
use caravel_node_state::record::{Record, RecordError};
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::locks::Locks;
use crate::settings::Settings;
use client::Driver;
use error::DraError;

#[derive(Clone)]
pub struct Dra {
    settings: Arc<Settings>,
    api: Api,
    events: Events,
    /// The registered drivers. Several may have the same name, as during a rolling update. Of those
    /// that are listening, the last is used.
    drivers: watch::Sender<Vec<Arc<Driver>>>,
    claims: Arc<Record<Claims>>,
    /// One lock for each claim.
    locks: Locks,
}

/// The recorded claims, by UID.
type Claims = BTreeMap<String, Claim>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Claim {
    namespace: String,
    name: String,
    /// The UIDs of the pods that use the claim on this node.
    pods: BTreeSet<String>,
    /// Every driver that may have prepared something, with the devices that it returned.
    drivers: BTreeMap<String, Vec<Device>>,
    /// The allocated devices that are prepared, as `driver/pool/device`.
    allocation: BTreeSet<String>,
    /// The machine's boot ID at the time when all drivers had prepared the claim. It is `None`
    /// until then.
    prepared_in: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Device {
    /// The claim's requests that the device serves. Empty means all of them.
    requests: Vec<String>,
    pool: String,
    name: String,
    share_id: Option<String>,
    /// The device's Container Device Interface (CDI) names.
    cdi: Vec<String>,
}

impl Dra {
    pub fn open(settings: &Settings, api: Api, events: Events) -> Result<Self, RecordError> {
        Ok(Self {
            settings: Arc::new(settings.clone()),
            api,
            events,
            drivers: watch::Sender::default(),
            claims: Arc::new(open_record(&settings.data_dir)?),
            locks: Locks::default(),
        })
    }

    pub fn is_used_by(&self, pod_uid: &str) -> bool {
        self.claims
            .lock()
            .values()
            .any(|claim| claim.pods.contains(pod_uid))
    }

    /// The container's claims, each with the devices that are meant for this container.
    pub(crate) fn of_container(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<pod_resources::Claim>, DraError> {
        container_claims(&self.claims.lock(), pod, container)
    }
}

fn container_claims(
    claims: &Claims,
    pod: &Pod,
    container: &Container,
) -> Result<Vec<pod_resources::Claim>, DraError> {
    let uid = pod.metadata.uid().to_owned();
    let describe = |(name, requests): (String, Vec<String>)| {
        let is_wanted = |claim: &&Claim| claim.name == name && claim.pods.contains(&uid);
        let claim = claims.values().find(is_wanted);
        let claim = claim.filter(|claim| claim.prepared_in.is_some());
        let claim = claim.ok_or_else(|| DraError::NotPrepared(name.clone()))?;
        let mut devices = Vec::new();
        for (driver, all) in &claim.drivers {
            let served = all.iter().filter(|device| device.serves(&requests));
            devices.extend(served.map(|device| device.describe(driver)));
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

impl Device {
    /// Whether the device serves one of `requests`. An empty string in `requests` stands for the
    /// whole claim.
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

fn open_record(data_dir: &Path) -> Result<Record<Claims>, RecordError> {
    Record::open(data_dir.join("claims.json"))
}

pub(crate) fn check_record(data_dir: &Path) -> Result<(), RecordError> {
    open_record(data_dir).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_container_gets_its_devices_from_a_record_written_by_an_earlier_release() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/plugins");
        let record = open_record(Path::new(fixtures)).unwrap();
        // In the fixture, `gpu-0` serves the request `first`, `gpu-1` serves `second`, and `link`
        // serves every request. Only the pod `pod-uid` uses the claim.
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
            let found = container_claims(
                &record.lock(),
                &pod,
                &pod.spec.as_ref().unwrap().containers[0],
            );
            let found = found.map_err(|error| error.to_string());
            let names = found.map(|claims| {
                Vec::from_iter(claims[0].devices.iter().map(|device| &*device.name)).join(" ")
            });
            assert_eq!(names.as_deref().map_err(String::as_str), expected);
        }
    }
}
