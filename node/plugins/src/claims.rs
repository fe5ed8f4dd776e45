//! Reads a pod's PersistentVolumeClaims, with the volumes that they are bound to.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_node_state::api::{Api, code};
use caravel_volumes::{Claimed, needs};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

use crate::api_error::ApiError;

#[derive(Debug, thiserror::Error)]
#[error("failed to get {kind} \"{name}\": {source}")]
pub struct ClaimError {
    kind: &'static str,
    name: String,
    source: ApiError,
}

/// Returns the claims by name. Claims and volumes that do not exist are omitted.
pub async fn of_pod(api: &Api, pod: &Pod) -> Result<BTreeMap<String, Claimed>, ClaimError> {
    let namespace = pod.metadata.namespace();
    let mut found = BTreeMap::new();
    let claim_names = needs(pod).claims;
    for name in claim_names {
        let claims = api.namespaced::<PersistentVolumeClaim>(namespace);
        let claim = none_if_not_found(
            "persistentvolumeclaim",
            &name,
            api.request(claims.get(&name)).await,
        )?;
        let Some(claim) = claim else { continue };
        let bound = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.clone())
            .filter(|volume| !volume.is_empty());
        let volume = match bound {
            Some(volume) => {
                let volumes = caravel_client::Api::<PersistentVolume>::all(api.client());
                none_if_not_found(
                    "persistentvolume",
                    &volume,
                    api.request(volumes.get(&volume)).await,
                )?
            }
            None => None,
        };
        let claimed = Claimed {
            claim: Arc::new(claim),
            volume: volume.map(Arc::new),
        };
        found.insert(name, claimed);
    }
    Ok(found)
}

fn none_if_not_found<K>(
    kind: &'static str,
    name: &str,
    response: kube::Result<K>,
) -> Result<Option<K>, ClaimError> {
    match response {
        Ok(object) => Ok(Some(object)),
        Err(error) if code(&error) == Some(404) => Ok(None),
        Err(error) => Err(ClaimError {
            kind,
            name: name.to_owned(),
            source: error.into(),
        }),
    }
}
