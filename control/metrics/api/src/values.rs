//! What custom and external metrics have in common: a query's result as quantities, and the errors of both APIs.
//! Upstream: sigs.k8s.io/custom-metrics-apiserver/pkg/provider.

use caravel_adapter::promql::Sample;
use caravel_adapter::{Adapter, Catalogue, QueryError};
use caravel_api::quantity::Quantity;
use caravel_api::selector::{Operator, Selector};
use caravel_api::{ApiError, time};
use caravel_gather::Progress;
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// In thousandths, as upstream. None for what is no number, or none that fits: no value is better than a wrong one.
pub(crate) fn quantity(value: f64) -> Option<String> {
    let milli = (value * 1000.0).trunc();
    // Where every whole number still has a place in both.
    #[allow(clippy::cast_possible_truncation, clippy::cast_precision_loss)]
    let fits = milli.abs() < i64::MAX as f64;
    #[allow(clippy::cast_possible_truncation)]
    fits.then(|| Quantity::from_milli(milli as i64).canonical())
}

/// When the pods were read whose series are in a value.
pub(crate) fn timestamp(sample: &Sample) -> String {
    let age = i64::try_from(sample.age_ms).unwrap_or(i64::MAX);
    let at = time::now().as_millisecond().saturating_sub(age);
    time::rfc3339(jiff::Timestamp::from_millisecond(at).unwrap_or_default())
}

pub(crate) fn not_found(metric: &str, of: &str) -> ApiError {
    ApiError {
        message: format!("the server could not find the metric {metric} for {of}"),
        ..ApiError::not_found_in("", of, metric)
    }
}

/// A value that is there and says nothing.
pub(crate) fn no_number(metric: &str, of: &str, value: f64) -> ApiError {
    ApiError {
        message: format!(
            "the metric {metric} for {of} is {value}: its series have no usable value"
        ),
        ..ApiError::not_found_in("", of, metric)
    }
}

pub(crate) fn failed(error: &QueryError) -> ApiError {
    match error {
        QueryError::NotYet => ApiError::unavailable(error.to_string()),
        QueryError::TooMany(_) | QueryError::TooLarge => {
            ApiError::too_many_requests(error.to_string(), 60)
        }
        QueryError::Bad(_) | QueryError::Prometheus(_) => {
            tracing::warn!(%error, "a metric's query failed");
            ApiError::internal(format!("unable to fetch metrics: {error}"))
        }
    }
}

/// The metrics that there are, once that is known.
pub(crate) fn catalogue(
    adapter: &Adapter,
    progress: &Progress,
) -> Result<Arc<Catalogue>, ApiError> {
    // A Prometheus knows at once; nodes have to be asked first.
    if adapter.nodes().is_some() && !progress.is_known() {
        return Err(ApiError::unavailable(
            "this server has just become the leader and is still scraping the nodes; try again in a few seconds",
        ));
    }
    adapter
        .catalogue()
        .map_err(|why| ApiError::unavailable(format!("cannot list the available metrics: {why}")))
}

/// The metric's own selector, in the form of an object.
pub(crate) fn selector(selector: &Selector) -> Value {
    if selector.is_empty() {
        return Value::Null;
    }
    let (mut labels, mut expressions) = (Map::new(), Vec::new());
    for one in &selector.requirements {
        let operator = match one.operator {
            Operator::Equals => {
                labels.insert(one.key.clone(), json!(one.values.first()));
                continue;
            }
            Operator::In => "In",
            Operator::NotIn | Operator::NotEquals => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            // Refused before: PromQL has no words for them.
            Operator::GreaterThan | Operator::LessThan => continue,
        };
        let mut expression = json!({"key": one.key, "operator": operator});
        if !one.values.is_empty() {
            expression["values"] = json!(one.values);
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
    fn quantities() {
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
    fn selectors() {
        let of = |text| selector(&Selector::parse(text).unwrap());
        assert_eq!(of(""), Value::Null);
        assert_eq!(
            of("a=b,c in (d),!e"),
            json!({"matchLabels": {"a": "b"}, "matchExpressions": [
                {"key": "c", "operator": "In", "values": ["d"]}, {"key": "e", "operator": "DoesNotExist"}]})
        );
    }
}
