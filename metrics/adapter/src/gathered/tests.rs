//! Tests how the leader gathers the series that nodes have scraped from their pods. Two nodes are
//! simulated. Each uses `Windows`, the type in which real nodes store recent samples.
//!
//! A *round* sends one request to each node and stores the responses. Nodes send values only for
//! the *wants*, which are the series that queries have registered. Nodes also list the *families*,
//! the metrics that their pods expose, without values. Times are milliseconds.

use caravel_api::{Catalog, Meta, Selector};
use caravel_scrape::exposition::{Format, parse};
use caravel_scrape::{PageIdentity, Windows};

use super::*;
use crate::promql::{Query, Value};
use crate::rules::Source;

/// The indexes of the nodes `n1` and `n2` in `World::nodes`.
const N1: usize = 0;
const N2: usize = 1;
/// The Services of a pod that no Service selects.
const NO_SERVICES: &[&str] = &[];

/// The pods that exist in the API. Every Service except the one named `foreign` selects every pod.
#[derive(Default)]
struct FakeInventory(Vec<Arc<Meta>>);

impl Inventory for FakeInventory {
    fn pods_on(&self, node: &str) -> Vec<Arc<Meta>> {
        let here = self
            .0
            .iter()
            .filter(|pod| pod.node.as_deref() == Some(node));
        here.cloned().collect()
    }

    fn selects(&self, service: &str, _: &Meta) -> bool {
        service != "foreign"
    }
}

struct World {
    gathered: Gathered,
    rules: Rules,
    nodes: Vec<(&'static str, Windows)>,
    inventory: FakeInventory,
}

impl World {
    fn new() -> Self {
        Self {
            gathered: Gathered::default(),
            rules: Rules::defaults(Source::Nodes),
            nodes: ["n1", "n2"].map(|node| (node, Windows::new(node))).into(),
            inventory: FakeInventory::default(),
        }
    }

    /// Records that the node with the index `node` scraped `text` from the pod `namespace/name`. In
    /// the API, the pod is bound to the first node that scrapes it.
    fn scrape(&mut self, node: usize, pod: &str, services: &[&str], now: u64, text: &str) {
        let (namespace, name) = pod.split_once('/').unwrap();
        if !self.inventory.0.iter().any(|pod| pod.name == name) {
            self.inventory.0.push(Arc::new(Meta {
                namespace: namespace.into(),
                name: name.into(),
                node: Some(self.nodes[node].0.into()),
                ..Meta::default()
            }));
        }
        let source = PageIdentity {
            key: pod.into(),
            namespace: namespace.into(),
            pod: name.into(),
            services: services.iter().map(|s| (*s).into()).collect(),
        };
        let (is_complete, max_series) = (true, 10_000);
        let page = parse(Format::Text, text.as_bytes(), is_complete, max_series).unwrap();
        self.windows(node).record(source, now, page).unwrap();
    }

    fn windows(&mut self, node: usize) -> &mut Windows {
        let (_name, windows) = &mut self.nodes[node];
        windows
    }

    fn round(&mut self, now: u64) {
        for (name, windows) in &mut self.nodes {
            let pending = self
                .gathered
                .build_request(name, &self.rules, &self.inventory, now);
            let answer = windows.answer(&pending.request, now);
            self.gathered
                .store_response(name, pending, answer, &self.inventory, now);
        }
    }

    /// Registers the series of a query. Returns a serial number, for which
    /// `Gathered::all_nodes_reached` is true once every node has been asked for those series.
    fn want(&mut self, namespace: &str, text: &str, now: u64) -> Result<u64, TooMany> {
        let wants = Query::parse(text).unwrap().wants();
        self.gathered.want(namespace, &wants, now)
    }

    /// Evaluates a query. Each sample of the result is formatted as its label values and its value,
    /// as in `all 6; web 2`. A sample without labels starts with the space.
    fn query(&self, text: &str, now: u64) -> String {
        let Some(Value::Vector(samples)) =
            self.gathered.evaluate(&Query::parse(text).unwrap(), now)
        else {
            return "too large".into();
        };
        let format_sample = |s: &crate::promql::Sample| {
            let labels: Vec<&str> = s.labels.values().map(String::as_str).collect();
            format!("{} {}", labels.join(","), s.value)
        };
        samples
            .iter()
            .map(format_sample)
            .collect::<Vec<_>>()
            .join("; ")
    }

    fn family_names(&self) -> String {
        let listed = self
            .gathered
            .families
            .namespaces()
            .flat_map(|(namespace, listed)| {
                listed
                    .families()
                    .into_iter()
                    .map(move |family| format!("{namespace}/{}", family.name))
            });
        let mut names: Vec<String> = listed.collect();
        names.sort();
        names.join(" ")
    }
}

#[test]
fn series_are_summed_by_service_and_each_pod_counts_once() {
    let mut world = World::new();
    // The counter of pod `a` rises by 2 per second, and that of pod `b` by 4.
    for (now, hits) in [(15_000, 0), (30_000, 30)] {
        world.scrape(
            N1,
            "shop/a",
            &["all", "web"],
            now,
            &format!("hits_total {hits}\n"),
        );
        world.scrape(
            N2,
            "shop/b",
            &["all"],
            now,
            &format!("hits_total {}\n", hits * 2),
        );
    }
    let text = "sum(irate(hits_total{namespace=\"shop\"}[1m])) by (service)";
    world.round(30_000);
    let serial = world.want("shop", text, 30_000).unwrap();
    // The round above preceded the want, so the query must wait for another round.
    assert!(!world.gathered.all_nodes_reached(serial));
    world.round(31_000);
    assert!(world.gathered.all_nodes_reached(serial));
    assert_eq!(world.query(text, 31_000), "all 6; web 2");
    // The pod is not counted twice, although two Services select it.
    assert_eq!(world.query("sum(irate(hits_total[1m]))", 31_000), " 6");
    // A new leader gathers the same data.
    let before = world.family_names();
    world.gathered = Gathered::default();
    world.want("shop", text, 32_000).unwrap();
    world.round(32_000);
    assert_eq!(world.query(text, 32_000), "all 6; web 2");
    assert_eq!(world.family_names(), before);
    // `n2` is deleted, and then `n1` stops responding.
    world.gathered.forget("n2");
    assert_eq!(world.query(text, 32_000), "all 2; web 2");
    // The last scrape, at 30 s, is now more than a minute old.
    assert_eq!(world.query(text, 90_001), "");
    // The wants expire once no query has used them for a while.
    let later = world
        .gathered
        .build_request("n1", &world.rules, &world.inventory, 400_000);
    assert!(later.request.wants.is_empty());
    world.gathered.forget("n1");
    assert!(world.gathered.bytes.is_empty());
}

#[test]
fn a_family_is_listed_until_no_node_has_it() {
    let mut world = World::new();
    world.scrape(N1, "shop/a", NO_SERVICES, 0, "x 1\ny 1\n");
    world.scrape(N2, "shop/b", NO_SERVICES, 0, "x 1\n");
    world.round(0);
    let version = world.gathered.families.version();
    assert_eq!(world.family_names(), "shop/x shop/y");
    world.round(1);
    assert_eq!(world.gathered.families.version(), version);
    world.gathered.forget("n1");
    assert_eq!(world.family_names(), "shop/x");
    assert!(world.gathered.families.version() > version);
}

#[test]
fn a_family_without_a_namespace_is_listed_in_the_namespaces_of_the_nodes_pods() {
    let mut world = World::new();
    world.scrape(N1, "shop/a", NO_SERVICES, 0, "x 1\n");
    world.scrape(N2, "bank/b", NO_SERVICES, 0, "y 1\n");
    let pending = world
        .gathered
        .build_request("n1", &world.rules, &world.inventory, 0);
    let mut answer = world.windows(N1).answer(&pending.request, 0);
    // A node of an older release sends its families without a namespace.
    answer.families[0].namespace.clear();
    world
        .gathered
        .store_response("n1", pending, answer, &world.inventory, 0);
    assert_eq!(world.family_names(), "shop/x");
}

#[test]
fn a_node_reports_only_its_own_pods_and_their_services() {
    let mut world = World::new();
    world.scrape(N1, "bank/a", &["web"], 0, "load 1\n");
    // `n2` forges a report for a pod of `n1`, and names a Service that does not select its own pod.
    // Neither the value 900, the family `forged` nor the Service `foreign` may appear.
    world.scrape(N2, "bank/a", &["web"], 0, "load 900\nforged 1\n");
    world.scrape(N2, "shop/b", &["foreign", "web"], 0, "load 2\n");
    let text = "sum(load) by (namespace, service)";
    world.want("", text, 0).unwrap();
    world.round(0);
    assert_eq!(world.query(text, 0), "bank,web 1; shop,web 2");
    assert_eq!(world.family_names(), "bank/load shop/load");
    // The pod `shop/b` is deleted, but its node still reports it.
    world.inventory.0.pop();
    world.scrape(N1, "bank/a", &["web"], 30_000, "load 1\n");
    let source = PageIdentity {
        key: "shop/b".into(),
        namespace: "shop".into(),
        pod: "b".into(),
        services: Vec::new(),
    };
    let (is_complete, max_series) = (true, 9);
    let page = parse(Format::Text, b"load 900\n", is_complete, max_series).unwrap();
    world.windows(N2).record(source, 30_000, page).unwrap();
    world.round(30_000);
    // The deleted pod has no current value. Its old sample, 2, still counts, but the 900 does not.
    assert_eq!(world.query("sum(load) by (pod)", 30_000), "a 1");
    assert_eq!(world.query("max(max_over_time(load[1m]))", 30_000), " 2");
}

#[test]
fn the_rate_of_a_deleted_pod_decreases_until_its_samples_expire() {
    let (mut world, text) = (World::new(), "sum(rate(hits_total[1m])) by (service)");
    world.want("shop", text, 0).unwrap();
    for second in (15..=90).step_by(15) {
        world.scrape(
            N1,
            "shop/old",
            &["web"],
            second * 1000,
            &format!("hits_total {}\n", second * 10),
        );
        world.round(second * 1000);
    }
    assert_eq!(world.query(text, 90_000), "web 10");
    // The pod is deleted after its scrape at 90 s. At 115 s, the query's minute has the samples
    // from 60 s to 90 s. That rise of 300 is extrapolated by 5 s before and 7.5 s after, which
    // gives 425 in 60 s. At 140 s, only one sample is left, which is too few for a rate.
    world.inventory.0.clear();
    for (now, expected) in [
        (100_000, "web 10"),
        (115_000, "web 7.083333333333333"),
        (140_000, ""),
    ] {
        // Tell the node that it has no pods to scrape any more.
        world.windows(N1).retain(|_| false, now);
        world.round(now);
        assert_eq!(world.query(text, now), expected, "at {now}");
        assert_eq!(world.query("hits_total", now), "");
    }
}

#[test]
fn a_namespace_cannot_exhaust_another_namespaces_quota_of_queried_metrics() {
    let mut world = World::new();
    world.scrape(N1, "greedy/a", NO_SERVICES, 0, "x 1\n");
    world.scrape(N1, "shop/b", NO_SERVICES, 0, "x 5\n");
    // `greedy` registers the most wants that a namespace may have, with names of 1000 bytes each.
    // Together they are too large for one request.
    let long = |number| format!("{}{number}{{namespace=\"greedy\"}}", "n".repeat(1000));
    for number in 0..2000 {
        world.want("greedy", &long(number), 0).unwrap();
    }
    assert_eq!(world.want("greedy", &long(2000), 0), Err(TooMany));
    let text = "sum(x{namespace=\"shop\"})";
    world.want("shop", text, 0).unwrap();
    let pending = world
        .gathered
        .build_request("n1", &world.rules, &world.inventory, 0);
    // The request to `n1` stays small. `n2` has no pods of either namespace, and gets no wants.
    assert!(prost::Message::encoded_len(&pending.request) < 512 * 1024);
    assert!(
        world
            .gathered
            .build_request("n2", &world.rules, &world.inventory, 0)
            .request
            .wants
            .is_empty()
    );
    world.round(0);
    assert_eq!(world.query(text, 0), " 5");
    let is_partial = |text: &str| {
        world
            .gathered
            .is_partial(&Query::parse(text).unwrap().wants()[0], 0)
    };
    // Only wants of `greedy` were left out of the request.
    assert!(is_partial(&long(1999)) && !is_partial(text));
}

/// A query by Service copies each series once for each Service. The query fails if those copies
/// exceed its memory limit.
#[test]
fn a_query_by_service_fails_if_its_series_copies_exceed_the_memory_limit() {
    let mut world = World::new();
    let services: Vec<String> = (0..100).map(|index| format!("s{index}")).collect();
    let services: Vec<&str> = services.iter().map(String::as_str).collect();
    let page: String = (0..500)
        .map(|index| format!("x{{l=\"{index}{}\"}} 1\n", "v".repeat(4000)))
        .collect();
    world.scrape(N1, "shop/a", &services, 0, &page);
    world.want("shop", "x", 0).unwrap();
    world.round(0);
    assert_eq!(world.query("sum(x) by (service)", 0), "too large");
    assert_eq!(world.query("sum(x{service=\"s7\"})", 0), " 500");
}

#[test]
fn the_ingress_request_rate_counts_arrivals_rather_than_responses() {
    // In every case, the proxy sends five responses per second, one of each status class from 1xx
    // to 5xx. Arrivals have no status, so a query that selects by status counts responses.
    for (case, received_per_second, selector, expected) in [
        ("a backend hangs", 20, "", "web 20"),
        ("a backend is slow", 7, "", "web 7"),
        ("a proxy of release 0.4 counts no arrivals", 0, "", "web 5"),
        ("one status class", 20, "code=2xx", "web 1"),
        ("all status classes but one", 20, "code!=5xx", "web 4"),
    ] {
        let mut world = World::new();
        let series = "caravel_ingress_requests_total";
        let rule = world
            .rules
            .custom
            .iter()
            .find(|rule| rule.series.0.starts_with(series));
        let selector = caravel_api::Selector::parse(selector).unwrap();
        let query = rule
            .unwrap()
            .custom_metric_query(series, "service", "a", &["web"], &selector)
            .unwrap();
        world.want("a", &query, 0).unwrap();
        for second in (0..=90).step_by(15) {
            let responses =
                [1, 2, 3, 4, 5].map(|class| format!("{series}{{code=\"{class}xx\"}} {second}\n"));
            let arrivals = format!(
                "caravel_ingress_requests_received_total {}\n",
                second * received_per_second
            );
            world.scrape(
                N1,
                "a/proxy",
                &["web"],
                second * 1000,
                &(responses.concat() + &arrivals),
            );
            world.round(second * 1000);
        }
        assert_eq!(world.query(&query, 90_000), expected, "{case}");
    }
}

#[test]
fn the_default_rules_use_the_declared_metric_types() {
    let mut world = World::new();
    // In each scrape, 15 s apart, `all` rises by 150, which is 10 per second. Half of the
    // observations of the histogram `time` are at most 1, and the rest are at most 2.
    for step in 0..4 {
        let (all, fast) = (1000 + 150 * step, 1000 + 75 * step);
        let page = format!(
            "# TYPE hits counter\nhits {all}\nuntyped_total {all}\nplain {all}\n\
             # TYPE seats_total gauge\nseats_total 7\n# TYPE open_count gauge\nopen_count 3\n\
             # TYPE time histogram\ntime_bucket{{le=\"1\"}} {fast}\ntime_bucket{{le=\"2\"}} {all}\n\
             time_bucket{{le=\"+Inf\"}} {all}\ntime_count {all}\n\
             idle_bucket{{le=\"1\"}} 5\nidle_bucket{{le=\"+Inf\"}} 5\n\
             # TYPE own counter\nown {all}\nown_per_second 4\n"
        );
        world.scrape(N1, "shop/a", NO_SERVICES, 15_000 * (step + 1), &page);
    }
    world.round(60_000);
    let registry = crate::MetricRegistry::of_nodes(&world.rules, &world.gathered.families, None);
    let (kinds, everything) = (Catalog::built_in(), Selector::everything());
    let pods = crate::resource(&kinds, "pods").unwrap();
    // `expected` is the metric's value, or `None` if the metric must not exist. Each is queried
    // both as a custom metric of the pod and as an external metric.
    for (metric, expected) in [
        ("hits_per_second", Some("10")),
        ("untyped_per_second", Some("10")),
        ("time_count_per_second", Some("10")),
        ("time_p50", Some("1")),
        // 95% lies nine tenths of the way through the bucket from 1 to 2.
        ("time_p95", Some("1.9")),
        ("idle_p95", Some("0")),
        ("seats_total", Some("7")),
        ("plain_per_second", None),
        ("seats_per_second", None),
        ("open_count_per_second", None),
        // These names keep the meanings that they had in releases that ignored metric types: `hits`
        // and `time_count` are the last values, `seats` is the rate of the constant `seats_total`,
        // and `own_per_second` is the pod's own series of that name.
        ("hits", Some("1450")),
        ("time_count", Some("1450")),
        ("seats", Some("0")),
        ("own_per_second", Some("4")),
    ] {
        let custom = registry.custom(&kinds, pods, "shop", metric);
        let custom = custom.map(|(entry, label)| {
            (entry.rule).custom_metric_query(&entry.series, &label, "shop", &["a"], &everything)
        });
        let external = registry.external("shop", metric);
        let external = external.map(|entry| {
            entry
                .rule
                .external_metric_query(&entry.series, "shop", &everything)
        });
        for (query, labels) in [(custom, "a"), (external, "")] {
            let found = query.map(Result::unwrap).map(|query| {
                world.want("shop", &query, 60_000).unwrap();
                world.round(60_000);
                world.query(&query, 60_000)
            });
            let expected = expected.map(|value| format!("{labels} {value}"));
            assert_eq!(found, expected, "{metric}");
        }
    }
}
