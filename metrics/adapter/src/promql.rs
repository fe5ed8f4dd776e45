//! The part of PromQL that is worked out here, over the windows that nodes keep: what `metricsQuery` of rules for autoscaling
//! is made of. A real Prometheus gets its queries as they are and needs none of this.
//!
//! What is not in [`Query`] is refused by name when rules are read, so that no query fails later for its form.
//! Upstream: github.com/prometheus/prometheus/promql.

mod evaluate;
mod parse;
mod rate;

use caravel_scrape::wire::Want;
use caravel_scrape::{NAME, Selector};

pub use evaluate::{Labels, Lookup, Sample, SelectedSeries, Value, evaluate};

/// Why text is no query, or none that is worked out here.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadQuery(pub String);

/// A calculation.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    Number(f64),
    /// The newest value of each series.
    Series(Selector),
    /// A function of what each series was within so many milliseconds.
    Over(Function, Selector, u64),
    Aggregate(Aggregate, Grouping, Box<Query>),
    Arithmetic(Operator, Box<Query>, Box<Query>),
    /// `a > b`: the series of `a` for which that holds.
    Above(Box<Query>, Box<Query>),
    /// `a or b`: the series of `a`, and those of `b` with other labels.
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

impl Query {
    /// # Errors
    /// Text that is no query, or one that is not worked out here.
    pub fn parse(text: &str) -> Result<Self, BadQuery> {
        parse::query(text)
    }

    /// `http_requests_total{namespace!=""}`
    ///
    /// # Errors
    /// Text that is none.
    pub fn selector(text: &str) -> Result<Selector, BadQuery> {
        parse::selector(text)
    }

    /// The series that must be at hand.
    pub fn wants(&self) -> Vec<Want> {
        let mut wants = Vec::new();
        self.selectors(&mut |selector| {
            let exactly = |label| selector.exactly(label).unwrap_or_default().to_owned();
            // A client's own selector may name another namespace beside its own; no series is in both.
            let mut conditions = selector.0.iter().filter(|one| one.label == "namespace");
            if selector
                .exactly("namespace")
                .is_some_and(|named| conditions.any(|one| !one.matches(named)))
            {
                return;
            }
            wants.push(Want {
                series: exactly(NAME),
                namespace: exactly("namespace"),
            });
        });
        wants
    }

    /// Farthest look back, in milliseconds.
    pub fn range_ms(&self) -> u64 {
        match self {
            Self::Number(_) | Self::Series(_) => 0,
            Self::Over(_, _, range) => *range,
            Self::Aggregate(_, _, of) => of.range_ms(),
            Self::Arithmetic(_, left, right) | Self::Above(left, right) | Self::Or(left, right) => {
                left.range_ms().max(right.range_ms())
            }
        }
    }

    /// Whether `label` is asked for by name, to choose series or to group them.
    pub fn mentions(&self, label: &str) -> bool {
        let mut found = false;
        self.selectors(&mut |selector| found |= selector.0.iter().any(|one| one.label == label));
        found || self.groups_by(label)
    }

    fn groups_by(&self, label: &str) -> bool {
        match self {
            Self::Aggregate(_, Grouping::By(labels), of) => {
                labels.iter().any(|by| by == label) || of.groups_by(label)
            }
            Self::Aggregate(_, _, of) => of.groups_by(label),
            Self::Arithmetic(_, left, right) | Self::Above(left, right) | Self::Or(left, right) => {
                left.groups_by(label) || right.groups_by(label)
            }
            Self::Number(_) | Self::Series(_) | Self::Over(..) => false,
        }
    }

    fn selectors(&self, see: &mut impl FnMut(&Selector)) {
        match self {
            Self::Number(_) => {}
            Self::Series(selector) | Self::Over(_, selector, _) => see(selector),
            Self::Aggregate(_, _, of) => of.selectors(see),
            Self::Arithmetic(_, left, right) | Self::Above(left, right) | Self::Or(left, right) => {
                left.selectors(see);
                right.selectors(see);
            }
        }
    }
}
