//! A fake of the autoscaler's [`Api`] for tests, backed by an in-memory store. It computes `scale`
//! subresources from the stored objects, and serves metrics from responses that the test sets.
//!
//! A request for a metric named `hanging` never returns.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use caravel_api::{ApiError, ResourceType, kinds};
use caravel_store::{Epoch, Store};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::api::Api;
use crate::fake::FakeExecutor;

pub struct FakeApi {
    store: Store,
    /// Writes objects to `store`.
    executor: Arc<FakeExecutor>,
    /// The responses by path prefix. The longest matching prefix wins.
    pub responses: Mutex<BTreeMap<String, Value>>,
    /// The replica counts that were written to targets, in order.
    pub written_replicas: Mutex<Vec<i64>>,
}

impl FakeApi {
    pub fn new(store: Store, executor: Arc<FakeExecutor>) -> Arc<Self> {
        Arc::new(Self {
            store,
            executor,
            responses: Mutex::default(),
            written_replicas: Mutex::default(),
        })
    }

    pub fn set_response(&self, path: &str, response: Value) {
        self.responses.lock().insert(path.to_owned(), response);
    }

    pub fn executor(&self) -> &FakeExecutor {
        &self.executor
    }

    /// The object that a scale path refers to.
    fn object(&self, path: &str) -> Result<Value, ApiError> {
        let parts: Vec<&str> = path.split('/').collect();
        let [
            "",
            root,
            rest @ ..,
            "namespaces",
            namespace,
            plural,
            name,
            "scale",
        ] = parts.as_slice()
        else {
            return Err(ApiError::no_such_resource());
        };
        let (group, version) = match (*root, rest) {
            ("api", [version]) => ("", *version),
            ("apis", [group, version]) => (*group, *version),
            _ => return Err(ApiError::no_such_resource()),
        };
        let has_scale =
            |resource_type: &&'static ResourceType| resource_type.subresource("scale").is_some();
        let resource_type = kinds::by_resource(group, version, plural).filter(has_scale);
        let resource_type = resource_type.ok_or_else(ApiError::no_such_resource)?;
        let entry = self
            .store
            .snapshot()
            .entry(&resource_type.key(namespace, name));
        let entry = entry.ok_or_else(|| ApiError::not_found(resource_type, name))?;
        serde_json::from_slice(&entry.json).map_err(ApiError::internal)
    }
}

#[async_trait]
impl Api for FakeApi {
    async fn get(&self, path: &str) -> Result<Value, ApiError> {
        if path.ends_with("/scale") {
            let object = self.object(path)?;
            let labels = object["spec"]["selector"]["matchLabels"]
                .as_object()
                .into_iter()
                .flatten();
            let labels =
                labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()));
            let replicas = &object["spec"]["replicas"];
            return Ok(json!({
                "metadata": object["metadata"],
                "spec": {"replicas": replicas},
                "status": {"replicas": replicas, "selector": labels.collect::<Vec<_>>().join(",")},
            }));
        }
        if path.contains("/hanging?") {
            return std::future::pending().await;
        }
        let responses = self.responses.lock();
        // The map is sorted, so of all the prefixes of `path`, the longest comes last.
        let found = responses
            .iter()
            .rev()
            .find(|(prefix, _)| path.starts_with(prefix.as_str()));
        found
            .map(|(_, response)| response.clone())
            .ok_or_else(ApiError::no_such_resource)
    }

    async fn put(&self, _: Epoch, path: &str, scale: &Value) -> Result<(), ApiError> {
        let mut object = self.object(path)?;
        object["spec"]["replicas"] = scale["spec"]["replicas"].clone();
        object["metadata"]["annotations"] = scale["metadata"]["annotations"].clone();
        if let Some(replicas) = scale["spec"]["replicas"].as_i64() {
            self.written_replicas.lock().push(replicas);
        }
        self.executor.put(&object).await.map(|_| ())
    }
}
