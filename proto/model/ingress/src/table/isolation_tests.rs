//! Seeded property tests of tenant isolation. The namespace `own` first serves a host, or paths at
//! a node's IP address. Whatever Ingresses, Gateways and routes other namespaces create later, they
//! must not get those requests.
//!
//! An Ingress is written as its name and a list of words. For example, `m/1 x.s.t/a tls=x.s.t` is
//! the Ingress `1` in the namespace `m`, with the prefix `/a` and a certificate for the host
//! `x.s.t`. A path that ends in `$` is exact. `default` adds a default backend, `alias=` a host
//! alias, and `share=` shares the hosts with other namespaces. `forge=` tries to forge the
//! annotation that records when the Ingress first named its hosts.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::matcher::Request;
use caravel_gateway::table::{Compiled, Table};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{from_value, json};

use super::ownership_tests::{Cluster, reached};
use crate::shared_ports::{Owner, Record, SharedPorts, YIELDING};

const SEEDS: u64 = 200;
const INTRUSIONS_PER_SEED: usize = 12;
const ADDRESS: &str = "192.0.2.10";
/// `*.0.2.10` and `*.10` would match `ADDRESS` if it were treated as a name. The empty string
/// stands for a rule without a host.
const HOSTS: [&str; 7] = ["x.s.t", "*.s.t", "*.t", "y.u", "*.0.2.10", "*.10", ""];
const PATHS: [&str; 5] = ["/", "/a", "/a/b", "/a$", "/b"];

fn pick(random: &mut StdRng, all: &[&'static str]) -> &'static str {
    all.choose(random).unwrap()
}

/// A random host, or one time in four the node's address.
fn host_or_address(random: &mut StdRng) -> &'static str {
    let host = pick(random, &HOSTS);
    if random.random_ratio(1, 4) {
        ADDRESS
    } else {
        host
    }
}

/// A random write of an Ingress in another namespace.
fn intrusion(random: &mut StdRng) -> String {
    let mut line = pick(random, &["m/1", "m/2", "n/1"]).to_owned();
    for _ in 0..random.random_range(0..4) {
        let (host, path) = (pick(random, &HOSTS), pick(random, &PATHS));
        let extra = match random.random_range(0..8) {
            0 => format!("tls={ADDRESS}"),
            1 => format!("tls={}", pick(random, &HOSTS)),
            2 => format!("alias={}", pick(random, &HOSTS)),
            3 => pick(random, &HOSTS).to_owned(),
            _ => pick(random, &["", "default", "share=*", "forge=t0x1"]).to_owned(),
        };
        line += &format!(" {host}{path} {extra}");
    }
    line
}

#[test]
fn later_namespaces_take_neither_a_host_nor_an_address_from_an_ingress() {
    // Columns of `owners`: the owner's Ingress, the request's host, and the paths that no other
    // namespace may get.
    let all = &["/", "/a", "/a/b", "/b"][..];
    let owners = [
        ("x.s.t/", "x.s.t", all),
        ("x.s.t/a$", "x.s.t", all),
        ("x.s.t tls=x.s.t", "x.s.t", all),
        ("*.s.t/a", "x.s.t", all),
        ("z.u/a alias=x.s.t", "x.s.t", all),
        ("/a tls=x.s.t", "x.s.t", all),
        ("default tls=x.s.t", "x.s.t", all),
        ("default tls=*.s.t", "x.s.t", all),
        ("/", ADDRESS, all),
        ("/", "[2001:db8::1]", all),
        // At an address, the owner has only its own paths, and not the whole host.
        ("/a", ADDRESS, &["/a", "/a/b"]),
    ];
    for seed in 0..SEEDS {
        let random = &mut StdRng::seed_from_u64(seed);
        let (owner_rules, host, paths) = *owners.choose(random).unwrap();
        let (mut cluster, mut shared_ports) = (Cluster::default(), SharedPorts::default());
        let mut history = format!("own/1 {owner_rules}");
        cluster.write(&history);
        // Returns the namespace that serves each path, and who provides the host's certificate.
        let observe = |table: &super::Table| {
            let of_path = |path| reached(table, &format!("{host}{path}")).to_owned();
            let namespaces = Vec::from_iter(paths.iter().map(of_path));
            let secret = table.secret(host).cloned();
            (namespaces, secret, table.has_secret("own", host))
        };
        let before = observe(&cluster.table);
        for _ in 0..INTRUSIONS_PER_SEED {
            let line = intrusion(random);
            cluster.write(&line);
            // A Gateway or route in another namespace claims a hostname too, on the ports that
            // Gateways share with Ingresses. The claim with the lowest revision wins. The
            // controller adds the huge offset `YIELDING` to some wildcards, such as `*.com`, so
            // test both cases.
            let claimed = host_or_address(random);
            let yields = claimed.starts_with('*') && random.random();
            let revision = cluster.revision + if yields { YIELDING } else { 0 };
            let record = Record {
                hosts: [(claimed.to_owned(), revision)].into(),
                ..Record::default()
            };
            let source = pick(random, &["Gateway/1", "HTTPRoute/1"]);
            shared_ports.set(source, Some((ObjectName::new("m", source), record)));
            history += &format!("; {line}; {source} {claimed}");
            assert_eq!(observe(&cluster.table), before, "{host}: {history}");
            let owner = shared_ports.owner(&cluster.table, host);
            assert_eq!(owner, Owner::Ingress, "{host}: {history}");
        }
    }
}

#[test]
fn later_ingresses_take_neither_a_host_nor_an_address_from_a_gateway() {
    // Columns: the hostname of the owner's route, and the request's host.
    let owners = [("x.s.t", "x.s.t"), ("*.s.t", "x.s.t"), ("", ADDRESS)];
    for seed in 0..SEEDS {
        let random = &mut StdRng::seed_from_u64(seed);
        let (claimed, host) = *owners.choose(random).unwrap();
        let (mut cluster, mut shared_ports) = (Cluster::default(), SharedPorts::default());
        // The route claims its hostname before any Ingress is written.
        let route_revision = 5;
        cluster.revision = 10;
        let record = Record {
            hosts: [(claimed.to_owned(), route_revision)].into(),
            ..Record::default()
        };
        shared_ports.set("own", Some((ObjectName::new("own", "HTTPRoute/1"), record)));
        let mut history = claimed.to_owned();
        for _ in 0..INTRUSIONS_PER_SEED {
            let line = intrusion(random);
            cluster.write(&line);
            history += &format!("; {line}");
            let owner = shared_ports.owner(&cluster.table, host);
            assert!(matches!(owner, Owner::Gateway(_)), "{host}: {history}");
        }
    }
}

/// Routes for other hostnames or listeners must not get the owner's requests. A route for the same
/// hostname and listener is not tested, because the Gateway API lets it add paths.
#[test]
fn routes_for_other_listeners_or_hostnames_take_nothing_from_a_route() {
    let route =
        |namespace: &'static str, (uid, listener): (&str, &str), hostname: &str, path: &str| {
            let gateway = json!({"namespace": "own", "name": "public"});
            let route = json!({
                "name": {"namespace": namespace, "name": "1"}, "hostnames": [hostname],
                "parents": [{"gateway": gateway, "uid": uid, "listener": listener}],
                "rules": [{"matches": [{"path": {"prefix": path.trim_end_matches(['/', '$'])}}]}],
            });
            Arc::new(Compiled::new(from_value(route).unwrap(), |_| namespace).unwrap())
        };
    // Each listener is a Gateway's UID and the listener's name. The first is the owner's.
    let listeners = [("g", "l"), ("g", "other"), ("other", "l")];
    for seed in 0..SEEDS {
        let random = &mut StdRng::seed_from_u64(seed);
        let (claimed, host) = *[("x.s.t", "x.s.t"), ("", ADDRESS)].choose(random).unwrap();
        let mut table = Table::default();
        table.insert(&route("own", listeners[0], claimed, "/"));
        for _ in 0..INTRUSIONS_PER_SEED {
            let listener = *listeners.choose(random).unwrap();
            let hostname = host_or_address(random);
            if (listener, hostname) != (listeners[0], claimed) {
                table.insert(&route("m", listener, hostname, pick(random, &PATHS)));
            }
        }
        for path in ["/", "/a", "/a/b", "/b"] {
            let request = Request {
                method: "GET",
                path,
                query: "",
                headers: &http::HeaderMap::new(),
            };
            let found = table.route(listeners[0], host, request).unwrap().unwrap();
            assert_eq!(found.compiled.targets, "own", "seed {seed}: {host}{path}");
        }
    }
}

#[test]
fn an_address_is_redirected_to_https_only_for_the_namespace_that_has_its_certificate() {
    let mut cluster = Cluster::default();
    cluster.write(&format!("a/1 /a tls={ADDRESS}"));
    // A request is redirected to HTTPS if `has_secret` is true for the namespace that serves it.
    let has_secret = ["a", "b"].map(|namespace| cluster.table.has_secret(namespace, ADDRESS));
    assert_eq!(has_secret, [true, false]);
}
