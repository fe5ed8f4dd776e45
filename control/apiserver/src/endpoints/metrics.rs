//! `/metrics` and `/metrics/state`: the series of this server, and those of the cluster's objects.

use crate::connection::body::Body;
use crate::connection::inbox::Inbox;
use crate::connection::outbox::Outbox;
use crate::encoding::respond;
use caravel_api::ApiError;
use caravel_exporter::Registry;
use caravel_store::Store;
use http::{Response, StatusCode};
use std::sync::Arc;

/// The inputs of `/metrics`.
pub(crate) struct Sources {
    pub registry: Registry,
    pub store: Store,
    pub inbox: Arc<Inbox>,
    pub outbox: Arc<Outbox>,
}

/// Serves `/metrics`.
pub(crate) fn serve(sources: &Sources) -> Result<Response<Body>, ApiError> {
    let mut text = sources.registry.text().map_err(ApiError::internal)?;
    text.extend(crate::aggregation::metrics::unavailable(&sources.store.snapshot()).bytes());
    let mut pools = String::new();
    for (name, help, bytes) in [
        (
            "caravel_request_body_bytes",
            "Memory of the requests that are arriving or waiting.",
            sources.inbox.bytes(),
        ),
        (
            "caravel_unread_response_bytes",
            "Memory of the responses that clients have yet to read.",
            sources.outbox.bytes(),
        ),
    ] {
        caravel_exporter::text::family(&mut pools, name, "gauge", help);
        pools += &format!("{name} {bytes}\n");
    }
    text.extend(pools.bytes());
    Ok(respond::plain(
        StatusCode::OK,
        caravel_exporter::TEXT,
        text.into(),
    ))
}

/// The state of objects, under the names of kube-state-metrics.
pub(crate) async fn state(store: &Store) -> Result<Response<Body>, ApiError> {
    let text = caravel_state::page(store).await?;
    Ok(respond::plain(
        StatusCode::OK,
        caravel_exporter::TEXT,
        text.into(),
    ))
}
