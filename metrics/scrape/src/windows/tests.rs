//! Tests `Windows`, in which a node stores a sliding window of recent samples for each metrics
//! endpoint of its pods. `Windows::answer` builds the node's response to the leader. Times are in
//! milliseconds.

use super::*;
use crate::exposition::{Format, parse};
use crate::wire::{SeriesRequest, Want};
use crate::{Matcher, Operator, Sample, Selector, TYPE};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const ALL_NAMESPACES: &str = "";
/// A series with a label value of this size counts as 8 series in the quotas.
const LARGE_LABEL_BYTES: usize = 4000;

/// The metrics endpoint of a pod in the namespace `shop`, which these Services select.
fn pod(name: &str, services: &[&str]) -> PageIdentity {
    PageIdentity {
        key: name.into(),
        namespace: "shop".into(),
        pod: name.into(),
        services: services.iter().map(|s| (*s).into()).collect(),
    }
}

/// Parses a page in Prometheus's text format.
fn samples(text: &str) -> Samples {
    let (is_complete, max_series) = (true, 100);
    parse(Format::Text, text.as_bytes(), is_complete, max_series).unwrap()
}

/// Builds a request for the values of `series` in `namespace`. The request also has two selectors:
/// number 0 matches every series, and number 1 the series of pods that a Service selects.
fn request_for(series: &str, namespace: &str) -> SeriesRequest {
    let has_label = |label| Selector(vec![Matcher::new(label, Operator::NotEqual, "").unwrap()]);
    let selectors = [has_label("namespace"), has_label("service")];
    SeriesRequest {
        wants: vec![Want {
            series: series.into(),
            namespace: namespace.into(),
        }],
        selectors: selectors.iter().map(Into::into).collect(),
        ..SeriesRequest::default()
    }
}

#[test]
fn values_are_aligned_with_their_times() {
    let mut windows = Windows::new("n1");
    let (a, b) = (pod("a", &["web"]), pod("b", &[]));
    windows
        .record(a.clone(), 1_000, samples("x 1\ny 1\n"))
        .unwrap();
    windows.record(a.clone(), 16_000, samples("x 2\n")).unwrap();
    windows
        .record(a.clone(), 31_000, samples("x 3\nz 1\n"))
        .unwrap();
    windows.record(b, 31_000, samples("x 9\n")).unwrap();
    // Only pod `a` has `z`, and only in its last scrape. The two earlier values must be `MISSING`.
    let answer = windows.answer(&request_for("z", "shop"), 32_000);
    assert_eq!(answer.pods.len(), 1);
    assert_eq!(answer.pods[0].ages_ms, [31_000, 16_000, 1_000]);
    assert_eq!(answer.pods[0].services, ["web"]);
    let values = &answer.pods[0].series[0].values;
    assert!(is_missing(values[0]) && is_missing(values[1]) && values[2] == 1.0);
    assert_eq!(
        windows
            .answer(&request_for("x", ALL_NAMESPACES), 32_000)
            .pods
            .len(),
        2
    );
    assert!(
        windows
            .answer(&request_for("x", "other"), 32_000)
            .pods
            .is_empty()
    );

    // The window is 150 s long, so the scrapes at 1 s and 16 s have left it at 170 s. The series
    // `y` had no other sample, and is dropped.
    windows.record(a, 170_000, samples("x 4\n")).unwrap();
    let answer = windows.answer(&request_for("y", "shop"), 170_000);
    assert!(answer.pods.is_empty());
    let answer = windows.answer(&request_for("x", "shop"), 170_000);
    let pod_a = answer.pods.iter().find(|one| one.pod == "a").unwrap();
    assert_eq!(pod_a.ages_ms, [139_000, 0]);
    // Pod `a` is no longer scraped, but its samples are kept for rates until they leave the window.
    // The answer has the scrapes at 31 s and 170 s, and then a `MISSING` value of age 0, which
    // marks the end of the series.
    windows.retain(|key| key == "b", 170_000);
    let ended = &windows.answer(&request_for("z", "shop"), 175_000).pods[0];
    assert_eq!(ended.ages_ms, [144_000, 5_000, 0]);
    assert!(is_missing(ended.series[0].values[2]));
    // The newest scrape of either pod, at 170 s, has now left the window, so both pods are dropped.
    windows.retain(|key| key == "b", 320_001);
    assert!(windows.by_key.is_empty());
}

/// A *family* is the series of one namespace that have the same name and the same label names.
#[test]
fn the_list_of_families_is_sent_only_when_it_has_changed() {
    let mut windows = Windows::new("n1");
    let source = pod("a", &["web"]);
    windows
        .record(
            source.clone(),
            0,
            samples("x{code=\"1\"} 1\nx{code=\"2\"} 1\n"),
        )
        .unwrap();
    windows
        .record(pod("b", &[]), 0, samples("x{code=\"1\"} 1\n"))
        .unwrap();
    // No series has an empty name, so this request gets no values.
    let mut request = request_for("", ALL_NAMESPACES);
    let first = windows.answer(&request, 0);
    let families: Vec<String> = first
        .families
        .iter()
        .map(|family| {
            let labels = family.labels.join(",");
            format!(
                "{}({labels}) matches selectors {:?}",
                family.name, family.selectors
            )
        })
        .collect();
    assert_eq!(
        families,
        [
            "x(code,namespace,node,pod) matches selectors [0]",
            "x(code,namespace,node,pod,service) matches selectors [0, 1]"
        ]
    );
    // `known` is the version of the list of families that the leader already has.
    request.known = first.known;
    windows
        .record(
            source.clone(),
            15_000,
            samples("x{code=\"1\"} 2\nx{code=\"2\"} 1\n"),
        )
        .unwrap();
    // Only a value has changed, so the list is not sent again.
    let second = windows.answer(&request, 15_000);
    assert!(second.known == first.known && second.families.is_empty());
    windows
        .record(source, 30_000, samples("x{code=\"1\"} 3\ny 1\n"))
        .unwrap();
    // The series `y` is new, so the whole list is sent: the two families of `x`, and that of `y`.
    assert_eq!(windows.answer(&request, 30_000).families.len(), 3);
}

fn pod_in(namespace: &str, name: &str) -> PageIdentity {
    PageIdentity {
        key: format!("{namespace}/{name}"),
        namespace: namespace.into(),
        ..pod(name, &[])
    }
}

/// Builds a series with one label, whose name is unique to `number`.
fn numbered_series(name: &str, number: usize, label_value: &str) -> (Series, Sample) {
    let label = format!("n{number}");
    let series = Series::new(name, vec![(label.as_str(), label_value)]).unwrap();
    let sample = Sample {
        value: 1.0,
        metric_type: MetricType::Unknown,
    };
    (series, sample)
}

/// Builds one series named `name` for each of `numbers`, each with a large label.
fn large_series(name: &str, numbers: std::ops::Range<usize>) -> Samples {
    let label_value = "x".repeat(LARGE_LABEL_BYTES);
    numbers
        .map(|number| numbered_series(name, number, &label_value))
        .collect()
}

/// Builds `count` small series, which all have different names.
fn series_with_distinct_names(count: usize) -> Samples {
    (0..count)
        .map(|number| numbered_series(&format!("n{number}"), number, "x"))
        .collect()
}

#[test]
fn a_pods_series_quota_counts_label_size_and_series_from_earlier_scrapes() {
    let mut windows = Windows::new("n1");
    // Each round has 1000 new series, which count as 8000. Keeping those of all rounds would count
    // as 160,000, far above the pod's limit of 50,000.
    for round in 0..20 {
        let changing = large_series("x", round * 1000..(round + 1) * 1000);
        windows
            .record(pod_in("a", "p"), round as u64, changing)
            .unwrap();
        assert!(windows.by_key["a/p"].cost <= quota::MAX_PER_POD);
    }
    // The pod's quota also applies to its second endpoint, whose 7000 series count as 56,000.
    let second = PageIdentity {
        key: "second".into(),
        ..pod_in("a", "p")
    };
    let error = windows
        .record(second, 0, large_series("x", 0..7000))
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("the pod has more than 50000 series"),
        "{error}"
    );
    assert!(!windows.by_key.contains_key("second"));
}

/// A namespace always gets its fair share of the node's quota, even if others have filled it.
#[test]
fn a_namespace_always_gets_its_fair_share_of_the_nodes_series_quota() {
    for seed in 0..2 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut windows = Windows::new("n1");
        let mut refused = 0;
        // In each step, one of two greedy namespaces adds a pod. `step` also serves as the time.
        for step in 0..30 {
            let greedy_namespace = ["g1", "g2"][random.random_range(0..2)];
            let greedy = pod_in(greedy_namespace, &step.to_string());
            let scrape = large_series("x", 0..random.random_range(500..2000));
            if windows.record(greedy, step, scrape).is_err() {
                refused += 1;
            }
            // This namespace starts late, when the node is already full.
            if step >= 20 {
                windows
                    .record(
                        pod_in("modest", &step.to_string()),
                        step,
                        large_series("y", 0..400),
                    )
                    .unwrap();
            }
            let cost: usize = windows.by_key.values().map(|window| window.cost).sum();
            assert!(cost <= quota::MAX_PER_NODE, "seed {seed}");
        }
        assert!(refused > 0, "seed {seed}");
        // None of the modest namespace's ten pods has lost its samples.
        assert_eq!(
            windows.answer(&request_for("y", "modest"), 30).pods.len(),
            10,
            "seed {seed}"
        );
    }
}

/// If the response to the leader would be too large, only the large namespace's data is omitted.
#[test]
fn an_oversized_metrics_response_omits_only_the_large_namespaces_data() {
    let mut windows = Windows::new("n1");
    // The series `x` of `greedy` take 32 MB, which exceeds the response's limit of 24 MiB for
    // values.
    for name in ["1", "2", "3", "4"] {
        windows
            .record(pod_in("greedy", name), 0, large_series("x", 0..2000))
            .unwrap();
    }
    // `greedy` also has very many families, which must not displace the family `zzz` of `modest`.
    windows
        .record(pod_in("greedy", "5"), 0, series_with_distinct_names(10_000))
        .unwrap();
    windows
        .record(pod_in("modest", "1"), 0, samples("x 1\nzzz 1\n"))
        .unwrap();
    let answer = windows.answer(&request_for("x", ALL_NAMESPACES), 0);
    let namespaces: Vec<&str> = answer.pods.iter().map(|pod| &*pod.namespace).collect();
    assert_eq!(namespaces, ["modest"]);
    assert_eq!(answer.omitted, request_for("x", "greedy").wants);
    assert!(answer.families.iter().any(|family| family.name == "zzz"));
}

#[test]
fn a_selector_matches_the_latest_type_of_a_series() {
    let counters = Selector(vec![
        Matcher::new(TYPE, Operator::Equal, "counter").unwrap(),
    ]);
    let mut request = SeriesRequest {
        selectors: vec![(&counters).into()],
        ..SeriesRequest::default()
    };
    let mut windows = Windows::new("n1");
    // The series matches only once the pod declares it as a counter.
    for (text, matching_families) in [("x 1\n", 0), ("# TYPE x counter\nx 1\n", 1)] {
        windows.record(pod("a", &[]), 0, samples(text)).unwrap();
        let answer = windows.answer(&request, 0);
        assert_eq!(answer.families.len(), matching_families, "{text}");
        request.known = answer.known;
    }
}
