//! Helpers that the custom and external metrics APIs share. They convert a query's result to
//! quantities, and build the APIs' errors. Upstream:
//! sigs.k8s.io/custom-metrics-apiserver/pkg/provider.

use caravel_adapter::promql::Sample;
use caravel_adapter::{Adapter, MetricRegistry, QueryError};
use caravel_api::quantity::Quantity;
use caravel_api::selector::{Operator, Selector};
use caravel_api::{ApiError, time};
use caravel_gather::Progress;
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// The `Retry-After` of a response with the status 429.
const RETRY_AFTER_SECONDS: i32 = 60;

/// Formats a value as a quantity, truncated to thousandths as upstream does. Returns `None` for NaN
/// and for a value out of range, because a missing value is safer than a wrong one.
#[allow(clippy::cast_possible_truncation, clippy::cast_precision_loss)]
pub(crate) fn quantity(value: f64) -> Option<String> {
    let milli = (value * 1000.0).trunc();
    if milli.is_nan() || milli.abs() >= i64::MAX as f64 {
        return None;
    }
    Some(Quantity::from_milli(milli as i64).canonical())
}

/// Returns the time at which the sample was scraped. If the sample combines several pods, this is
/// the time of the oldest scrape.
pub(crate) fn timestamp(sample: &Sample) -> String {
    let age = i64::try_from(sample.age_ms).unwrap_or(i64::MAX);
    let at = time::now().as_millisecond().saturating_sub(age);
    time::rfc3339(jiff::Timestamp::from_millisecond(at).unwrap_or_default())
}

pub(crate) fn not_found(metric: &str, object: &str) -> ApiError {
    ApiError {
        message: format!("the server could not find the metric {metric} for {object}"),
        ..ApiError::not_found_in("", object, metric)
    }
}

/// The error for a metric whose value is not a valid quantity, such as NaN.
pub(crate) fn no_number(metric: &str, object: &str, value: f64) -> ApiError {
    ApiError {
        message: format!(
            "the metric {metric} for {object} is {value}: its series have no usable value"
        ),
        ..ApiError::not_found_in("", object, metric)
    }
}

pub(crate) fn failed(error: &QueryError) -> ApiError {
    match error {
        QueryError::NotYet => ApiError::unavailable(error.to_string()),
        QueryError::TooMany(_) | QueryError::TooLarge => {
            ApiError::too_many_requests(error.to_string(), RETRY_AFTER_SECONDS)
        }
        QueryError::Bad(_) | QueryError::Prometheus(_) => {
            tracing::warn!(%error, "a metric's query failed");
            ApiError::internal(format!("unable to fetch metrics: {error}"))
        }
    }
}

/// Returns the list of available metrics, or 503 if it is not known yet.
pub(crate) fn registry(
    adapter: &Adapter,
    progress: &Progress,
) -> Result<Arc<MetricRegistry>, ApiError> {
    // If the metrics come from the nodes, a new leader must scrape the nodes first. If the metrics
    // come from a Prometheus server, they are available at once.
    if adapter.nodes().is_some() && !progress.is_known() {
        return Err(ApiError::unavailable(
            "this server has just become the leader and is still scraping the nodes; try again in a few seconds",
        ));
    }
    adapter
        .registry()
        .map_err(|why| ApiError::unavailable(format!("cannot list the available metrics: {why}")))
}

/// Converts the request's `metricLabelSelector` to the JSON of a `LabelSelector`.
pub(crate) fn selector(selector: &Selector) -> Value {
    if selector.is_empty() {
        return Value::Null;
    }
    let (mut labels, mut expressions) = (Map::new(), Vec::new());
    for requirement in &selector.requirements {
        let operator = match requirement.operator {
            Operator::Equals => {
                labels.insert(requirement.key.clone(), json!(requirement.values.first()));
                continue;
            }
            Operator::In => "In",
            Operator::NotIn | Operator::NotEquals => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            // PromQL cannot express these operators, so the request has already been rejected.
            Operator::GreaterThan | Operator::LessThan => continue,
        };
        let mut expression = json!({"key": requirement.key, "operator": operator});
        if !requirement.values.is_empty() {
            expression["values"] = json!(requirement.values);
        }
        expressions.push(expression);
    }
    let mut out = Map::new();
    if !labels.is_empty() {
        out.insert("matchLabels".into(), labels.into());
    }
    if !expressions.is_empty() {
        out.insert("matchExpressions".into(), expressions.into());
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_become_quantities_unless_out_of_range() {
        for (value, expected) in [
            (501.484, Some("501484m")),
            (100.0, Some("100")),
            (0.0004, Some("0")),
            (-1.5, Some("-1500m")),
            (2_000_000.0, Some("2M")),
            (f64::NAN, None),
            (f64::INFINITY, None),
            (1e17, None),
        ] {
            assert_eq!(quantity(value).as_deref(), expected, "{value}");
        }
    }

    #[test]
    fn a_selector_becomes_match_labels_and_expressions() {
        let convert = |text| selector(&Selector::parse(text).unwrap());
        assert_eq!(convert(""), Value::Null);
        assert_eq!(
            convert("a=b,c in (d),!e"),
            json!({"matchLabels": {"a": "b"}, "matchExpressions": [
                {"key": "c", "operator": "In", "values": ["d"]}, {"key": "e", "operator": "DoesNotExist"}]})
        );
    }
}
