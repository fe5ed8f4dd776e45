//! The validating phase of admission: runs the policies, and then all webhooks in parallel. If
//! several webhooks deny the request, the error comes from the first one in configuration order.

use super::configuration::{Phase, Webhook};
use super::request::{NewAndOld, Request};
use super::{policy, webhook};
use caravel_api::ApiError;
use futures::StreamExt;
use std::sync::Arc;

/// The maximum number of concurrent webhook calls for one write.
const MAX_CONCURRENT_CALLS: usize = 32;

pub(super) async fn validate(
    request: &Request<'_>,
    phase: &Phase,
    objects: &Arc<NewAndOld>,
) -> Result<(), ApiError> {
    policy::validation::validate(request, &phase.policies, objects).await?;
    let mut calls = Vec::new();
    for hook in &phase.webhooks {
        if let Some(objects) = webhook::objects_if_matched(request, hook, objects).await? {
            calls.push(call(request, hook, objects, calls.len()));
        }
    }
    let results: Vec<_> = futures::stream::iter(calls)
        .buffered(MAX_CONCURRENT_CALLS)
        .collect()
        .await;
    results.into_iter().collect()
}

async fn call(
    request: &Request<'_>,
    hook: &Webhook,
    objects: Arc<NewAndOld>,
    index: usize,
) -> Result<(), ApiError> {
    // The last argument names the call in audit annotations. Validation has only one round.
    webhook::call(request, hook, &objects, &format!("round_0_index_{index}"))
        .await
        .map(drop)
}
