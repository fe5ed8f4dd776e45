//! Tests which namespace owns a host or a path. Each test applies a sequence of Ingress writes as
//! the API server would, and checks which namespace a request then reaches. For example:
//!
//! ```text
//! a/1 x.t/   writes Ingress 1 of namespace a, with a rule for the host x.t and the prefix /
//! a/1 /p     the same Ingress, with a rule for any host and the prefix /p
//! a/1        deletes that Ingress
//! ```
//!
//! `Cluster::write` has the full notation. In a request, `h` is a host that no rule names.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use super::*;
use crate::tenancy::claims;

#[derive(Default)]
pub(super) struct Cluster {
    stored: BTreeMap<ObjectName, Ingress>,
    pub table: Table,
    pub revision: u64,
}

impl Cluster {
    /// Applies one write of the form `NAMESPACE/NAME WORD...`. Without a word, it deletes the
    /// Ingress. A word is one of these:
    ///
    /// - `HOST/PREFIX` or `HOST/EXACT$` is a rule, whose host may be empty. `HOST` alone is a rule
    ///   without paths.
    /// - `default` adds a default backend, and `tls=HOST` a certificate.
    /// - `share=NAMESPACES` and `alias=HOST` set `shared-with` and `server-alias`.
    /// - `forge=VALUE` tries to forge the API server's annotation of *claims*, which records when
    ///   the Ingress first named each host or path.
    /// - `old` writes as an older release, which does not record that annotation.
    pub fn write(&mut self, line: &str) -> ObjectName {
        let mut words = line.split_whitespace();
        let (namespace, name) = words.next().unwrap().split_once('/').unwrap();
        let key = ObjectName::new(namespace, name);
        let mut rules = Vec::new();
        let mut annotations = json!({});
        let mut records_claims = true;
        let mut spec = json!({"ingressClassName": "caravel"});
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        for word in words {
            match word.split_once('=') {
                Some(("share", with)) => {
                    annotations["ingress.caravel.io/shared-with"] = with.into()
                }
                Some(("alias", host)) => {
                    annotations["nginx.ingress.kubernetes.io/server-alias"] = host.into()
                }
                Some(("tls", host)) => {
                    spec["tls"] = json!([{"hosts": [host], "secretName": "tls"}])
                }
                // This is `forge=VALUE`.
                Some((_, record)) => annotations[claims::ANNOTATION] = record.into(),
                None if word == "old" => records_claims = false,
                None if word == "default" => spec["defaultBackend"] = backend.clone(),
                None if !word.contains('/') => rules.push(json!({"host": word})),
                None => rules.push(rule_with_path(word, &backend)),
            }
        }
        self.revision += 1;
        let old = self.stored.remove(&key);
        if !rules.is_empty() || spec.get("defaultBackend").is_some() {
            let now = k8s_openapi::jiff::Timestamp::from_second(self.revision as i64).unwrap();
            let created = old
                .as_ref()
                .map(|stored| &stored.metadata.creation_timestamp);
            let metadata = json!({"namespace": namespace, "name": name, "annotations": annotations,
                "creationTimestamp": created.map_or(json!(now.to_string()), |time| json!(time))});
            spec["rules"] = json!(rules);
            let mut new: Ingress =
                serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            if records_claims {
                // A new claim is as old as the same claim of another Ingress of the namespace.
                let inherited = |claim: claims::Claim<'_>| self.table.inherited(namespace, claim);
                claims::record(&mut new, old.as_ref(), inherited);
            }
            new.metadata.resource_version = Some(self.revision.to_string());
            self.stored.insert(key.clone(), new);
        }
        self.table
            .set(&key, self.stored.get(&key).and_then(Rules::of));
        key
    }
}

/// Builds the rule for `HOST/PREFIX` or `HOST/EXACT$`.
fn rule_with_path(word: &str, backend: &serde_json::Value) -> serde_json::Value {
    let (host, path) = word.split_at(word.find('/').unwrap());
    let path_type = if path.ends_with('$') {
        "Exact"
    } else {
        "Prefix"
    };
    let path = path.trim_end_matches('$');
    let paths = json!([{"path": path, "pathType": path_type, "backend": backend}]);
    json!({"host": host, "http": {"paths": paths}})
}

/// The namespace that serves `HOST/PATH`, or `404`.
pub(super) fn reached<'a>(table: &'a Table, url: &str) -> &'a str {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let backend = table.route(host, path);
    backend.map_or("404", |backend| &backend.ingress.namespace)
}

#[test]
fn hosts_and_paths_stay_with_the_namespace_that_had_them_first() {
    // Columns: the writes; a request; the namespace that it reaches; the Ingresses with a conflict.
    // In the first row, `b/1` is created for b.t, `a/1` claims a.t, and `b/1` is then edited to
    // want a.t too. Although `b/1` is older, `a` keeps the host and `b/1` has a conflict.
    #[rustfmt::skip] // a table
    let cases = [
        ("b/1 b.t/; a/1 a.t/; b/1 a.t/", "a.t/", "a", "b/1"),
        // A forged claim is ignored.
        ("b/1 b.t/; a/1 a.t/; b/1 a.t/ forge=t0x1", "a.t/", "a", "b/1"),
        // The owner keeps the host while it edits or replaces its Ingress.
        ("a/1 a.t/; b/1 a.t/x; a/1 a.t/ c.t/; a/1 a.t/", "a.t/x", "a", "b/1"),
        ("a/1 a.t/; b/1 a.t/; a/2 a.t/; a/1", "a.t/", "a", "b/1"),
        // A released host goes to the namespace that has wanted it longest.
        ("c/1 c.t/; a/1 a.t/; b/1 a.t/; a/1; c/1 a.t/", "a.t/", "b", "c/1"),
        // Only the owner can share a host, and it keeps its own paths.
        ("a/1 a.t/ share=b; b/1 a.t/x; c/1 a.t/x/y", "a.t/x/y", "b", "c/1"),
        ("a/1 a.t/ share=*; b/1 a.t/", "a.t/", "a", "b/1"),
        ("a/1 a.t/; b/1 a.t/x share=*", "a.t/x", "a", "b/1"),
        // An alias is claimed like any other host, and the claim survives edits.
        ("b/1 b.t/; a/1 a.t/; b/1 b.t/ alias=a.t", "a.t/", "a", "b/1"),
        ("a/1 a.t/ alias=x.t; b/1 x.t/; a/1 a.t/ alias=c.t,x.t", "x.t/", "a", "b/1"),
        ("a/1 a.t/ alias=x.t; b/1 x.t/; a/1 x.t/", "x.t/", "a", "b/1"),
        // An alias that an older release stored makes no claim.
        ("b/1 b.t/ alias=a.t old; a/1 a.t/; b/1 b.t/ alias=a.t", "a.t/", "a", "b/1"),
        // An alias of another namespace's host does not expose that namespace's rules.
        ("a/1 a.t/; b/1 a.t/x alias=b.t", "b.t/", "404", "b/1"),
        // `/%61` and `//%61` are spellings of `/a`, and make the same claim.
        ("a/1 /a; b/1 //%61/x", "h/a/x", "a", "b/1"),
        ("a/1 /a; b/1 /a; a/2 /%61; a/1", "h/a", "a", "b/1"),
        // A wildcard reserves the hosts one level below it, unless it is shared.
        ("a/1 *.t/; b/1 x.t/", "x.t/", "a", "b/1"),
        ("a/1 *.t/; b/1 x.y.t/", "x.y.t/", "b", ""),
        ("a/1 *.t/ share=c,b; b/1 x.t/", "x.t/", "b", ""),
        ("a/1 *.t/ share=b; b/1 x.t/; a/2 x.t/", "x.t/", "b", "a/2"),
        // Ending the sharing takes the host back.
        ("a/1 *.t/ share=b; b/1 x.t/; a/1 *.t/", "x.t/", "a", "b/1"),
        // The owner keeps a reserved host when it narrows its wildcard to that host.
        ("a/1 *.t/; b/1 x.t/; a/1 x.t/", "x.t/", "a", "b/1"),
        // A wildcard reserves nothing if another namespace was in the domain first. `c` keeps its
        // host even after that first namespace has left.
        ("b/1 x.t/; a/1 *.t/; c/1 y.t/", "y.t/", "c", ""),
        ("b/1 x.t/; a/1 *.t/; c/1 y.t/; b/1", "y.t/", "c", ""),
        // `m` waits for the wildcard. Inheriting it does not take away a host that `c` already has.
        ("a/1 *.t/ share=*; m/1 *.t/; c/1 y.t/; a/1", "y.t/", "c", ""),
        // A waiting namespace does not weaken the owner's reservation.
        ("a/1 *.t/; m/1 *.t/; c/1 y.t/", "y.t/", "a", "c/1 m/1"),
        // In rules without a host, a prefix reserves the paths below it in the same way.
        ("a/1 /a; b/1 /b", "h/b", "b", ""),
        ("a/1 /a; b/1 /a/x", "h/a/x", "a", "b/1"),
        ("a/1 /a; b/1 /a$", "h/a", "a", "b/1"),
        ("b/1 /b; a/1 /a; b/1 /a", "h/a", "a", "b/1"),
        ("b/1 /a/x; a/1 /a", "h/a/x", "b", ""),
        ("a/1 /; b/1 /b", "h/b", "a", "b/1"),
        ("a/1 / share=*; b/1 /b; c/1 /b/c", "h/b/c", "b", "c/1"),
        // Like a wildcard, `/` reserves nothing if another namespace had a path first.
        ("b/1 /b; a/1 /; c/1 /c", "h/c", "c", ""),
        ("b/1 /b; a/1 /; c/1 /c; b/1", "h/c", "c", ""),
        ("b/1 /b; a/1 /; d/1 /c/x; c/1 /c", "h/c/x", "d", ""),
        // An older release recorded no claims, so its Ingresses rank by their creation time. A
        // wildcard or a prefix does not take away a host or a path that such an Ingress has.
        ("a/1 *.t/ old; b/1 x.t/ old; a/1 *.t/; b/1 x.t/ y.t/", "x.t/", "b", "b/1"),
        ("a/1 / old; b/1 /b old; a/2 /b/x", "h/b/x", "b", "a/2"),
        ("b/0 b.t/ old; a/1 a.t/ old; b/1 a.t/ old; b/0 a.t/", "a.t/", "a", "b/0 b/1"),
        ("a/1 a.t/ old; b/1 a.t/ old; a/2 a.t/; a/1", "a.t/", "a", "b/1"),
    ];
    for (writes, url, expected, conflicting) in cases {
        let mut cluster = Cluster::default();
        writes.split(';').for_each(|line| _ = cluster.write(line));
        assert_eq!(reached(&cluster.table, url), expected, "{writes}");
        let names = cluster.stored.keys();
        let found = names.filter(|name| !cluster.table.problems(name).is_empty());
        let found = Vec::from_iter(found.map(ObjectName::to_string));
        assert_eq!(found.join(" "), conflicting, "{writes}");
    }
}

#[test]
fn a_claimed_host_falls_back_only_to_namespaces_with_which_it_is_shared() {
    // Namespace `a` claims a host, with a rule or a certificate. A request that no rule of that
    // host matches falls back to wildcards, rules without a host, and default backends. These
    // must belong to `a`, or to a namespace with which `a` shares the host.
    // Columns: the writes; a request; the namespace that it reaches.
    #[rustfmt::skip] // a table
    let cases = [
        // The wildcards and aliases of another namespace.
        ("a/1 / tls=x.t; b/1 *.t/", "x.t/", "a"),
        ("a/1 / tls=x.t; b/1 *.t/", "y.t/", "b"),
        ("a/1 / tls=x.t; b/1 *.t/b", "x.t/", "a"),
        ("a/1 default tls=x.t; b/1 *.t default", "x.t/", "a"),
        ("a/1 default tls=x.t; b/1 b.u/ alias=*.t", "x.t/", "a"),
        ("a/1 x.t tls=x.t; b/1 *.t/", "x.t/", "404"),
        ("b/1 *.t/ share=a; a/1 x.t tls=x.t", "x.t/", "404"),
        // Another namespace's rules without a host, whether they are older or newer.
        ("a/1 default tls=x.t; b/1 /", "x.t/", "a"),
        ("a/1 default tls=x.t; b/1 /", "y.t/", "b"),
        ("a/1 default tls=x.t; b/1 /login$", "x.t/login", "a"),
        ("a/1 default tls=*.t; b/1 /", "x.t/", "a"),
        ("a/1 /a tls=x.t; b/1 /b", "x.t/b", "404"),
        ("a/1 /a tls=x.t; b/1 default", "x.t/", "404"),
        ("a/1 x.t; b/1 / share=*", "x.t/", "404"),
        ("b/1 /; a/1 / tls=x.t", "x.t/", "a"),
        ("b/1 /b; a/1 / tls=x.t", "x.t/b", "a"),
        ("b/1 default; a/1 default tls=x.t", "x.t/", "a"),
        // Namespaces with which the owner shares other hosts.
        ("a/1 x.t; a/2 *.t/ share=b; b/1 *.t/b", "x.t/b", "a"),
        ("a/1 x.t; a/2 a.u/ alias=*.t share=b; b/1 a.u/b", "x.t/b", "404"),
        // The owner's other Ingresses, and the namespaces with which it shares the host.
        ("a/1 x.t tls=x.t; a/2 *.t/", "x.t/", "a"),
        ("a/1 x.t tls=x.t; a/2 /", "x.t/", "a"),
        ("a/1 x.t tls=x.t; a/2 a.u/ alias=*.t", "x.t/", "a"),
        ("a/1 x.t tls=x.t share=b; b/1 x.t/", "x.t/", "b"),
        ("a/1 x.t tls=x.t share=b; b/1 *.t/", "x.t/", "b"),
        ("a/1 x.t tls=x.t share=b; b/1 default", "x.t/", "b"),
        ("a/1 x.t tls=x.t share=b; b/1 *.t/ share=c; c/1 *.t/c", "x.t/c", "b"),
        ("a/1 / tls=x.t share=*; b/1 /b; c/1 /b/c", "x.t/b/c", "b"),
    ];
    for (writes, url, expected) in cases {
        let mut cluster = Cluster::default();
        writes.split(';').for_each(|line| _ = cluster.write(line));
        assert_eq!(reached(&cluster.table, url), expected, "{url}: {writes}");
    }
}

#[test]
fn incremental_updates_match_a_rebuild_and_list_all_affected_ingresses() {
    let (random, mut cluster) = (&mut StdRng::seed_from_u64(1), Cluster::default());
    let urls = ["x.t/", "x.t/a", "y.t/", "*.t/", "/", "/a", "/a/b", "/b"];
    let extras = [
        "",
        "",
        "",
        "old",
        "share=*",
        "share=a",
        "/a$",
        "/%61",
        "alias=y.t",
    ];
    let mut fast_lookups = 0;
    for _ in 0..2000 {
        // Apply a random write. One without any URL deletes the Ingress.
        let namespace = ["a", "a-b", "c"].choose(random).unwrap();
        let mut line = format!("{namespace}/{}", random.random_range(0..2));
        for _ in 0..random.random_range(0..3) {
            let (url, extra) = (urls.choose(random).unwrap(), extras.choose(random).unwrap());
            line += &format!(" {url} {extra}");
        }
        let before = cluster.table.clone();
        let changed = cluster.write(&line);
        let (after, rebuilt) = (&cluster.table, Table::build(cluster.stored.values()));
        // The updated table must route as one that was built from scratch does.
        for url in urls {
            assert_eq!(reached(after, url), reached(&rebuilt, url), "{line}");
            let (host, path) = url.split_at(url.find('/').unwrap());
            // Where the fast path of the lookup applies, it must agree with the full lookup.
            if let Some(fast) = after.fast_lookup(host, path) {
                let full = after.full_lookup(host, path).unwrap();
                assert!(
                    std::ptr::eq(fast.item, full.item) && fast.matched_host == full.matched_host,
                    "{url} after {line}"
                );
                fast_lookups += 1;
            }
        }
        // `affected` must list every other Ingress whose problems the write has changed.
        let versions = [before.get(&changed), after.get(&changed)];
        let affected = versions.into_iter().flatten();
        let affected = Vec::from_iter(affected.flat_map(|rules| after.affected(rules)));
        for name in cluster.stored.keys().filter(|name| **name != changed) {
            let is_same = before.problems(name) == after.problems(name);
            assert!(is_same || affected.contains(name), "{name} after {line}");
        }
    }
    // The fast path must have applied often enough for the comparison to mean something.
    assert!(fast_lookups > 100, "{fast_lookups}");
}
