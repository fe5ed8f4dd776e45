//! The subset of PromQL that the metrics adapter evaluates on its own, over the samples that nodes
//! have scraped from their pods. The subset covers the usual `metricsQuery` of prometheus-adapter's
//! rules. This module is not used if the metrics come from a real Prometheus.
//!
//! Anything that [`Query`] cannot express is rejected when the rules are loaded, so that no query
//! fails later because of its syntax. Upstream: github.com/prometheus/prometheus/promql.

mod evaluate;
mod parse;
mod quantile;
mod rate;

use std::cmp::Ordering;

use caravel_scrape::wire::Want;
use caravel_scrape::{NAME, Selector};

pub use evaluate::{Labels, Lookup, Sample, SelectedSeries, Value, evaluate};

/// A query is invalid, or uses an unsupported feature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadQuery(pub String);

/// A parsed PromQL expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    Number(f64),
    /// An instant vector selector: the newest value of each series.
    Series(Selector),
    /// A function over a range, such as `rate(x[1m])`. The range is in milliseconds.
    RangeFunction(Function, Selector, u64),
    Aggregate(Aggregate, Grouping, Box<Query>),
    Arithmetic(Operator, Box<Query>, Box<Query>),
    /// `histogram_quantile(0.95, a)`
    Quantile(f64, Box<Query>),
    /// `a > b` or `a == b`: the series of `a` for which the comparison holds.
    Comparison(Ordering, Box<Query>, Box<Query>),
    /// `a or b`: the series of `a`, plus those of `b` whose labels match none in `a`.
    Or(Box<Query>, Box<Query>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    Rate,
    InstantRate,
    Increase,
    Average,
    Maximum,
    Minimum,
    Sum,
}

impl Function {
    const NAMES: [(&'static str, Self); 7] = [
        ("rate", Self::Rate),
        ("irate", Self::InstantRate),
        ("increase", Self::Increase),
        ("avg_over_time", Self::Average),
        ("max_over_time", Self::Maximum),
        ("min_over_time", Self::Minimum),
        ("sum_over_time", Self::Sum),
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aggregate {
    Sum,
    Average,
    Maximum,
    Minimum,
    Count,
}

impl Aggregate {
    const NAMES: [(&'static str, Self); 5] = [
        ("sum", Self::Sum),
        ("avg", Self::Average),
        ("max", Self::Maximum),
        ("min", Self::Minimum),
        ("count", Self::Count),
    ];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grouping {
    By(Vec<String>),
    Without(Vec<String>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

/// Whether the selector's matchers for `namespace` contradict each other, so that it matches
/// nothing. One can come from the request's path, and another from the client's label selector.
fn has_contradictory_namespaces(selector: &Selector) -> bool {
    let Some(namespace) = selector.exactly("namespace") else {
        return false;
    };
    selector
        .0
        .iter()
        .any(|matcher| matcher.label == "namespace" && !matcher.matches(namespace))
}

impl Query {
    /// # Errors
    /// The text is not a valid query, or uses an unsupported feature.
    pub fn parse(text: &str) -> Result<Self, BadQuery> {
        parse::query(text)
    }

    /// Parses a series selector such as `http_requests_total{namespace!=""}`.
    ///
    /// # Errors
    /// The text is not a valid selector.
    pub fn selector(text: &str) -> Result<Selector, BadQuery> {
        parse::selector(text)
    }

    /// Lists the series that must be gathered to evaluate the query.
    pub fn wants(&self) -> Vec<Want> {
        let mut wants = Vec::new();
        self.selectors(&mut |selector| {
            // The value that an `=` matcher requires of a label, or else the empty string.
            let exactly = |label| selector.exactly(label).unwrap_or_default().to_owned();
            if has_contradictory_namespaces(selector) {
                return;
            }
            wants.push(Want {
                series: exactly(NAME),
                namespace: exactly("namespace"),
            });
        });
        wants
    }

    /// The longest range in the query, in milliseconds.
    pub fn range_ms(&self) -> u64 {
        match self {
            Self::Number(_) | Self::Series(_) => 0,
            Self::RangeFunction(_, _, range) => *range,
            Self::Aggregate(_, _, inner) | Self::Quantile(_, inner) => inner.range_ms(),
            Self::Arithmetic(_, left, right)
            | Self::Comparison(_, left, right)
            | Self::Or(left, right) => left.range_ms().max(right.range_ms()),
        }
    }

    /// Whether the query names `label` in a selector or in a `by` clause.
    pub fn mentions(&self, label: &str) -> bool {
        let mut found = false;
        self.selectors(&mut |selector| {
            found |= selector.0.iter().any(|matcher| matcher.label == label)
        });
        found || self.groups_by(label)
    }

    fn groups_by(&self, label: &str) -> bool {
        match self {
            Self::Aggregate(_, Grouping::By(labels), inner) => {
                labels.iter().any(|by| by == label) || inner.groups_by(label)
            }
            Self::Aggregate(_, _, inner) | Self::Quantile(_, inner) => inner.groups_by(label),
            Self::Arithmetic(_, left, right)
            | Self::Comparison(_, left, right)
            | Self::Or(left, right) => left.groups_by(label) || right.groups_by(label),
            Self::Number(_) | Self::Series(_) | Self::RangeFunction(..) => false,
        }
    }

    fn selectors(&self, visit: &mut impl FnMut(&Selector)) {
        match self {
            Self::Number(_) => {}
            Self::Series(selector) | Self::RangeFunction(_, selector, _) => visit(selector),
            Self::Aggregate(_, _, inner) | Self::Quantile(_, inner) => inner.selectors(visit),
            Self::Arithmetic(_, left, right)
            | Self::Comparison(_, left, right)
            | Self::Or(left, right) => {
                left.selectors(visit);
                right.selectors(visit);
            }
        }
    }
}
