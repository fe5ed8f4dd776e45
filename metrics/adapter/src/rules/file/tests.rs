//! Tests valid and invalid rules files for custom and external metrics, in prometheus-adapter's
//! format.
//!
//! `Source` says where a rule's queries are evaluated: in Caravel, over the series that the nodes
//! scrape, or in an external Prometheus.

use super::*;

const WALKTHROUGH: &str = r#"
rules:
- seriesQuery: '{__name__=~"^http_requests_.*",namespace!="",pod!=""}'
  seriesFilters:
  - isNot: "_seconds_total$"
  resources:
    overrides:
      namespace: {resource: "namespace"}
      pod: {resource: "pod"}
      microservice: {group: "apps", resource: "deployment"}
  name:
    matches: "^(.*)_total$"
    as: "${1}_per_second"
  metricsQuery: 'sum(rate(<<.Series>>{<<.LabelMatchers>>}[2m])) by (<<.GroupBy>>)'
externalRules:
- seriesQuery: 'queue_depth{topic!=""}'
  metricsQuery: max(<<.Series>>{<<.LabelMatchers>>})
  resources: {namespaced: false}
"#;

#[test]
fn the_rules_from_prometheus_adapters_walkthrough_give_the_expected_queries() {
    let rules = parse(WALKTHROUGH, Source::Nodes).unwrap();
    let rule = &rules.custom[0];
    for (series, metric) in [
        ("http_requests_total", Some("http_requests_per_second")),
        ("http_requests_seconds_total", None),
        ("http_requests", None),
    ] {
        assert_eq!(rule.metric(series).as_deref(), metric);
    }
    let kinds = caravel_api::Catalog::built_in();
    let deployments = rule.kinds_by_label(&kinds)["microservice"];
    assert_eq!(
        (
            deployments.plural.as_str(),
            rule.label(&kinds, deployments).as_deref()
        ),
        ("deployments", Some("microservice"))
    );
    assert!(!rule.kinds_by_label(&kinds).contains_key("service"));
    let everything = caravel_api::Selector::everything();
    assert_eq!(
        rule.custom_metric_query(
            "http_requests_total",
            "pod",
            "shop",
            &["a", "b"],
            &everything
        )
        .unwrap(),
        r#"sum(rate(http_requests_total{namespace="shop",pod=~"a|b"}[2m])) by (pod)"#
    );
    let topic = caravel_api::Selector::parse("topic=orders").unwrap();
    assert_eq!(
        rules.external[0]
            .external_metric_query("queue_depth", "shop", &topic)
            .unwrap(),
        r#"max(queue_depth{topic="orders"})"#
    );
}

#[test]
fn the_default_rules_name_metrics_as_prometheus_adapter_does() {
    for source in [Source::Nodes, Source::Prometheus] {
        let rules = Rules::defaults(source);
        assert_eq!(rules.selectors().len(), 9);
        let metric = |series: &str| {
            let found = rules.custom.iter().filter(|rule| {
                // `series.1` is the parsed `seriesQuery`. It is matched against a series that has
                // every label except `container`.
                rule.series.1.matches(|label| match label {
                    "__name__" => series,
                    "container" => "",
                    _ => "x",
                })
            });
            found
                .filter_map(|rule| rule.metric(series))
                .collect::<Vec<_>>()
        };
        for (series, metrics) in [
            ("http_requests_total", "http_requests"),
            ("busy_seconds_total", "busy"),
            ("queue_length", "queue_length"),
            ("container_cpu_usage_seconds_total", "cpu_usage"),
        ] {
            assert_eq!(metric(series), [metrics]);
        }
    }
}

#[test]
fn errors_are_reported_with_their_line() {
    let rule = |lines: &str| {
        format!("rules:\n- seriesQuery: up\n  metricsQuery: sum(<<.Series>>)\n{lines}")
    };
    let error_of = |text: &str| parse(text, Source::Nodes).map(|_| ()).unwrap_err().0;
    for (text, expected) in [
        (
            rule("  colour: red\n"),
            "rules[0]: unknown field `colour`, expected one of",
        ),
        (rule("  name: {matches: '('}\n"), "regex parse error"),
        (
            rule("  name: {matches: '(a)(b)'}\n"),
            "`matches` has several groups",
        ),
        (
            rule("  seriesFilters: [{is: a, isNot: b}]\n"),
            "either is or isNot",
        ),
        (
            rule("  resources: {overrides: {brand: {group: apps, resource: brand}}}\n"),
            "this cluster has no resource brand.apps",
        ),
        (
            rule("  resources: {template: x}\n"),
            "the template must have <<.Resource>>",
        ),
        (rule("- seriesQuery: up\n"), "missing field `metricsQuery`"),
        (
            rule("- seriesQuery: up\n  metricsQuery: topk(1, <<.Series>>)\n"),
            "rules[1].metricsQuery: topk is not supported",
        ),
        (
            rule("- seriesQuery: '{}'\n"),
            "rules[1].seriesQuery: a selector must name a series",
        ),
    ] {
        let message = error_of(&text);
        assert!(
            message.contains(expected) && message.contains(" at line "),
            "{message}"
        );
    }
    assert!(error_of("rules: [").contains("line 1") || error_of("rules: [").contains("line 2"));
    let with_topk = "rules:\n- seriesQuery: up\n  metricsQuery: topk(1, <<.Series>>)\n";
    assert!(parse(with_topk, Source::Prometheus).is_ok());
}

#[test]
fn fields_that_are_not_set_may_be_written_as_empty_text() {
    let text = r#"
rules:
- seriesQuery: '{namespace!="",__name__!~"^container_.*"}'
  seriesFilters: [{is: "", isNot: '.*_total$'}]
  resources: {template: "", overrides: {pod: {group: "", resource: pod}}}
  name: {matches: "", as: ""}
  metricsQuery: sum(<<.Series>>{<<.LabelMatchers>>}) by (<<.GroupBy>>)
resourceRules: {cpu: {containerLabel: container}, window: 5m}
"#;
    let rule = &parse(text, Source::Nodes).unwrap().custom[0];
    assert_eq!(rule.metric("queue_length").as_deref(), Some("queue_length"));
    assert_eq!(rule.metric("hits_total"), None);
}

#[test]
fn an_empty_file_means_the_defaults() {
    // The second column is the number of custom rules. The defaults have 16.
    for (text, rules) in [("", 16), ("---\n# none yet\n", 16), ("rules: []\n", 0)] {
        assert_eq!(
            Rules::parse(text, Source::Nodes).unwrap().custom.len(),
            rules,
            "{text}"
        );
    }
}
