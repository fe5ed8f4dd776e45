//! Reports the rates of the requests that the Ingress proxy passes to a namespace's Services.
//!
//! The UI cannot use the custom metrics API for this. The default roles may not read it, since it also has whatever
//! pods expose, and it has no rate for a pair of a route and a Service.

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
    /// `service`, `code`, and one of `ingress`, `httproute` and `grpcroute`, unless the route is in another namespace.
    labels: BTreeMap<String, String>,
    per_second: f64,
}

/// The highest rates first. `namespace` must be a valid name.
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

/// The Services whose requests all got a 5xx response.
pub(super) async fn failing_services(
    adapter: &Adapter,
    turns: &FairSemaphore<String>,
    namespace: Option<&str>,
) -> Result<BTreeSet<ObjectName>, ApiError> {
    let _turn = turns
        .acquire(&namespace.unwrap_or_default().to_owned())
        .await;
    let mut only_errors = BTreeMap::new();
    for rate in query(adapter, namespace, "namespace,service,code").await? {
        let label = |name: &str| rate.labels.get(name).map_or("", String::as_str);
        let service = ObjectName::new(label("namespace"), label("service"));
        *only_errors.entry(service).or_insert(true) &= label("code").starts_with('5');
    }
    only_errors.retain(|_, is_failing| *is_failing);
    Ok(only_errors.into_keys().collect())
}

/// Rates of 0 are left out.
async fn query(
    adapter: &Adapter,
    namespace: Option<&str>,
    labels: &str,
) -> Result<Vec<Rate>, ApiError> {
    // The same windows as in the default rules of custom metrics.
    let window = adapter.nodes().map_or("2m", |_| "1m");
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
        // The error's text is for the operator of that Prometheus, and not for tenants.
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
