//! Creates a datastore from another cluster's objects, for `caravel migrate` (ADR 102). The objects
//! bypass admission, and keep their metadata.

use crate::config::ServerConfig;
use crate::datastore::Datastore;
use anyhow::{Context as _, Result};
use caravel_api::key::ROOT;
use caravel_api::{Encoded, Key, kinds};
use caravel_auth::AuthorityPem;
use caravel_store::backup::Backup;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

/// Returns the datastore records for `object`, whose resource is named `plural`. For a Service,
/// there are further records that reserve its cluster IPs and node ports.
///
/// # Errors
/// The object cannot be decoded as its kind, or is too large.
pub fn records(plural: &str, object: &Value) -> Result<Vec<(Key, Encoded)>> {
    let text = |pointer: &str| {
        let found = object.pointer(pointer).and_then(Value::as_str);
        found.unwrap_or_default()
    };
    let (namespace, name) = (text("/metadata/namespace"), text("/metadata/name"));
    let (group, version) = kinds::split_api_version(text("/apiVersion"));
    let Some(resource_type) = kinds::by_resource(group, version, plural) else {
        // A custom resource is stored as it is.
        let parts = [group, plural, namespace, name];
        let parts = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty()));
        let key = Key::from(format!("{ROOT}{}", parts.join("/")));
        return Ok(vec![(key, Encoded::new(object.to_string())?)]);
    };
    let resource = caravel_registry::resource_for(resource_type).context("it is not stored")?;
    // No defaults are applied, because a pod template must stay equal to the copy in its
    // ControllerRevision.
    let decoded = resource.from_value(object.clone())?;
    let json = resource.encode_stored(&*decoded);
    let mut records = vec![(resource_type.key(namespace, name), Encoded::new(json)?)];
    if let Some(service) = decoded.typed::<Service>() {
        records.extend(caravel_apiserver::allocations(service)?);
    }
    Ok(records)
}

/// Replaces the datastore that `config` names, as a restore does. `authority` holds the cluster's
/// CAs, and `revision` is the old cluster's last revision.
///
/// # Errors
/// A server has the datastore open, or the disk fails.
pub fn run(
    config: &ServerConfig,
    authority: AuthorityPem,
    mut records: Vec<(Key, Encoded)>,
    revision: u64,
) -> Result<()> {
    crate::start::create_directories(config)?;
    records.push(crate::authority::record(authority)?);
    let backup = Backup::of_objects(records, revision);
    let new_keys_dir = None;
    let mut ignore_progress = |_: u64| ();
    Datastore::lock(config)?.replace(backup, new_keys_dir, &mut ignore_progress)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_object_keeps_its_metadata_and_gets_the_keys_of_its_kind() {
        let metadata = json!({
            "name": "a", "namespace": "n", "uid": "u", "generation": 3,
            "managedFields": [{"manager": "helm", "operation": "Update"}],
        });
        let spec = json!({"type": "NodePort", "clusterIP": "10.43.0.7", "ports": [{"port": 80, "nodePort": 30080}]});
        for (api_version, kind, plural, keys) in [
            (
                "example.com/v2",
                "Widget",
                "widgets",
                &["example.com/widgets/n/a"][..],
            ),
            (
                "v1",
                "Service",
                "services",
                &[
                    "core/services/n/a",
                    "networking.k8s.io/ipaddresses/10.43.0.7",
                    "caravel/nodeports/30080",
                ],
            ),
        ] {
            let object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec});
            let records = records(plural, &object).unwrap();
            let found = Vec::from_iter(records.iter().map(|(key, _)| &key.as_str()[ROOT.len()..]));
            assert_eq!(found, keys);
            let stored: Value = serde_json::from_slice(&records[0].1.json).unwrap();
            for field in ["uid", "generation", "managedFields"] {
                assert_eq!(stored["metadata"][field], metadata[field], "{kind}");
            }
        }
    }
}
