//! The rates of the requests that the Ingress proxy passes to a namespace's Services. The default roles may not read custom metrics,
//! which also hold whatever pods expose, and those have no rate for a pair of a route and a Service.

use caravel_adapter::promql::Value;
use caravel_adapter::{Adapter, QueryError};
use caravel_api::ApiError;
use serde::Serialize;
use std::collections::BTreeMap;

const MAX_REPORTED: usize = 5000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Rate {
    /// `service`, `code`, and one of `ingress`, `httproute` and `grpcroute`, unless the route is in another namespace.
    labels: BTreeMap<String, String>,
    per_second: f64,
}

/// The highest rates first; those of 0 are left out. `namespace` must be a valid name.
pub(super) async fn report(adapter: &Adapter, namespace: &str) -> Result<Vec<Rate>, ApiError> {
    // As the default rules of custom metrics.
    let window = adapter.nodes().map_or("2m", |_| "1m");
    let query = format!(
        "sum(rate(caravel_ingress_requests_total{{namespace={namespace:?}}}[{window}])) by (service,code,ingress,httproute,grpcroute)"
    );
    let samples = match adapter.query(namespace, &query).await {
        Ok(Value::Vector(samples)) => samples,
        Ok(Value::Number(_)) => Vec::new(),
        Err(error @ (QueryError::TooMany(_) | QueryError::TooLarge)) => {
            return Err(ApiError::too_many_requests(error.to_string(), 60));
        }
        // Its text is for the operator of that Prometheus, and not for tenants.
        Err(QueryError::Prometheus(error)) => {
            tracing::debug!(%error, "the query of request rates failed");
            return Err(ApiError::unavailable("the query to Prometheus failed"));
        }
        Err(error) => return Err(ApiError::unavailable(error.to_string())),
    };
    let samples = samples.into_iter().filter(|sample| sample.value > 0.0);
    let mut rates = Vec::from_iter(samples.map(|sample| Rate {
        labels: sample.labels,
        per_second: sample.value,
    }));
    rates.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    rates.truncate(MAX_REPORTED);
    Ok(rates)
}
