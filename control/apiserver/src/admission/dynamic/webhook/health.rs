//! Serves `/debug/webhooks`, which tells `caravel doctor` whether this server can call each
//! admission and conversion webhook.
//!
//! The handler opens a TLS connection to each webhook and sends no review. A webhook that accepts
//! connections but fails its calls is reported with the error of its latest call.

use crate::admission::dynamic::Dynamic;
use crate::outbound::Outbound;
use crate::outbound::webhook::Client;
use caravel_api::ApiError;
use caravel_registry::admissionregistration::client_config::of_conversion;
use caravel_registry::extension::custom;
use futures::StreamExt;
use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use serde_json::{Value, json};
use std::time::Duration;

const MAX_CONCURRENT_CALLS: usize = 64;
/// How long after a failed call its error is still reported. An older error says little about the
/// webhook's present state.
const MAX_ERROR_AGE: Duration = Duration::from_secs(300);

pub(crate) async fn report(dynamic: &Dynamic) -> Result<Value, ApiError> {
    let snapshot = dynamic.store.snapshot();
    let mut probes = Vec::new();
    let configuration = dynamic
        .configuration
        .current(&snapshot)?
        .unwrap_or_default();
    for hook in configuration
        .mutating
        .webhooks
        .iter()
        .chain(&configuration.validating.webhooks)
    {
        let kind = if hook.mutating {
            "MutatingWebhookConfiguration"
        } else {
            "ValidatingWebhookConfiguration"
        };
        let failure = hook
            .failure
            .lock()
            .clone()
            .filter(|(at, _)| at.elapsed() < MAX_ERROR_AGE);
        let item = json!({
            "kind": kind,
            "name": hook.configuration,
            "webhook": hook.spec.name,
            "failurePolicy": hook.spec.failure_policy,
            "error": failure.map(|(_, why)| why),
        });
        probes.push(probe(
            &dynamic.outbound,
            hook.spec.client_config.clone(),
            item,
        ));
    }
    for resource_type in snapshot.catalog().stored() {
        let webhook = custom::rules(resource_type).and_then(custom::Rules::conversion_webhook);
        if let Some(config) = webhook.and_then(|webhook| webhook.client_config.as_ref()) {
            let item = json!({"kind": "CustomResourceDefinition", "name": resource_type.group_resource(), "error": null});
            probes.push(probe(&dynamic.outbound, of_conversion(config), item));
        }
    }
    let items: Vec<Value> = futures::stream::iter(probes)
        .buffered(MAX_CONCURRENT_CALLS)
        .collect()
        .await;
    Ok(json!({ "items": items }))
}

/// Connects to a webhook, and returns its report entry `item`. If the connection fails, that error
/// replaces the entry's `error`.
async fn probe(outbound: &Outbound, config: WebhookClientConfig, mut item: Value) -> Value {
    let connected = match Client::new(&config) {
        Ok(client) => client
            .backend
            .connect(outbound)
            .await
            .map(drop)
            .map_err(|error| client.explain(error)),
        Err(why) => Err(why),
    };
    if let Err(why) = connected {
        item["error"] = why.into();
    }
    item
}
