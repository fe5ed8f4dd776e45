//! Tests which series and which rule a custom or external metric is computed from, and which
//! metrics are listed by API discovery. A `Family` is a group of series in one namespace that have
//! the same name and the same label names.
//!
//! Most tests use these default rules, which are listed in order of preference:
//!
//! ```text
//! series             metric
//! x                  x
//! x_total            x, as a rate
//! x_seconds_total    x, as a rate
//! ```
//!
//! A custom metric exists for each kind that a label names, such as `pods/x` for the label `pod`.

use super::*;
use crate::rules::{Source, resource};

/// Builds a family that matches the first selector of the rules. `labels` is comma-separated.
fn family(namespace: &str, name: &str, labels: &str) -> Family {
    Family {
        name: name.into(),
        labels: labels.split(',').map(str::to_owned).collect(),
        // These are indexes into `Rules::selectors`.
        selectors: vec![0],
        namespace: namespace.into(),
    }
}

/// Builds a registry in which only the default rules in this file's header apply. Those rules share
/// one selector, so each family is marked as matching that selector alone.
fn default_registry(families: &[Family]) -> MetricRegistry {
    let rules = Rules::defaults(Source::Nodes);
    let is_generic_selector = |selector: &&(String, _)| selector.0.starts_with("{namespace");
    let selector_index = rules
        .selectors()
        .iter()
        .position(is_generic_selector)
        .unwrap();
    let mut families = families.to_vec();
    for family in &mut families {
        family.selectors = vec![selector_index as u32];
    }
    MetricRegistry::new(&rules, families.iter())
}

#[test]
fn the_default_rules_map_labels_to_resources() {
    let registry = default_registry(&[
        family(
            "a",
            "http_requests_total",
            "code,namespace,node,pod,service",
        ),
        family("a", "http_requests_total", "code,namespace,node,pod"),
        family("b", "queue_length", "deployment,namespace"),
        // This name attempts a PromQL injection, and must yield no metric.
        family("b", "x{namespace=\"a\"})+sum(y", "namespace"),
    ]);
    // The suffix " cluster" marks a kind that is not namespaced.
    let all = registry.all_custom(&Catalog::built_in());
    let all: Vec<String> = all
        .iter()
        .map(|(name, namespaced)| format!("{name}{}", if *namespaced { "" } else { " cluster" }))
        .collect();
    assert_eq!(
        all,
        [
            "deployments.apps/queue_length",
            "namespaces/http_requests cluster",
            "namespaces/queue_length cluster",
            "nodes/http_requests cluster",
            "pods/http_requests",
            "services/http_requests",
        ]
    );
    let external: Vec<String> = registry.all_external().collect();
    assert_eq!(external, ["http_requests", "queue_length"]);
    assert_eq!(
        registry.external("a", "http_requests").unwrap().series,
        "http_requests_total"
    );
}

#[test]
fn each_namespace_has_its_own_metric_names() {
    let registry = default_registry(&[
        family("gauge", "x", "namespace,pod"),
        family("counter", "x_total", "namespace,pod"),
        family("both", "x", "namespace,pod"),
        family("both", "x_total", "namespace,pod"),
    ]);
    let kinds = Catalog::built_in();
    let pods = resource(&kinds, "pods").unwrap();
    // In `both`, the gauge wins, because the default rules prefer it to the rate of `x_total`.
    for (namespace, series) in [("gauge", "x"), ("counter", "x_total"), ("both", "x")] {
        let (custom, _) = registry.custom(&kinds, pods, namespace, "x").unwrap();
        assert_eq!(custom.series, series);
        assert_eq!(registry.external(namespace, "x").unwrap().series, series);
    }
}

#[test]
fn the_last_rule_wins() {
    let rule = |aggregation: &str| {
        format!(
            "- {{seriesQuery: x, resources: {{template: <<.Resource>>}}, metricsQuery: '{aggregation}(<<.Series>>)'}}\n"
        )
    };
    let both = rule("sum") + &rule("max");
    let rules = Rules::parse(
        &format!("rules:\n{both}externalRules:\n{both}"),
        Source::Nodes,
    )
    .unwrap();
    let registry = MetricRegistry::new(&rules, [family("a", "x", "pod")].iter());
    let kinds = Catalog::built_in();
    let custom = registry.custom(&kinds, resource(&kinds, "pods").unwrap(), "a", "x");
    for entry in [custom.unwrap().0, registry.external("a", "x").unwrap()] {
        let query =
            entry
                .rule
                .external_metric_query("x", "a", &caravel_api::Selector::everything());
        assert_eq!(query.unwrap(), "max(x)");
    }
}

/// Checks that discovery lists a limited number of metrics, and that one namespace's many metrics
/// do not crowd out those of another namespace.
#[test]
fn metrics_discovery_is_bounded_and_shared_fairly_among_namespaces() {
    let labels = "namespace,pod,service,secret,configmap,deployment,job,role";
    // The greedy namespaces have 3000 metrics between them, each of which describes many kinds. The
    // single metric of the namespace `z` must still be listed.
    //
    // A discovery entry takes about 165 bytes. Fewer than 2500 fit into one namespace's limit (384
    // KiB), and fewer than 6500 into the overall limit (1 MiB).
    for (greedy_namespaces, max_listed) in [(1, 2500), (10, 6500)] {
        let greedy_family = |index: usize| {
            family(
                &format!("greedy{}", index % greedy_namespaces),
                &format!("a{index}"),
                labels,
            )
        };
        let mut families: Vec<Family> = (0..3000).map(greedy_family).collect();
        families.push(family("z", "zzz", "namespace,pod"));
        let registry = default_registry(&families);
        let listed = registry.all_custom(&Catalog::built_in());
        assert!(
            listed.len() < max_listed && listed.contains_key("pods/zzz"),
            "{}",
            listed.len()
        );
        assert!(registry.all_external().any(|name| name == "zzz"));
        // A metric can be queried even if it did not fit into the list.
        assert!(registry.external("greedy0", "a990").is_some());
    }
}

#[test]
fn a_counter_of_seconds_has_two_external_names() {
    let registry = default_registry(&[family("a", "x_seconds_total", "namespace")]);
    assert_eq!(Vec::from_iter(registry.all_external()), ["x", "x_seconds"]);
}
