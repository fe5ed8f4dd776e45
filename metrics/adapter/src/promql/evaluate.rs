//! Evaluates a PromQL [`Query`] over any source of series that implements [`Lookup`].
//!
//! `evaluate_node` recurses over the query's tree. Only its leaves, the selectors, read series.
//! Every inner node transforms the samples of its operands. Times are given as ages: 0 is now.

use std::collections::{BTreeMap, BTreeSet};

use caravel_scrape::{NAME, Selector, is_missing};

use super::quantile::{Bucket, quantile};
use super::rate::{Point, apply_range_function};
use super::{Aggregate, Grouping, Operator, Query};

pub type Labels = BTreeMap<String, String>;

/// A series that a selector matched.
#[derive(Clone, Debug)]
pub struct SelectedSeries<'a> {
    pub labels: Labels,
    /// The age of each value, oldest first.
    pub ages_ms: Vec<u64>,
    pub values: &'a [f64],
}

pub trait Lookup {
    /// Returns the series that match. With `by_service`, a series is returned once for each Service
    /// that selects its pod.
    fn find(&self, selector: &Selector, by_service: bool) -> Vec<SelectedSeries<'_>>;
}

#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub labels: Labels,
    pub value: f64,
    /// The age of the value. If the value combines samples of several pods, it is the age of the
    /// oldest.
    pub age_ms: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Number(f64),
    Vector(Vec<Sample>),
}

pub fn evaluate(query: &Query, lookup: &impl Lookup) -> Value {
    // Several Services may select one pod. Its series are repeated for each Service only if the
    // query uses that label, because a sum would otherwise count the pod more than once.
    let by_service = query.mentions("service");
    evaluate_node(query, &|selector| lookup.find(selector, by_service))
}

fn evaluate_node<'a>(query: &Query, find: &impl Fn(&Selector) -> Vec<SelectedSeries<'a>>) -> Value {
    match query {
        Query::Number(number) => Value::Number(*number),
        Query::Series(selector) => {
            // A series that is missing from the newest scrape has no value.
            let newest = |found: SelectedSeries<'_>| {
                let value = *found.values.last().filter(|value| !is_missing(**value))?;
                let age_ms = *found.ages_ms.last()?;
                Some(Sample {
                    labels: found.labels,
                    value,
                    age_ms,
                })
            };
            Value::Vector(find(selector).into_iter().filter_map(newest).collect())
        }
        Query::RangeFunction(function, selector, range) => {
            let result = |mut found: SelectedSeries<'_>| {
                let newest = *found.ages_ms.last()?;
                // The range ends at the pod's newest scrape, since pods are not all scraped at the
                // same time. For example, the ages 31 s, 16 s and 1 s become 30 s, 15 s and 0 s.
                let points = found.ages_ms.iter().zip(found.values);
                let points = points.map(|(age, value)| (age.saturating_sub(newest), *value));
                let points = points.filter(|(age, value)| age < range && !is_missing(*value));
                let points: Vec<Point> = points.collect();
                found.labels.remove(NAME);
                Some(Sample {
                    labels: found.labels,
                    value: apply_range_function(*function, &points, *range)?,
                    age_ms: newest,
                })
            };
            Value::Vector(find(selector).into_iter().filter_map(result).collect())
        }
        Query::Aggregate(aggregation, grouping, inner) => match evaluate_node(inner, find) {
            Value::Number(number) => Value::Number(number),
            Value::Vector(samples) => Value::Vector(aggregate(*aggregation, grouping, samples)),
        },
        Query::Arithmetic(operator, left, right) => arithmetic(
            *operator,
            evaluate_node(left, find),
            evaluate_node(right, find),
        ),
        Query::Quantile(fraction, inner) => {
            Value::Vector(quantiles(*fraction, samples(evaluate_node(inner, find))))
        }
        // A comparison such as `left > right` keeps the samples of `left` that satisfy it.
        Query::Comparison(ordering, left, right) => {
            let (mut left, right) = (
                samples(evaluate_node(left, find)),
                evaluate_node(right, find),
            );
            let holds =
                |sample: &Sample, limit: &f64| sample.value.partial_cmp(limit) == Some(*ordering);
            if let Value::Number(limit) = right {
                left.retain(|sample| holds(sample, &limit));
            } else {
                // Each sample is compared with the sample of `right` that has the same labels.
                let limits = samples(right)
                    .into_iter()
                    .map(|sample| (without_name(&sample), sample.value));
                let limits = BTreeMap::from_iter(limits);
                left.retain(|sample| {
                    limits
                        .get(&without_name(sample))
                        .is_some_and(|limit| holds(sample, limit))
                });
            }
            Value::Vector(left)
        }
        Query::Or(left, right) => {
            let mut left = samples(evaluate_node(left, find));
            let known = BTreeSet::from_iter(left.iter().map(without_name));
            let right = samples(evaluate_node(right, find)).into_iter();
            left.extend(right.filter(|sample| !known.contains(&without_name(sample))));
            Value::Vector(left)
        }
    }
}

fn samples(value: Value) -> Vec<Sample> {
    match value {
        Value::Vector(samples) => samples,
        Value::Number(_) => Vec::new(),
    }
}

fn without_name(sample: &Sample) -> Labels {
    let mut labels = sample.labels.clone();
    labels.remove(NAME);
    labels
}

/// Computes a quantile of each histogram. A series whose label `le` is missing or not a number is
/// ignored.
fn quantiles(fraction: f64, samples: Vec<Sample>) -> Vec<Sample> {
    // The buckets of one histogram differ only in `le`. Each entry has them, and their greatest
    // age.
    let mut histograms: BTreeMap<Labels, (Vec<Bucket>, u64)> = BTreeMap::new();
    for mut sample in samples {
        sample.labels.remove(NAME);
        if let Some(Ok(bound)) = sample.labels.remove("le").map(|bound| bound.parse::<f64>()) {
            let (buckets, age_ms) = histograms.entry(sample.labels).or_default();
            buckets.push((bound, sample.value));
            *age_ms = sample.age_ms.max(*age_ms);
        }
    }
    let result = |(labels, (buckets, age_ms))| Sample {
        labels,
        value: quantile(fraction, buckets),
        age_ms,
    };
    histograms.into_iter().map(result).collect()
}

fn aggregate(aggregation: Aggregate, grouping: &Grouping, samples: Vec<Sample>) -> Vec<Sample> {
    // For each group: the running result, the number of samples, and the greatest age.
    let mut groups: BTreeMap<Labels, (f64, f64, u64)> = BTreeMap::new();
    for mut sample in samples {
        sample.labels.retain(|label, _| match grouping {
            Grouping::By(labels) => labels.contains(label),
            Grouping::Without(labels) => label != NAME && !labels.contains(label),
        });
        let value = sample.value;
        groups
            .entry(sample.labels)
            .and_modify(|(total, count, age)| {
                *total = match aggregation {
                    Aggregate::Sum | Aggregate::Average | Aggregate::Count => *total + value,
                    // `max` and `min` ignore NaN, as in Prometheus.
                    Aggregate::Maximum => total.max(value),
                    Aggregate::Minimum => total.min(value),
                };
                *count += 1.0;
                *age = sample.age_ms.max(*age);
            })
            .or_insert((value, 1.0, sample.age_ms));
    }
    let result = |(labels, (total, count, age_ms))| Sample {
        labels,
        value: match aggregation {
            Aggregate::Average => total / count,
            Aggregate::Count => count,
            _ => total,
        },
        age_ms,
    };
    groups.into_iter().map(result).collect()
}

/// Applies a binary operator. Two vectors are matched on all labels but the name, and unmatched
/// samples are dropped.
fn arithmetic(operator: Operator, left: Value, right: Value) -> Value {
    let apply = |left: f64, right: f64| match operator {
        Operator::Add => left + right,
        Operator::Subtract => left - right,
        Operator::Multiply => left * right,
        Operator::Divide => left / right,
    };
    let map_values = |mut samples: Vec<Sample>, new_value: &dyn Fn(f64) -> f64| {
        for sample in &mut samples {
            sample.labels.remove(NAME);
            sample.value = new_value(sample.value);
        }
        Value::Vector(samples)
    };
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => Value::Number(apply(left, right)),
        (Value::Vector(left), Value::Number(right)) => map_values(left, &|left| apply(left, right)),
        (Value::Number(left), Value::Vector(right)) => {
            map_values(right, &|right| apply(left, right))
        }
        (Value::Vector(left), Value::Vector(right)) => {
            let keyed_by_labels = |mut sample: Sample| {
                sample.labels.remove(NAME);
                (sample.labels, (sample.value, sample.age_ms))
            };
            let mut right_by_labels: BTreeMap<Labels, (f64, u64)> =
                right.into_iter().map(keyed_by_labels).collect();
            let joined =
                left.into_iter()
                    .map(keyed_by_labels)
                    .filter_map(|(labels, (value, age))| {
                        let (other, other_age) = right_by_labels.remove(&labels)?;
                        Some(Sample {
                            labels,
                            value: apply(value, other),
                            age_ms: age.max(other_age),
                        })
                    });
            Value::Vector(joined.collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_scrape::MISSING;

    /// A fixed list of series: the labels of each, and its values at the ages in `AGES`.
    /// `MISSING` marks a scrape that did not have the series.
    struct FakeLookup(Vec<(Labels, Vec<f64>)>);

    const AGES: [u64; 5] = [61_000, 46_000, 31_000, 16_000, 1_000];

    impl Lookup for FakeLookup {
        fn find(&self, selector: &Selector, _: bool) -> Vec<SelectedSeries<'_>> {
            let label = |labels: &Labels, name: &str| labels.get(name).cloned().unwrap_or_default();
            let selected = self.0.iter().filter(|(labels, _)| {
                selector
                    .0
                    .iter()
                    .all(|matcher| matcher.matches(&label(labels, &matcher.label)))
            });
            selected
                .map(|(labels, values)| SelectedSeries {
                    labels: labels.clone(),
                    ages_ms: AGES.to_vec(),
                    values,
                })
                .collect()
        }
    }

    fn fixture() -> FakeLookup {
        let series = |name: &str, pod: &str, code: &str, values: [f64; 5]| {
            let labels = [(NAME, name), ("pod", pod), ("code", code)];
            let labels = labels
                .iter()
                .map(|(k, v)| ((*k).into(), (*v).into()))
                .collect();
            (labels, values.to_vec())
        };
        FakeLookup(vec![
            series("hits", "a", "200", [0.0, 30.0, 60.0, 90.0, 120.0]),
            series("hits", "a", "500", [100.0, 115.0, 130.0, 145.0, 160.0]),
            series("hits", "b", "200", [MISSING, MISSING, 5.0, MISSING, 65.0]),
            series("load", "a", "", [1.0, 1.0, 1.0, 1.0, 4.0]),
            series("load", "b", "", [1.0, 1.0, 1.0, 1.0, MISSING]),
            series("odd", "a", "", [1.0, 1.0, 1.0, 1.0, f64::NAN]),
        ])
    }

    #[test]
    fn queries_are_evaluated() {
        // Each sample of a result is written as its labels, a space and its value.
        for (text, expected) in [
            (
                "sum(rate(hits[1m])) by (pod)",
                "pod=a 3; pod=b 1.0833333333333333",
            ),
            (
                "sum(rate(hits{code=\"200\"}[1m])) by (pod) / sum(rate(hits[1m])) by (pod)",
                "pod=a 0.6666666666666666; pod=b 1",
            ),
            ("max(hits) without (code)", "pod=a 160; pod=b 65"),
            ("min(hits)", " 65"),
            ("avg(hits) by (pod)", "pod=a 140; pod=b 65"),
            ("count(hits) by (code)", "code=200 2; code=500 1"),
            ("load", "__name__=load,code=,pod=a 4"),
            ("100 * load - 1", "code=,pod=a 399"),
            ("2 + 3 * 4", "14"),
            ("load + odd", "code=,pod=a NaN"),
            ("sum(absent)", ""),
            ("max(hits) by (pod) > 60 + 5", "pod=a 160"),
            (
                "sum(hits) by (pod) > max(hits) by (pod) or count(hits) by (pod)",
                "pod=a 280; pod=b 1",
            ),
        ] {
            let actual = match evaluate(&Query::parse(text).unwrap(), &fixture()) {
                Value::Number(number) => number.to_string(),
                Value::Vector(samples) => {
                    let format_sample = |sample: &Sample| {
                        let labels: Vec<String> = sample
                            .labels
                            .iter()
                            .map(|(k, v)| format!("{k}={v}"))
                            .collect();
                        format!("{} {}", labels.join(","), sample.value)
                    };
                    samples
                        .iter()
                        .map(format_sample)
                        .collect::<Vec<_>>()
                        .join("; ")
                }
            };
            assert_eq!(actual, expected, "{text}");
        }
    }
}
