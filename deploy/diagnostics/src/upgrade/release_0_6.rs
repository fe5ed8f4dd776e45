//! The changes of behaviour in release 0.6.0 that `caravel upgrade check` can detect on a single
//! stored object. Each [`Change`] is the release, a kind, a predicate for the affected objects, and
//! the message for the user. A message is printed next to an affected object, so "it" means that
//! object. The kind `Pod` includes pod templates.

use super::changes::{Change, containers, has_annotation, has_limit};
use super::discovery::{items, text};
use caravel_ingress_rules::Options;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;

const RELEASE: &str = "0.6.0";
const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";
/// With the value `false`, this annotation prevents the redirect that Traefik's annotations cause.
const SSL_REDIRECT: &str = "nginx.ingress.kubernetes.io/ssl-redirect";

/// The files below `/proc` that the container runtime lets a volume replace. Most are those that
/// lxcfs provides.
const REPLACEABLE_PROC_FILES: &[&str] = &[
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

pub const CHANGES: &[Change] = &[
    (
        RELEASE,
        "Pod",
        |pod| mounts(pod).any(is_over_proc),
        "a container with a volume at or below /proc no longer starts",
    ),
    (
        RELEASE,
        "Pod",
        |pod| mounts(pod).any(|mount| text(mount, "/subPathExpr").contains("$(")),
        "a container no longer starts if a variable of its subPathExpr is empty or undefined",
    ),
    (
        RELEASE,
        "Pod",
        |pod| {
            has_memory_limit(pod)
                && volumes(pod).any(|volume| volume["emptyDir"]["medium"] == "Memory")
        },
        "a new emptyDir in memory is no larger than the pod's memory limit",
    ),
    (
        RELEASE,
        "Pod",
        |pod| pod["spec"]["priorityClassName"] == "system-cluster-critical",
        "system-cluster-critical no longer gives its containers the lowest OOM score",
    ),
    (
        RELEASE,
        "Pod",
        |pod| has_annotation(pod, "kubernetes.io/config.mirror") && needs_api_objects(pod),
        "its node refuses a static pod with a csi volume, a resource claim or a trust bundle",
    ),
    (
        RELEASE,
        "PersistentVolume",
        |volume| {
            volume["spec"]["local"].is_object()
                && items(&volume["spec"]["mountOptions"]).any(is_restriction)
        },
        "its mount options ro, noexec, nosuid and nodev now also apply to a directory",
    ),
    (
        RELEASE,
        "Ingress",
        selects_traefiks_https_port,
        "the built-in controller applies its annotations of Traefik, and redirects HTTP to HTTPS",
    ),
    (
        RELEASE,
        "Ingress",
        |ingress| rules(ingress).any(|rule| is_address_wildcard(text(rule, "/host"))),
        "its wildcard host no longer matches IP addresses",
    ),
    (
        RELEASE,
        "Ingress",
        names_host_without_paths,
        // If this Ingress names a host but gives it no paths, Ingresses of other namespaces could
        // serve that host before. Now only the namespaces in the annotation `shared-with` can.
        "other namespaces' wildcards, rules without a host and default backends no longer serve a host that it names without paths, unless ingress.caravel.io/shared-with lists them",
    ),
    (
        RELEASE,
        "CustomResourceDefinition",
        |crd| {
            matches!(
                text(crd, "/metadata/name"),
                "servicemonitors.monitoring.coreos.com" | "podmonitors.monitoring.coreos.com"
            )
        },
        "whoever may write a monitor can now read the Secrets of its namespace, and a monitor's bodySizeLimit and limits of labels now apply",
    ),
];

fn mounts(pod: &Value) -> impl Iterator<Item = &Value> {
    containers(pod).flat_map(|container| items(&container["volumeMounts"]))
}

fn volumes(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["volumes"])
}

fn rules(ingress: &Value) -> impl Iterator<Item = &Value> {
    items(&ingress["spec"]["rules"])
}

/// Whether the mount covers a part of `/proc` that may not be replaced. A mount path may be
/// relative to the container's root. A path that reaches `/proc` through a symlink in the image is
/// missed.
fn is_over_proc(mount: &Value) -> bool {
    let path = Path::new("/").join(text(mount, "/mountPath"));
    path.strip_prefix("/proc").is_ok_and(|file| {
        REPLACEABLE_PROC_FILES
            .iter()
            .all(|allowed| file != Path::new(allowed))
    })
}

fn has_memory_limit(pod: &Value) -> bool {
    has_limit(pod, "memory") || !pod["spec"]["resources"]["limits"]["memory"].is_null()
}

fn needs_api_objects(pod: &Value) -> bool {
    let has_trust_bundle = |volume: &Value| {
        items(&volume["projected"]["sources"])
            .any(|source| source["clusterTrustBundle"].is_object())
    };
    pod["spec"]["resourceClaims"][0].is_object()
        || volumes(pod).any(|volume| volume["csi"].is_object() || has_trust_bundle(volume))
}

/// Whether an entry of `mountOptions` restricts the mount. One entry may hold several options,
/// separated by commas.
fn is_restriction(entry: &Value) -> bool {
    let mut options = entry.as_str().unwrap_or_default().split(',');
    options.any(|option| matches!(option.trim(), "ro" | "noexec" | "nosuid" | "nodev"))
}

fn selects_traefiks_https_port(ingress: &Value) -> bool {
    let annotations = ingress["metadata"]["annotations"].as_object();
    let traefik_annotations = annotations
        .into_iter()
        .flatten()
        .filter(|(key, _)| key.starts_with(TRAEFIK) || *key == SSL_REDIRECT)
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    let namespace = text(ingress, "/metadata/namespace");
    Options::of_other_controllers(namespace, &traefik_annotations.collect()).force_ssl_redirect
}

/// Whether `host` is a wildcard such as `*.0.2.10`, which used to match `192.0.2.10`.
fn is_address_wildcard(host: &str) -> bool {
    host.strip_prefix("*.")
        .is_some_and(|rest| format!("0.{rest}").parse::<Ipv4Addr>().is_ok())
}

/// Whether the Ingress names a host for which no rule has paths. The hosts under `tls` count only
/// if the Ingress has a rule without a host, or no rules at all.
fn names_host_without_paths(ingress: &Value) -> bool {
    let host_of = |rule| text(rule, "/host");
    let names_tls_hosts = ingress["spec"]["rules"][0].is_null()
        || rules(ingress).any(|rule| host_of(rule).is_empty());
    let tls_hosts = items(&ingress["spec"]["tls"])
        .filter(|_| names_tls_hosts)
        .flat_map(|tls| items(&tls["hosts"]))
        .filter_map(Value::as_str);
    let hosts_with_paths: BTreeSet<&str> = rules(ingress)
        .filter(|rule| rule["http"].is_object())
        .map(host_of)
        .collect();
    let mut hosts = rules(ingress).map(host_of).chain(tls_hosts);
    hosts.any(|host| !host.is_empty() && !hosts_with_paths.contains(host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn no_redirect_is_announced_for_an_ingress_that_turns_it_off() {
        let tls = format!("{TRAEFIK}router.tls");
        let ingress = json!({"metadata": {"annotations": {tls: "true", SSL_REDIRECT: "false"}}});
        assert!(!selects_traefiks_https_port(&ingress));
    }

    #[test]
    fn each_predicate_matches_an_affected_object_but_not_a_similar_one() {
        let mounting = |mount| json!({"spec": {"initContainers": [{"volumeMounts": [mount]}]}});
        let annotated = |key: &str, value| json!({"metadata": {"annotations": {key: value}}});
        let entry_points = format!("{TRAEFIK}router.entrypoints");
        // Each row has an object that the predicate must match, and a similar one that it must not.
        #[rustfmt::skip] // a table, in the order of `CHANGES`
        let cases: [_; CHANGES.len()] = [
            (mounting(json!({"mountPath": "proc/sys"})), mounting(json!({"mountPath": "/proc/meminfo"}))),
            (mounting(json!({"subPathExpr": "$(A)"})), mounting(json!({"subPath": "$(A)"}))),
            (json!({"spec": {"resources": {"limits": {"memory": "1Gi"}}, "volumes": [{"emptyDir": {"medium": "Memory"}}]}}), json!({"spec": {"volumes": [{"emptyDir": {"medium": "Memory"}}]}})),
            (json!({"spec": {"priorityClassName": "system-cluster-critical"}}), json!({"spec": {"priorityClassName": "system-node-critical"}})),
            (json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "a"}}, "spec": {"volumes": [{"csi": {}}]}}), json!({"spec": {"volumes": [{"csi": {}}]}})),
            (json!({"spec": {"local": {}, "mountOptions": ["noatime,ro"]}}), json!({"spec": {"local": {}, "mountOptions": ["noatime"]}})),
            // An Ingress that also selects the entry point `web` is still served over HTTP.
            (annotated(&format!("{TRAEFIK}router.tls"), "1"), annotated(&entry_points, "web,websecure")),
            (json!({"spec": {"rules": [{"host": "*.0.2.10"}]}}), json!({"spec": {"rules": [{"host": "*.0.2.test"}]}})),
            (json!({"spec": {"tls": [{"hosts": ["a"]}], "rules": [{"http": {}}]}}), json!({"spec": {"tls": [{"hosts": ["b"]}], "rules": [{"host": "a", "http": {}}]}})),
            (json!({"metadata": {"name": "podmonitors.monitoring.coreos.com"}}), json!({"metadata": {"name": "probes.monitoring.coreos.com"}})),
        ];
        for ((_, _, applies, effect), (affected, similar)) in CHANGES.iter().zip(cases) {
            assert!(applies(&affected) && !applies(&similar), "{effect}");
        }
    }
}
