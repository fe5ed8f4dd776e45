//! Tests the nftables rules that NetworkPolicies compile to. `tests/e2e` sends real packets through
//! these rules.
//!
//! The compiler, `State`, is incremental: `advance` takes the new objects and returns an nft
//! script. One call recompiles the policies of at most one namespace, and the other changed
//! namespaces wait in `State::stale`.

use std::cell::Cell;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::state::State;
use super::*;
use crate::nftables::syntax::Syntax as _;
use crate::services::{Firewall as _, Nft, RuleDiff};

thread_local! {
    pub(super) static PODS_VISITED: Cell<usize> = const { Cell::new(0) };
    pub(super) static POLICIES_VISITED: Cell<usize> = const { Cell::new(0) };
}

fn compile(objects: &ClusterObjects, local_node: &LocalNode) -> State {
    State::new(objects, local_node).0
}

/// Assembles the table of the first IP family from its base chains, the chains of each namespace,
/// and the shared sets.
fn full_table(state: &State) -> table::Table {
    let filter = &state.filters[0];
    let mut table = filter.base.clone();
    for compiled in filter.namespaces.values() {
        table.merge(compiled.table.clone());
    }
    for (name, set) in &filter.sets {
        table.add_set(name, "", set.elements());
    }
    table
}

fn add_local(local_node: &mut LocalNode, uid: &str, pod: Peer) {
    local_node
        .pods
        .insert(uid.into(), (pod.ips().collect(), Some(pod)));
}

fn pod(namespace: &str, app: &str, ip: &str) -> Peer {
    let port = json!({"name": "http", "protocol": "TCP", "port": 8000 + app.len()});
    let pod = json!({"namespace": namespace, "ip": ip, "labels": {"app": app}, "ports": [port]});
    serde_json::from_value(pod).unwrap()
}

/// Builds the local pods `a/db` and `b/db`, the remote pods `a/web` and `b/web`, and one policy for
/// all pods of `a`. The API also still lists a former pod, `a/stale`, whose IP now belongs to the
/// local `b/db`. That pod must be ignored.
fn cluster(spec: Value) -> (ClusterObjects, LocalNode) {
    let mut objects = ClusterObjects::default();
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
    let local_node = LocalNode {
        ranges: "10.42.0.0/24".parse().unwrap(),
        is_builtin: true,
        pods: (local.map(|pod| (pod.namespace.clone(), (vec![pod.ip], Some(pod))))).into(),
        dns: "10.43.0.10".parse().unwrap(),
        api: "10.43.0.10:6444".parse().unwrap(),
        api_service_addresses: vec!["192.0.2.1:6443".parse().unwrap()],
        nodes: Arc::new(["192.0.2.2".parse().unwrap()].into()),
        proxy: IngressProxy {
            user: Some(7),
            node_ips: vec!["192.0.2.9".parse().unwrap()],
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
        },
    };
    (objects, local_node)
}

/// Returns the rules of the chain `pod/{ip_and_direction}`, with jumps followed and sets written
/// out. It leaves out the last two rules, which accept the pod's own packets and drop the rest.
/// Returns `None` if the pod is not isolated.
///
/// `ip_and_direction` is, for example, `10.42.0.2/ingress`. A resulting rule looks like
/// `ip saddr [10.42.1.2] accept`. An empty list means that the pod is isolated, and that no rule
/// allows any peer.
fn allowed(compiled: &State, ip_and_direction: &str) -> Option<Vec<String>> {
    fn expand(table: &table::Table, rule: &str) -> Vec<String> {
        let expand_set = |word: &str| match word.strip_prefix('@') {
            Some(set) => format!(
                "[{}]",
                Vec::from_iter(table.sets[set].elements.clone()).join(", ")
            ),
            None => word.to_owned(),
        };
        let Some((before, chain)) = rule.split_once("jump ") else {
            return vec![
                rule.split(' ')
                    .map(expand_set)
                    .collect::<Vec<_>>()
                    .join(" "),
            ];
        };
        // Replace `CONDITION jump CHAIN` by the chain's rules, each with the condition in front.
        let rules = table.chains[chain].rules.iter();
        (rules.flat_map(|rule| expand(table, &format!("{before}{rule}")))).collect()
    }
    let table = &full_table(compiled);
    let rules = &table.chains.get(&format!("pod/{ip_and_direction}"))?.rules;
    assert_eq!(rules.last().unwrap(), "drop");
    let jumps = rules[..rules.len() - 2].iter();
    Some(jumps.flat_map(|rule| expand(table, rule)).collect())
}

#[test]
fn a_policy_without_policy_types_gets_the_default_types() {
    // `expected` says whether the pod is isolated for ingress, and for egress.
    for (spec, expected) in [
        (json!({}), [true, false]),
        (json!({"egress": [{}]}), [true, true]),
    ] {
        let (objects, local_node) = cluster(spec);
        let compiled = compile(&objects, &local_node);
        let isolated = ["10.42.0.2/ingress", "10.42.0.2/egress"]
            .map(|chain| allowed(&compiled, chain).is_some());
        assert_eq!(isolated, expected);
    }
}

#[test]
fn rules_allow_their_peers_and_ports() {
    // A `podSelector` for the pods `web`, and a `namespaceSelector` for the namespace `b`.
    let (web, b) = (
        json!({"matchLabels": {"app": "web"}}),
        json!({"matchLabels": {"name": "b"}}),
    );
    let dns =
        json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    // Columns: the direction, the policy's rules, and the expected rules for the pod `a/db`. Square
    // brackets show the elements of a named set.
    //
    // - The built-in Ingress proxy is not a pod. It sends from a node's address with the TTL 255,
    //   which the receiving node has lowered to 254. This node's own proxy is the user 7, and its
    //   node has the IP 192.0.2.9. A block with all pods, 10.42.0.0/16, admits every proxy.
    // - The node's DNS server and its load balancer for the API (port 6444) are at 10.43.0.10.
    // - The named port `http` is 8002 in the pods `db`, and 8003 in the pods `web`.
    #[rustfmt::skip] // a table
    let cases: &[(&str, Value, &[&str])] = &[
        ("ingress", json!([]), &[]),
        ("ingress", json!([{}]), &["accept"]),
        ("ingress", json!([{"from": [{"podSelector": web}]}]), &["ip saddr [10.42.1.2] accept"]),
        ("ingress", json!([{"from": [{"namespaceSelector": b}]}]), &["ip saddr [10.42.0.3, 10.42.1.3] accept"]),
        ("ingress", json!([{"from": [{"namespaceSelector": b, "podSelector": web}]}]), &["ip saddr [10.42.1.3] accept"]),
        ("ingress", json!([{"from": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app.kubernetes.io/name": "caravel-ingress"}}}]}]),
            &["ip saddr [] accept", "ip saddr [192.0.2.2] ip ttl 254 accept", "meta skuid 7 ip ttl 255 accept"]),
        ("ingress", json!([{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]), &["ip saddr 192.0.2.0-192.0.2.255 accept", "meta skuid 7 accept"]),
        ("ingress", json!([{"from": [{"ipBlock": {"cidr": "10.42.0.0/24"}}]}]), &["ip saddr 10.42.0.0-10.42.0.255 accept"]),
        ("ingress", json!([{"from": [{"namespaceSelector": {}, "podSelector": web}]}]), &["ip saddr [10.42.1.2, 10.42.1.3] accept"]),
        ("ingress", json!([{"from": [{"ipBlock": {"cidr": "::/0"}}]}]), &[]),
        ("ingress", json!([{"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}]}]),
            &["ip saddr { 10.0.0.0-10.0.255.255, 10.2.0.0-10.255.255.255 } accept", "ip saddr [192.0.2.2] ip ttl 254 accept", "meta skuid 7 ip ttl 255 accept"]),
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
        let (objects, local_node) = cluster(json!({"policyTypes": [direction], *direction: rules}));
        let compiled = compile(&objects, &local_node);
        let found = allowed(&compiled, &format!("10.42.0.2/{direction}"));
        assert_eq!(found.unwrap(), *expected, "{rules}");
        let pods = full_table(&compiled)
            .chains
            .into_keys()
            .filter(|chain| chain.starts_with("pod/"));
        assert_eq!(pods.count(), 1, "only one pod in one direction is isolated");
    }
}

#[test]
fn of_the_nodes_own_packets_only_the_proxys_are_filtered() {
    let (objects, local_node) = cluster(json!({"policyTypes": ["Ingress"]}));
    let table = full_table(&compile(&objects, &local_node));
    let chain = &table.chains["from-proxy"];
    assert_eq!(chain.hook, Some("output priority -19"));
    assert_eq!(
        chain.rules[1..],
        ["meta skuid 7 ip daddr vmap @ingress-pods"]
    );
}

#[test]
fn the_proxy_has_traefiks_labels_while_it_serves_that_class() {
    let traefik = json!({"matchLabels": {"app.kubernetes.io/name": "traefik"}});
    let from = json!([{"namespaceSelector": {}, "podSelector": traefik}]);
    let (mut objects, local_node) = cluster(json!({"ingress": [{"from": from}]}));
    let mut state = compile(&objects, &local_node);
    // Each step writes one IngressClass. Columns: its name, whether it makes the proxy serve
    // `traefik`, and whether the policy then admits the proxy.
    for (class, serves, expected) in [
        ("caravel", false, false),
        ("caravel", true, true),
        ("traefik", false, false),
        ("traefik", true, true),
    ] {
        let label = serves.then(|| (SERVES_TRAEFIK.to_owned(), String::new()));
        let labels = Arc::new(BTreeMap::from_iter(label));
        (objects.namespaces).insert(format!("{CLASS_PREFIX}{class}"), labels);
        state.advance(&objects, &local_node);
        let rules = allowed(&state, "10.42.0.2/ingress").unwrap();
        let proxy_rules = rules.iter().filter(|rule| rule.contains("ttl")).count();
        assert_eq!(
            proxy_rules,
            if expected { 2 } else { 0 },
            "{class} {serves}"
        );
    }
}

#[test]
fn deleting_a_peer_pod_changes_only_one_set_element() {
    let rule = json!({"from": [{"namespaceSelector": {}}]});
    let (mut objects, local_node) =
        cluster(json!({"policyTypes": ["Ingress"], "ingress": [rule, rule]}));
    let mut state = compile(&objects, &local_node);
    objects.pods.remove("b/web");
    let script = state.advance(&objects, &local_node);
    assert!(script.starts_with("delete element") && script.ends_with(" { 10.42.1.3 }\n"));
    assert_eq!(script.lines().count(), 1);
}

#[test]
fn a_local_pod_with_unknown_labels_is_isolated() {
    let (objects, mut local_node) = cluster(json!({"policyTypes": ["Ingress"]}));
    (local_node.pods).insert("c".into(), (vec!["10.42.0.9".parse().unwrap()], None));
    let compiled = compile(&objects, &local_node);
    assert_eq!(allowed(&compiled, "10.42.0.9/egress"), Some(Vec::new()));
}

#[test]
fn an_over_budget_network_policy_fails_closed_without_affecting_other_namespaces() {
    let spec =
        |rule: &Value, count| json!({"policyTypes": ["Ingress"], "ingress": vec![rule; count]});
    let small = cluster(spec(&json!({}), 1)).0.policies["a/p"].clone();
    let with_set = json!({"ports": [{"port": 1}, {"port": 3}]});
    let blocks = (0..100).map(|number| json!({"ipBlock": {"cidr": format!("10.{number}.0.0/24")}}));
    let with_ranges = json!({"from": Vec::from_iter(blocks)});
    // Each namespace has a budget for the cost of its rules: about 5000 empty rules, and fewer with
    // a set of ports or many IP ranges. Each case repeats one rule often enough to exceed it.
    for (rule, count) in [(json!({}), 5001), (with_set, 1400), (with_ranges, 300)] {
        let (mut objects, local_node) = cluster(spec(&rule, count));
        objects.policies.insert("b/p".into(), small.clone());
        let compiled = compile(&objects, &local_node);
        assert_eq!(Vec::from_iter(compiled.over_budget()), ["a/p"]);
        // The pod `a/db` is isolated and accepts nothing, while `b/db` has its usual rule.
        assert_eq!(allowed(&compiled, "10.42.0.2/ingress"), Some(Vec::new()));
        assert_eq!(allowed(&compiled, "10.42.0.3/ingress").unwrap(), ["accept"]);
        assert_eq!(
            compiled.filters[0].namespaces["a"].table.chains.len(),
            1,
            "the namespace has no chain but its pod's"
        );
    }
}

#[test]
fn each_ip_family_has_its_own_peers_and_ip_blocks() {
    let blocks = ["fd00::/8", "10.0.0.0/8"].map(|cidr| json!({"ipBlock": {"cidr": cidr}}));
    let rules = json!([{"from": blocks}, {"from": [{"podSelector": {}}]}]);
    let (objects, mut local_node) = cluster(json!({"policyTypes": ["Ingress"], "ingress": rules}));
    local_node.ranges = "fd42::/64,10.42.0.0/24".parse().unwrap();
    // Give `a/db`, whose UID is `a`, an IPv6 address. IPv6 is the first family here, so `allowed`
    // reads the IPv6 table. A chain's name has dots instead of colons.
    let (ips, pod) = local_node.pods.get_mut("a").unwrap();
    ips.push("fd42::2".parse().unwrap());
    pod.as_mut().unwrap().second_ip = Some(ips[1]);
    let compiled = compile(&objects, &local_node);
    let expected = [
        "ip6 saddr fd00::-fdff:ffff:ffff:ffff:ffff:ffff:ffff:ffff accept",
        "ip6 saddr [fd42::2] accept",
    ];
    assert_eq!(allowed(&compiled, "fd42..2/ingress").unwrap(), expected);
    assert_eq!(
        Vec::from_iter(compiled.filters.iter().map(|filter| filter.family.ip())),
        ["ip6", "ip"]
    );
}

/// Returns the spec of an egress policy whose peers and ports need sets of pods. `draw(n)` returns
/// a random number below `n`.
fn random_egress_spec(app: &str, draw: &mut impl FnMut(usize) -> usize) -> Value {
    let pods = json!({"matchLabels": {"app": app}});
    let namespaces = json!({"matchLabels": {"name": app}});
    let peers = [
        json!({"podSelector": pods}),
        json!({"namespaceSelector": namespaces}),
        json!({"namespaceSelector": {}, "podSelector": pods}),
    ];
    let ports = [json!([]), json!([{"port": "http"}])];
    let egress = json!([{"to": [peers[draw(3)]], "ports": ports[draw(2)]}]);
    let pod_selectors = [pods, json!({})];
    json!({"podSelector": pod_selectors[draw(2)], "policyTypes": ["Egress"], "egress": egress})
}

/// Removes the local pod that has a random IP. Usually a new pod takes the IP, and sometimes the
/// node does not know the new pod's labels.
fn replace_local_pod(
    local_node: &mut LocalNode,
    namespace: &str,
    app: &str,
    draw: &mut impl FnMut(usize) -> usize,
) {
    let host = 2 + draw(5);
    let mut new_pod = pod(namespace, app, &format!("10.42.0.{host}"));
    new_pod.second_ip = format!("fd42::{host}").parse().ok();
    local_node.pods.retain(|_, (ips, _)| ips[0] != new_pod.ip);
    let knows_labels = draw(6) > 0;
    let is_replaced = draw(4) > 0;
    if is_replaced {
        let uid = format!("{host}{namespace}");
        let labelled_pod = knows_labels.then(|| new_pod.clone());
        local_node
            .pods
            .insert(uid, (new_pod.ips().collect(), labelled_pod));
    }
}

/// Makes one random change to a policy, a namespace or a pod.
fn make_random_change(
    objects: &mut ClusterObjects,
    local_node: &mut LocalNode,
    draw: &mut impl FnMut(usize) -> usize,
) {
    let namespace = ["a", "b", "c", "a-b", "kube-system"][draw(5)];
    let key = format!("{namespace}/{}", draw(3));
    let app = ["web", "db"][draw(2)];
    // The more numbers an arm matches, the more frequent its change is.
    match draw(13) {
        0 => {
            objects.policies.remove(&key);
        }
        1 | 2 => {
            let spec = random_egress_spec(app, draw);
            let policy = serde_json::from_value(json!({"spec": spec})).unwrap();
            objects.policies.insert(key, Arc::new(policy));
        }
        3 => {
            objects.namespaces.remove(namespace);
        }
        // Relabel a namespace, which changes the pods that selectors match.
        4 => {
            let labels = [("name".to_owned(), app.to_owned())];
            objects
                .namespaces
                .insert(namespace.into(), Arc::new(labels.into()));
        }
        5 | 6 => {
            objects.pods.remove(&key);
        }
        7..10 => replace_local_pod(local_node, namespace, app, draw),
        // Write a pod's API object. Some IPs are used twice, and some are in this node's range.
        _ => {
            let mut new_pod = pod(namespace, app, &format!("10.42.{}.{}", draw(3), draw(4)));
            new_pod.second_ip =
                (draw(2) == 0).then(|| format!("fd43::{}", draw(4)).parse().unwrap());
            objects.pods.insert(key, Arc::new(new_pod));
        }
    }
}

/// Makes `steps` batches of random changes, and asserts that the incremental result equals a full
/// compilation. `apply` gets each nft script, including those that leave some namespaces stale.
fn apply_random_changes(steps: usize, mut apply: impl FnMut(String)) {
    let mut random = StdRng::seed_from_u64(1);
    let mut draw = |below: usize| random.random_range(0..below);
    let (mut objects, mut local_node) = cluster(json!({}));
    local_node.ranges = "10.42.0.0/24,fd42::/64".parse().unwrap();
    let (mut state, script) = State::new(&objects, &local_node);
    apply(script);
    for step in 0..steps {
        for _ in 0..=draw(8) {
            make_random_change(&mut objects, &mut local_node, &mut draw);
        }
        apply(state.advance(&objects, &local_node));
        // At times, and at the end, let all stale namespaces catch up, and then compare.
        if draw(3) == 0 || step + 1 == steps {
            while !state.stale.is_empty() {
                apply(state.advance(&objects, &local_node));
            }
            let expected = compile(&objects, &local_node);
            assert_eq!(
                (&state.filters, &state.bridge),
                (&expected.filters, &expected.bridge),
                "step {step}"
            );
        }
    }
    // The last script replaces all tables with a full compilation.
    let (_, replacement) = State::new(&objects, &local_node);
    apply(replacement);
}

#[test]
fn incremental_changes_give_the_same_rules_as_a_full_compilation() {
    // The assertions are in `apply_random_changes`, and need no scripts.
    apply_random_changes(1000, |_script| {});
}

#[test]
fn the_kernel_has_the_same_rules_after_changes_as_after_a_fresh_start() {
    if caravel_support::skip::without_root() {
        return;
    }
    let in_namespace = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        // Returns the kernel's rules as sorted words, so that their order does not matter.
        let words = || {
            let listed = std::process::Command::new("nft")
                .args(["list", "ruleset"])
                .output();
            let text = String::from_utf8(listed.unwrap().stdout)
                .unwrap()
                .replace(',', " ");
            let mut words = Vec::from_iter(text.split_whitespace().map(str::to_owned));
            words.sort();
            words
        };
        // The last script deletes all tables and writes a full compilation. The rules from just
        // before it, which the incremental changes built, must be the same.
        let mut before_last_replacement = Vec::new();
        apply_random_changes(40, |script| {
            if script.contains("delete table") {
                before_last_replacement = words();
            }
            Nft.apply(&RuleDiff { script }).unwrap();
        });
        assert_eq!(before_last_replacement, words());
    });
    in_namespace.join().unwrap();
}

#[test]
fn the_network_policy_budget_is_reevaluated_when_pods_are_added_or_removed() {
    // These rules use up nearly the whole budget, so the size of one set decides whether it fits.
    let mut rules = vec![json!({}); 4994];
    rules.push(json!({"from": [{"podSelector": {}}]}));
    let (mut objects, local_node) = cluster(json!({"policyTypes": ["Ingress"], "ingress": rules}));
    let mut state = compile(&objects, &local_node);
    // Each step sets the number of additional pods in that set: it fits, outgrows the budget, and
    // fits again.
    for (count, is_over) in [(20, false), (100, true), (20, false)] {
        for number in 0..100 {
            let key = format!("a/{number}");
            objects.pods.remove(&key);
            if number < count {
                objects
                    .pods
                    .insert(key, Arc::new(pod("a", "web", &format!("10.42.2.{number}"))));
            }
        }
        state.retry_over_budget();
        state.advance(&objects, &local_node);
        assert_eq!(state.filters, compile(&objects, &local_node).filters);
        assert_eq!(!state.over_budget().is_empty(), is_over, "{count} pods");
    }
}

#[test]
fn no_change_visits_the_pods_of_unrelated_namespaces() {
    let visited = [10, 5000].map(|count| {
        let (mut objects, local_node) = cluster(
            json!({"policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": {}}]}]}),
        );
        let unrelated = Arc::new(pod("b", "web", "10.42.3.3"));
        objects
            .pods
            .extend((0..count).map(|number| (format!("b/{number}"), unrelated.clone())));
        // The compiler counts the pods that it examines. `take` reads and resets that counter.
        PODS_VISITED.take();
        let mut state = compile(&objects, &local_node);
        let to_compile = PODS_VISITED.take();
        objects
            .pods
            .insert("a/new".into(), Arc::new(pod("a", "web", "10.42.2.2")));
        objects.pods.remove("b/1");
        let script = state.advance(&objects, &local_node);
        assert!(script.starts_with("add element") && script.ends_with(" { 10.42.2.2 }\n"));
        (to_compile, PODS_VISITED.take())
    });
    // The full compilation and the change each visit as many pods with 10 pods in `b` as with 5000.
    assert_eq!(visited, [(2, 2); 2]);
}

#[test]
fn a_namespace_with_a_new_pod_is_compiled_alone_and_before_network_policy_changes() {
    // The new pods are in namespace `b`, and the policies of `a` change.
    for policies_in_b in [0, 1] {
        let (mut objects, mut local_node) =
            cluster(json!({"policyTypes": ["Ingress"], "ingress": [{}]}));
        let policy = objects.policies["a/p"].clone();
        if policies_in_b == 1 {
            objects.policies.insert("b/p".to_owned(), policy.clone());
        }
        let mut state = compile(&objects, &local_node);
        objects
            .policies
            .extend((0..100).map(|number| (format!("a/{number}"), policy.clone())));
        add_local(&mut local_node, "new", pod("b", "web", "10.42.0.4"));
        POLICIES_VISITED.take();
        state.advance(&objects, &local_node);
        // Only the policies of `b` were compiled, and the 101 policies of `a` still wait.
        assert_eq!(POLICIES_VISITED.take(), policies_in_b);
        assert_eq!(state.stale, ["a"]);

        // Namespace `a` is compiled next, although `b` has another new pod.
        add_local(&mut local_node, "next", pod("b", "web", "10.42.0.5"));
        state.advance(&objects, &local_node);
        assert_eq!(POLICIES_VISITED.take(), 101);
        // Until `b` is compiled, that pod accepts nothing (an empty list) if `b` has a policy.
        // Without a policy, the pod is not isolated (`None`).
        assert_eq!(
            allowed(&state, "10.42.0.5/ingress"),
            (policies_in_b > 0).then(Vec::new)
        );
    }
}
