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
    /// Accounts for the memory of request bodies.
    pub inbox: Arc<Inbox>,
    /// Accounts for the memory of responses that clients have not read yet.
    pub outbox: Arc<Outbox>,
}

/// Serves `/metrics`.
pub(crate) fn serve(sources: &Sources) -> Result<Response<Body>, ApiError> {
    let mut text = sources.registry.text().map_err(ApiError::internal)?;
    text.extend(
        crate::forwarding::aggregation::metrics::unavailable(&sources.store.snapshot()).bytes(),
    );
    let mut memory_gauges = String::new();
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
        caravel_exporter::text::family(&mut memory_gauges, name, "gauge", help);
        memory_gauges += &format!("{name} {bytes}\n");
    }
    text.extend(memory_gauges.bytes());
    Ok(respond::plain(
        StatusCode::OK,
        caravel_exporter::TEXT,
        text.into(),
    ))
}

/// Serves `/metrics/state`: the state of objects, with the metric names of kube-state-metrics.
pub(crate) async fn state(store: &Store) -> Result<Response<Body>, ApiError> {
    let text = caravel_state::page(store).await?;
    Ok(respond::plain(
        StatusCode::OK,
        caravel_exporter::TEXT,
        text.into(),
    ))
}
