//! Reports the rates of the requests that the Ingress proxy passes to a namespace's Services.
//!
//! The web UI cannot use the custom metrics API for this, for two reasons. The default RBAC roles
//! have no access to that API, because it also serves whatever metrics pods expose. And the API has
//! no rate for one route's requests to one Service.
//!
//! The [`Adapter`] evaluates PromQL queries, either in a Prometheus server or on the metrics that
//! it gathers from the nodes.

use caravel_adapter::promql::Value;
use caravel_adapter::{Adapter, QueryError};
use caravel_api::{ApiError, ObjectName};
use caravel_host::fair::FairSemaphore;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

const MAX_REPORTED: usize = 5000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Rate {
    /// The labels `service` and `code`. If the route is in the Service's namespace, the label
    /// `ingress`, `httproute` or `grpcroute` has the route's name.
    labels: BTreeMap<String, String>,
    per_second: f64,
}

/// Returns the namespace's rates, highest first. `namespace` must be a valid name.
pub(super) async fn report(adapter: &Adapter, namespace: &str) -> Result<Vec<Rate>, ApiError> {
    let mut rates = query(
        adapter,
        Some(namespace),
        "service,code,ingress,httproute,grpcroute",
    )
    .await?;
    rates.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    rates.truncate(MAX_REPORTED);
    Ok(rates)
}

/// Returns the Services whose requests all got a 5xx response. `None` means all namespaces.
pub(super) async fn failing_services(
    adapter: &Adapter,
    permits: &FairSemaphore<String>,
    namespace: Option<&str>,
) -> Result<BTreeSet<ObjectName>, ApiError> {
    let _permit = permits
        .acquire(&namespace.unwrap_or_default().to_owned())
        .await;
    let mut only_errors = BTreeMap::new();
    for rate in query(adapter, namespace, "namespace,service,code").await? {
        let label = |name: &str| rate.labels.get(name).map_or("", String::as_str);
        let service = ObjectName::new(label("namespace"), label("service"));
        let is_failing = only_errors.entry(service).or_insert(true);
        if !label("code").starts_with('5') {
            *is_failing = false;
        }
    }
    only_errors.retain(|_, is_failing| *is_failing);
    Ok(only_errors.into_keys().collect())
}

/// Returns the request rates, summed by the comma-separated `labels`. Rates of 0 are left out.
async fn query(
    adapter: &Adapter,
    namespace: Option<&str>,
    labels: &str,
) -> Result<Vec<Rate>, ApiError> {
    // As in the default rules of custom metrics, the window is two minutes with Prometheus as the
    // source, and one minute with the nodes.
    let window = adapter.nodes().map_or("2m", |_| "1m");
    // Without a namespace, the matcher is `namespace!=""`, which selects all namespaces.
    let operator = namespace.map_or("!=", |_| "=");
    let namespace = namespace.unwrap_or_default();
    let query = format!(
        "sum(rate(caravel_ingress_requests_total{{namespace{operator}{namespace:?}}}[{window}])) by ({labels})"
    );
    let samples = match adapter.query(namespace, &query).await {
        Ok(Value::Vector(samples)) => samples,
        Ok(Value::Number(_)) => Vec::new(),
        Err(error @ (QueryError::TooMany(_) | QueryError::TooLarge)) => {
            return Err(ApiError::too_many_requests(error.to_string(), 60));
        }
        // Hide the error's text from tenants. It is meant for the operator of the Prometheus
        // server.
        Err(QueryError::Prometheus(error)) => {
            tracing::debug!(%error, "the query of request rates failed");
            return Err(ApiError::unavailable("the query to Prometheus failed"));
        }
        Err(error) => return Err(ApiError::unavailable(error.to_string())),
    };
    let samples = samples.into_iter().filter(|sample| sample.value > 0.0);
    Ok(samples
        .map(|sample| Rate {
            labels: sample.labels,
            per_second: sample.value,
        })
        .collect())
}
