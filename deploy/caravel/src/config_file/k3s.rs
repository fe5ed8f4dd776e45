//! The equivalents of k3s's configuration keys. docs/start/k3s.md lists the main ones.

use std::collections::BTreeSet;

/// Keys, separated by spaces, and the advice for them. A key that ends with `*` is a prefix. The first match counts.
#[rustfmt::skip] // a table
const KEYS: &[(&str, &str)] = &[
    ("data-dir", "use \"node-data-dir\" or \"server-data-dir\""),
    ("agent-token agent-token-file", "remove it; `caravel token create` makes tokens that only nodes can join with"),
    ("write-kubeconfig-mode write-kubeconfig-group", "remove it; `caravel kubeconfig` prints a copy for other users"),
    ("private-registry", "use \"registries\""),
    ("debug v vmodule alsologtostderr", "use \"log: debug\""),
    ("etcd-snapshot-schedule-cron", "use \"snapshot-interval\", such as 12h"),
    ("etcd-disable-snapshots", "use \"snapshot-interval: 0\""),
    ("etcd-s3", "remove it; \"s3-bucket\" turns uploads on"),
    ("etcd-s3-access-key etcd-s3-secret-key etcd-s3-session-token etcd-s3-config-secret", "put the credentials into the file named by \"s3-credentials-file\""),
    ("etcd-s3-insecure", "start \"s3-endpoint\" with http://"),
    ("etcd-s3-proxy", "set HTTPS_PROXY in /etc/default/caravel"),
    ("etcd-expose-metrics supervisor-metrics", "remove it; the API server's /metrics has the datastore's metrics"),
    ("etcd-arg", "remove it; the datastore has \"heartbeat-interval\" and \"election-timeout\""),
    ("etcd-* datastore-* kine-* disable-etcd", "remove it; the datastore is built in, and has no such setting"),
    ("cluster-reset", "remove it, and run `caravel server --cluster-reset` once"),
    ("cluster-reset-restore-path", "run `caravel snapshot restore`"),
    ("secrets-encryption*", "remove it; all data is encrypted at rest"),
    ("flannel-backend", "use \"overlay\": never for host-gw, always for vxlan; for wireguard-native, use \"pod-encryption: wireguard\"; for none, use \"pod-network: cni\""),
    ("egress-selector-mode", "remove it; a server uses a node's tunnel whenever it cannot reach the node directly"),
    ("flannel-*", "remove it; the network is built in, and \"pod-network: cni\" replaces it"),
    ("cluster-dns", "remove it; cluster DNS has the tenth address of \"service-cidr\""),
    ("lb-server-port", "use \"balancer-port\""),
    ("disable-agent", "run `caravel server`, which has no node"),
    ("kube-reserved", "add it to \"system-reserved\""),
    ("kubelet-arg kube-*", "supported settings are keys of their own, such as \"max-pods\", \"system-reserved\", \"eviction-hard\", \"audit-log-path\", \"enable-admission-plugins\" and \"oidc-issuer-url\""),
    ("default-local-storage-path", "local-path volumes are stored in \"node-data-dir\""),
    ("system-default-registry airgap-extra-registry pause-image disable-helm-controller helm-job-image disable-cloud-controller servicelb-namespace prefer-bundled-bin",
        "remove it; Caravel runs no system pods and bundles no other programs"),
    ("docker container-runtime-endpoint image-service-endpoint snapshotter", "remove it; the container runtime is built in"),
    ("default-runtime", "remove it; pods select another runtime with a RuntimeClass"),
    ("with-node-id", "use \"node-name\" with a unique name"),
    ("tls-san-security", "remove it; the certificate names only the server's addresses and \"tls-san\""),
    ("advertise-port supervisor-port apiserver-port", "use \"https-listen-port\""),
    ("node-external-dns node-internal-dns vpn-auth vpn-auth-file selinux rootless \
      protect-kernel-defaults nonroot-devices enable-pprof disable-apiserver disable-apiserver-lb disable-controller-manager disable-scheduler", "remove it; Caravel has no equivalent"),
];

/// What to do instead, if `key` is one of k3s. `known` has Caravel's keys.
pub(super) fn equivalent(key: &str, known: &BTreeSet<&str>) -> Option<String> {
    if let Some(list) = key.strip_suffix('+').filter(|list| known.contains(list)) {
        return Some(format!(
            "use {list:?}; there is only one file, so nothing is appended"
        ));
    }
    if let Some(own) = key.strip_prefix("etcd-").filter(|own| known.contains(own)) {
        return Some(format!("use {own:?}"));
    }
    let key = key.trim_end_matches('+');
    let matches = |pattern: &str| {
        pattern
            .strip_suffix('*')
            .map_or(pattern == key, |prefix| key.starts_with(prefix))
    };
    let (_, advice) = KEYS
        .iter()
        .find(|(keys, _)| keys.split_whitespace().any(matches))?;
    Some((*advice).to_owned())
}

/// Returns a hint for a key that k3s and Caravel share, with a value that only k3s accepts.
pub(super) fn value_hint(key: &str, value: &str) -> Option<&'static str> {
    match (key, value) {
        ("disable", "traefik") => Some("k3s's traefik is \"ingress\" here"),
        ("disable", "metrics-server" | "local-storage") => {
            Some("remove it: the built-in one yields to one that you install")
        }
        ("disable", "coredns" | "runtimes") => {
            Some("remove it: this k3s component has no switch here")
        }
        _ => None,
    }
}
