//! What policies compile to. `tests/e2e` sends real packets through the rules.

use std::cell::Cell;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};

use super::*;

thread_local! {
    pub(super) static PODS_VISITED: Cell<usize> = const { Cell::new(0) };
}

fn pod(namespace: &str, app: &str, ip: &str) -> Peer {
    let port = json!({"name": "http", "protocol": "TCP", "port": 8000 + app.len()});
    let pod = json!({"namespace": namespace, "ip": ip, "labels": {"app": app}, "ports": [port]});
    serde_json::from_value(pod).unwrap()
}

/// The local pods `a/db` and `b/db`, the remote pods `a/web` and `b/web`, and one policy for all pods of `a`.
fn cluster(spec: Value) -> (Objects, Machine) {
    let mut objects = Objects::default();
    let policy = serde_json::from_value(json!({"spec": spec})).unwrap();
    objects.policies.insert("a/p".into(), Arc::new(policy));
    for name in ["a", "b", "kube-system"] {
        let labels = [("name".to_owned(), name.to_owned())];
        (objects.namespaces).insert(name.into(), Arc::new(labels.into()));
    }
    for (key, pod) in [
        ("a/web", pod("a", "web", "10.42.1.2")),
        ("b/web", pod("b", "web", "10.42.1.3")),
        ("a/stale", pod("a", "web", "10.42.0.3")),
    ] {
        objects.pods.insert(key.into(), Arc::new(pod));
    }
    let local = [pod("a", "db", "10.42.0.2"), pod("b", "db", "10.42.0.3")];
    let machine = Machine {
        ranges: "10.42.0.0/24".parse().unwrap(),
        pods: (local.map(|pod| (pod.namespace.clone(), (vec![pod.ip], Some(pod))))).into(),
        dns: "10.43.0.10".parse().unwrap(),
        api: "10.43.0.10:6444".parse().unwrap(),
        api_aliases: vec!["192.0.2.1:6443".parse().unwrap()],
    };
    (objects, machine)
}

/// A pod's rules with jumps followed and sets written out, without the two that end every pod's chain.
fn allowed(compiled: &Compiled, pod: &str) -> Option<Vec<String>> {
    fn expand(table: &table::Table, rule: &str) -> Vec<String> {
        let word = |word: &str| match word.strip_prefix('@') {
            Some(set) => format!(
                "[{}]",
                Vec::from_iter(table.sets[set].elements.clone()).join(", ")
            ),
            None => word.to_owned(),
        };
        let Some((before, chain)) = rule.split_once("jump ") else {
            return vec![rule.split(' ').map(word).collect::<Vec<_>>().join(" ")];
        };
        let rules = table.chains[chain].rules.iter();
        (rules.flat_map(|rule| expand(table, &format!("{before}{rule}")))).collect()
    }
    let table = &compiled.tables[0];
    let rules = &table.chains.get(&format!("pod/{pod}"))?.rules;
    assert_eq!(rules.last().unwrap(), "drop");
    let jumps = rules[..rules.len() - 2].iter();
    Some(jumps.flat_map(|rule| expand(table, rule)).collect())
}

#[test]
fn rules_allow_their_peers_and_ports() {
    let (web, b) = (
        json!({"matchLabels": {"app": "web"}}),
        json!({"matchLabels": {"name": "b"}}),
    );
    let dns =
        json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    #[rustfmt::skip] // a table
    let cases: &[(&str, Value, &[&str])] = &[
        ("ingress", json!([]), &[]),
        ("ingress", json!([{}]), &["accept"]),
        ("ingress", json!([{"from": [{"podSelector": web}]}]), &["ip saddr [10.42.1.2] accept"]),
        ("ingress", json!([{"from": [{"namespaceSelector": b}]}]), &["ip saddr [10.42.0.3, 10.42.1.3] accept"]),
        ("ingress", json!([{"from": [{"namespaceSelector": b, "podSelector": web}]}]), &["ip saddr [10.42.1.3] accept"]),
        ("ingress", json!([{"from": [{"ipBlock": {"cidr": "::/0"}}]}]), &[]),
        ("ingress", json!([{"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}]}]),
            &["ip saddr { 10.0.0.0-10.0.255.255, 10.2.0.0-10.255.255.255 } accept"]),
        ("ingress", json!([{"ports": [{"port": 80, "endPort": 90}, {"port": 85}, {"protocol": "UDP"}]}]),
            &["tcp dport 80-90 accept", "udp dport 0-65535 accept"]),
        ("ingress", json!([{"ports": [{"port": "http", "protocol": "UDP"}]}]), &["ip daddr . udp dport [] accept"]),
        ("egress", json!([{"to": [{"podSelector": web}], "ports": [{"port": "http"}]}]),
            &["ip daddr [10.42.1.2] ip daddr . tcp dport [10.42.0.2 . 8002, 10.42.0.3 . 8002, 10.42.1.2 . 8003, 10.42.1.3 . 8003] accept"]),
        ("egress", json!([{"to": [dns], "ports": [{"port": 53, "protocol": "UDP"}]}]),
            &["ip daddr [] udp dport 53 accept", "ip daddr 10.43.0.10 udp dport 53 accept"]),
        ("egress", json!([{"to": [{"ipBlock": {"cidr": "192.0.2.1/32"}}], "ports": [{"port": 6443}]}]),
            &["ip daddr 192.0.2.1 tcp dport 6443 accept", "ip daddr 10.43.0.10 tcp dport 6444 accept"]),
        ("egress", json!([{"ports": [{"port": 80}]}]), &["tcp dport 80 accept"]),
    ];
    for (direction, rules, expected) in cases {
        let (objects, machine) = cluster(json!({"policyTypes": [direction], *direction: rules}));
        let compiled = compile(&objects, &machine);
        let found = allowed(&compiled, &format!("10.42.0.2/{direction}"));
        assert_eq!(found.unwrap(), *expected, "{rules}");
        let pods = (compiled.tables[0].chains.keys()).filter(|it| it.starts_with("pod/"));
        assert_eq!(pods.count(), 1, "only one pod in one direction is isolated");
    }
}

#[test]
fn a_changed_peer_is_one_element() {
    let rule = json!({"from": [{"namespaceSelector": {}}]});
    let (mut objects, machine) =
        cluster(json!({"policyTypes": ["Ingress"], "ingress": [rule, rule]}));
    let before = compile(&objects, &machine);
    objects.pods.remove("b/web");
    let after = compile(&objects, &machine);
    let script = after.tables[0].script(Some(&before.tables[0]));
    assert!(script.starts_with("delete element") && script.ends_with(" { 10.42.1.3 }\n"));
    assert_eq!(script.lines().count(), 1);
    assert_eq!(after.tables[1], before.tables[1]);
}

#[test]
fn an_unknown_pod_is_isolated_and_no_policy_means_no_table() {
    let (mut objects, mut machine) = cluster(json!({"policyTypes": ["Ingress"]}));
    (machine.pods).insert("c".into(), (vec!["10.42.0.9".parse().unwrap()], None));
    let compiled = compile(&objects, &machine);
    assert_eq!(allowed(&compiled, "10.42.0.9/egress"), Some(Vec::new()));
    objects.policies.clear();
    assert_eq!(compile(&objects, &machine), Compiled::default());
}

#[test]
fn a_policy_over_the_budget_allows_nothing_and_harms_no_other_namespace() {
    let spec = |rules| json!({"policyTypes": ["Ingress"], "ingress": vec![json!({}); rules]});
    let (mut objects, machine) = cluster(spec(20_000));
    let small = cluster(spec(1)).0.policies["a/p"].clone();
    objects.policies.insert("b/p".into(), small);
    let compiled = compile(&objects, &machine);
    assert_eq!(Vec::from_iter(&compiled.over_budget), ["a/p"]);
    assert_eq!(allowed(&compiled, "10.42.0.2/ingress"), Some(Vec::new()));
    assert_eq!(allowed(&compiled, "10.42.0.3/ingress").unwrap(), ["accept"]);
}

#[test]
fn each_family_has_its_own_peers_and_blocks() {
    let blocks = ["fd00::/8", "10.0.0.0/8"].map(|cidr| json!({"ipBlock": {"cidr": cidr}}));
    let rules = json!([{"from": blocks}, {"from": [{"podSelector": {}}]}]);
    let (objects, mut machine) = cluster(json!({"policyTypes": ["Ingress"], "ingress": rules}));
    machine.ranges = "fd42::/64,10.42.0.0/24".parse().unwrap();
    let (ips, pod) = machine.pods.get_mut("a").unwrap();
    ips.push("fd42::2".parse().unwrap());
    pod.as_mut().unwrap().second_ip = Some(ips[1]);
    let compiled = compile(&objects, &machine);
    let expected = [
        "ip6 saddr fd00::-fdff:ffff:ffff:ffff:ffff:ffff:ffff:ffff accept",
        "ip6 saddr [fd42::2] accept",
    ];
    assert_eq!(allowed(&compiled, "fd42..2/ingress").unwrap(), expected);
    assert_eq!(
        Vec::from_iter(compiled.tables.iter().map(|it| it.family)),
        ["ip6", "ip", "bridge"]
    );
}

/// Checks an incremental update against a compilation, and returns whether one was possible.
fn updates(compiled: &mut Compiled, old: &Objects, new: &Objects, machine: &Machine) -> bool {
    let before = compiled.clone();
    let expected = compile(new, machine);
    let script = incremental::update(compiled, old, new, machine);
    if let Some(script) = &script {
        assert_eq!(*compiled, expected);
        let tables = expected.tables.iter().zip(&before.tables);
        assert_eq!(
            *script,
            String::from_iter(tables.map(|(new, old)| new.script(Some(old))))
        );
    } else {
        assert_eq!(*compiled, before);
    }
    *compiled = expected;
    script.is_some()
}

#[test]
fn changes_lead_to_the_rules_that_a_compilation_gives() {
    let mut random = StdRng::seed_from_u64(1);
    let mut draw = |below: usize| random.random_range(0..below);
    let (mut objects, mut machine) = cluster(json!({}));
    machine.ranges = "10.42.0.0/24,fd42::/64".parse().unwrap();
    let mut compiled = compile(&objects, &machine);
    let mut incremental = 0;
    for _ in 0..1000 {
        let old = objects.clone();
        for _ in 0..=draw(3) {
            let namespace = ["a", "b", "c", "d", "a-b", "kube-system"][draw(6)];
            let key = format!("{namespace}/{}", draw(3));
            let app = ["web", "db"][draw(2)];
            match draw(12) {
                0 => drop(objects.policies.remove(&key)),
                1 => {
                    let pods = json!({"matchLabels": {"app": app}});
                    let namespaces = json!({"matchLabels": {"name": app}});
                    let peers = [
                        json!({"podSelector": pods}),
                        json!({"namespaceSelector": namespaces}),
                        json!({"namespaceSelector": {}, "podSelector": pods}),
                    ];
                    let ports = [json!([]), json!([{"port": "http"}])];
                    let spec = json!({"policyTypes": ["Egress"], "egress": [{"to": [peers[draw(3)]], "ports": ports[draw(2)]}]});
                    objects.policies.insert(
                        key,
                        Arc::new(serde_json::from_value(json!({"spec": spec})).unwrap()),
                    );
                }
                2 => drop(objects.namespaces.remove(namespace)),
                3 => drop(objects.namespaces.insert(
                    namespace.into(),
                    Arc::new([("name".into(), app.into())].into()),
                )),
                4..8 => drop(objects.pods.remove(&key)),
                _ => {
                    // Some IPs are used twice, and some are in this node's range.
                    let mut pod = pod(namespace, app, &format!("10.42.{}.{}", draw(3), draw(4)));
                    pod.second_ip =
                        (draw(2) == 0).then(|| format!("fd43::{}", draw(4)).parse().unwrap());
                    objects.pods.insert(key, Arc::new(pod));
                }
            }
        }
        incremental += usize::from(updates(&mut compiled, &old, &objects, &machine));
    }
    assert!(
        incremental > 500,
        "only {incremental} changes were incremental"
    );
}

#[test]
fn pods_can_take_a_namespace_over_its_budget_and_back() {
    let mut rules = vec![json!({}); 4997];
    rules.push(json!({"from": [{"podSelector": {}}]}));
    let (mut objects, machine) = cluster(json!({"policyTypes": ["Ingress"], "ingress": rules}));
    let mut compiled = compile(&objects, &machine);
    for (count, is_incremental, is_over) in
        [(20, true, false), (60, false, true), (20, false, false)]
    {
        let old = objects.clone();
        for number in 0..60 {
            let key = format!("a/{number}");
            objects.pods.remove(&key);
            if number < count {
                objects
                    .pods
                    .insert(key, Arc::new(pod("a", "web", &format!("10.42.2.{number}"))));
            }
        }
        assert_eq!(
            updates(&mut compiled, &old, &objects, &machine),
            is_incremental,
            "{count} pods"
        );
        assert_eq!(!compiled.over_budget.is_empty(), is_over, "{count} pods");
    }
}

#[test]
fn no_change_visits_the_pods_of_unrelated_namespaces() {
    let visited = [10, 5000].map(|count| {
        let (mut objects, machine) = cluster(
            json!({"policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}),
        );
        let unrelated = Arc::new(pod("b", "web", "10.42.3.3"));
        objects
            .pods
            .extend((0..count).map(|number| (format!("b/{number}"), unrelated.clone())));
        PODS_VISITED.take();
        let mut compiled = compile(&objects, &machine);
        let to_compile = PODS_VISITED.take();
        let mut new = objects.clone();
        new.pods
            .insert("a/new".into(), Arc::new(pod("a", "web", "10.42.2.2")));
        new.pods.remove("b/1");
        let script = incremental::update(&mut compiled, &objects, &new, &machine).unwrap();
        assert!(script.starts_with("add element") && script.ends_with(" { 10.42.2.2 }\n"));
        (to_compile, PODS_VISITED.take())
    });
    assert_eq!(visited, [(2, 2); 2]);
}
