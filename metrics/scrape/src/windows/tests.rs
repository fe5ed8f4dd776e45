//! Tests `Windows`, in which a node stores a sliding window of recent samples for each metrics
//! endpoint of its pods. `Windows::answer` builds the node's response to the leader. Times are in
//! milliseconds. A *family* is the series of one namespace that have the same name and the same
//! label names.

use super::*;
use crate::exposition::{Format, parse};
use crate::wire::{SeriesRequest, Want};
use crate::{Matcher, Operator, Sample, Selector, TYPE};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn pod(name: &str, services: &[&str]) -> Recorded {
    Recorded {
        key: name.into(),
        namespace: "shop".into(),
        pod: name.into(),
        services: services.iter().map(|s| (*s).into()).collect(),
    }
}

fn samples(text: &str) -> Samples {
    parse(Format::Text, text.as_bytes(), true, 100).unwrap()
}

/// Builds a request for the values of `series` in `namespace`. An empty `namespace` means all
/// namespaces. The request's selector 0 matches every series, and selector 1 matches the series of
/// pods that a Service selects.
fn request_for(series: &str, namespace: &str) -> SeriesRequest {
    let any = |label, operator| Matcher::new(label, operator, "").unwrap();
    let selectors = [
        Selector(vec![any("namespace", Operator::NotEqual)]),
        Selector(vec![any("service", Operator::NotEqual)]),
    ];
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
    let answer = windows.answer(&request_for("z", "shop"), 32_000);
    assert_eq!(answer.pods.len(), 1);
    assert_eq!(answer.pods[0].ages_ms, [31_000, 16_000, 1_000]);
    assert_eq!(answer.pods[0].services, ["web"]);
    let values = &answer.pods[0].series[0].values;
    assert!(is_missing(values[0]) && is_missing(values[1]) && values[2] == 1.0);
    assert_eq!(windows.answer(&request_for("x", ""), 32_000).pods.len(), 2);
    assert!(
        windows
            .answer(&request_for("x", "other"), 32_000)
            .pods
            .is_empty()
    );

    // Samples that have left the window are dropped, and so is a series that has none left.
    windows.record(a, 170_000, samples("x 4\n")).unwrap();
    let answer = windows.answer(&request_for("y", "shop"), 170_000);
    assert!(answer.pods.is_empty());
    let answer = windows.answer(&request_for("x", "shop"), 170_000);
    let pod_a = answer.pods.iter().find(|one| one.pod == "a").unwrap();
    assert_eq!(pod_a.ages_ms, [139_000, 0]);
    // Pod `a` is no longer scraped. Its samples are kept for rates until they leave the window, and
    // are followed by a staleness marker.
    windows.retain(|uid| uid == "b", 170_000);
    let ended = &windows.answer(&request_for("z", "shop"), 175_000).pods[0];
    assert_eq!(ended.ages_ms, [144_000, 5_000, 0]);
    assert!(is_missing(ended.series[0].values[2]));
    windows.retain(|uid| uid == "b", 320_001);
    assert!(windows.by_key.is_empty());
}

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
    let mut request = request_for("", "");
    let first = windows.answer(&request, 0);
    let families: Vec<String> = first
        .families
        .iter()
        .map(|f| format!("{} {} {:?}", f.name, f.labels.join(","), f.selectors))
        .collect();
    assert_eq!(
        families,
        [
            "x code,namespace,node,pod [0]",
            "x code,namespace,node,pod,service [0, 1]"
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
    let second = windows.answer(&request, 15_000);
    assert!(second.known == first.known && second.families.is_empty());
    windows
        .record(source, 30_000, samples("x{code=\"1\"} 3\ny 1\n"))
        .unwrap();
    assert_eq!(windows.answer(&request, 30_000).families.len(), 3);
}

fn pod_in(namespace: &str, name: &str) -> Recorded {
    Recorded {
        key: format!("{namespace}/{name}"),
        namespace: namespace.into(),
        ..pod(name, &[])
    }
}

/// Builds one series for each of `numbers`, with a label value of `size` bytes. All series are
/// named `name`. If `name` is empty, each gets a different name.
fn many_series(name: &str, numbers: std::ops::Range<usize>, size: usize) -> Samples {
    let value = "x".repeat(size);
    let series = numbers.map(|number| {
        let unique = format!("n{number}");
        let name = if name.is_empty() { &unique } else { name };
        Series::new(name, vec![(&unique, &value)]).unwrap()
    });
    let sample = Sample {
        value: 1.0,
        metric_type: MetricType::Unknown,
    };
    series.map(|series| (series, sample)).collect()
}

/// A pod's quota counts the size of its labels, and also the series of its earlier scrapes.
#[test]
fn a_pods_series_quota_counts_label_size_and_series_from_earlier_scrapes() {
    let mut windows = Windows::new("n1");
    for round in 0..20 {
        let changing = many_series("x", round * 1000..(round + 1) * 1000, 4000);
        windows
            .record(pod_in("a", "p"), round as u64, changing)
            .unwrap();
        assert!(windows.by_key["a/p"].cost <= quota::MAX_PER_POD);
    }
    // A second endpoint of the same pod shares the pod's quota.
    let second = Recorded {
        key: "second".into(),
        ..pod_in("a", "p")
    };
    let error = windows
        .record(second, 0, many_series("x", 0..7000, 4000))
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
        let (random, mut windows) = (&mut StdRng::seed_from_u64(seed), Windows::new("n1"));
        let mut refused = 0;
        for step in 0..30 {
            let greedy = pod_in(["g1", "g2"][random.random_range(0..2)], &step.to_string());
            let samples = many_series("x", 0..random.random_range(500..2000), 4000);
            refused += usize::from(windows.record(greedy, step, samples).is_err());
            // This namespace starts late, when the node is already full.
            if step >= 20 {
                windows
                    .record(
                        pod_in("modest", &step.to_string()),
                        step,
                        many_series("y", 0..400, 4000),
                    )
                    .unwrap();
            }
            let cost: usize = windows.by_key.values().map(|window| window.cost).sum();
            assert!(cost <= quota::MAX_PER_NODE, "seed {seed}");
        }
        assert!(refused > 0, "seed {seed}");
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
    for name in ["1", "2", "3", "4"] {
        windows
            .record(pod_in("greedy", name), 0, many_series("x", 0..2000, 4000))
            .unwrap();
    }
    windows
        .record(pod_in("greedy", "5"), 0, many_series("", 0..10_000, 1))
        .unwrap();
    windows
        .record(pod_in("modest", "1"), 0, samples("x 1\nzzz 1\n"))
        .unwrap();
    let answer = windows.answer(&request_for("x", ""), 0);
    let pods: Vec<&str> = answer.pods.iter().map(|pod| &*pod.namespace).collect();
    assert_eq!(pods, ["modest"]);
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
    for (text, families) in [("x 1\n", 0), ("# TYPE x counter\nx 1\n", 1)] {
        windows.record(pod("a", &[]), 0, samples(text)).unwrap();
        let answer = windows.answer(&request, 0);
        assert_eq!(answer.families.len(), families, "{text}");
        request.known = answer.known;
    }
}
