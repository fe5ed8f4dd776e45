//! The behaviour changes that `caravel upgrade check` cannot detect on a stored object. They are
//! reported for the whole cluster.

use super::report::{Report, Severity};

/// Each entry is a release, and the message that tells the user about its new behaviour. A name
/// such as `datastore-quota` is one of Caravel's settings, unless a comment says otherwise.
const GENERAL: &[(&str, &str)] = &[
    (
        "0.4.0",
        "/metrics/cadvisor has series for pods and the machine, and container_cpu_cfs_* only for containers with a CPU limit",
    ),
    (
        "0.4.0",
        "nodes keep the logs of deleted pods, unless log-retention-size is 0",
    ),
    (
        "0.4.0",
        "a node is NotReady if a firewall blocks its pods, unless allow-blocked-pods is set",
    ),
    (
        "0.5.0",
        "cluster-wide settings are stored in the cluster, and a joining server that contradicts them is refused: run `caravel doctor` afterwards",
    ),
    (
        "0.5.0",
        "discovery no longer offers the group extensions for listing",
    ),
    (
        "0.5.0",
        "new objects are refused as the stored ones approach a quarter of the smallest server's memory, unless datastore-quota is set",
    ),
    (
        "0.5.0",
        "`caravel doctor` fails if a workload, a claim or a route is broken, the certificate of an Ingress or a Gateway is about to expire, or an ACME order fails",
    ),
    (
        "0.5.0",
        "nodes probe each other by ICMP, and reset connections to the pods of one that is silent for 10 s, unless disable-peer-probes is set",
    ),
    ("0.5.0", "a deleted namespace is emptied after five seconds"),
    (
        "0.5.0",
        "a Parallel StatefulSet keeps its ready and briefly unready pods while those of a new template are unavailable",
    ),
    (
        "0.5.0",
        "a new image restarts a container under every restart policy, and without a back-off",
    ),
    (
        "0.5.0",
        "a container's changes to /etc/resolv.conf and /etc/hostname stay until its pod is deleted",
    ),
    (
        "0.5.0",
        "NoExecute taints that users add under node.kubernetes.io are no longer removed",
    ),
    (
        "0.5.0",
        "snapshot-retention deletes no snapshots from before the upgrade: delete them when you no longer need them",
    ),
    (
        "0.5.0",
        "a machine without a Node gets no TLS keys or password hashes of Ingresses",
    ),
    (
        "0.5.0",
        // An access rule is an Ingress annotation that restricts access. An open rule has none.
        "Ingresses and Gateways match paths in normal form, and an access rule also holds if its rule is invalid, over budget or newer than an open one for the same path",
    ),
    (
        "0.5.0",
        "repair or delete HTTPRoutes with the reason UnsupportedValue or BudgetExceeded: requests that may match their redirects and rules without backends get 500",
    ),
    (
        "0.5.0",
        "a Gateway on the nodes' addresses shares ports 80 and 443 with Ingresses, so whichever of them was waiting for those ports is served, and takes the hosts that it names from rules without a host",
    ),
    (
        "0.5.0",
        "with pod-encryption, Ingresses and Services reach another node's own address from the pod range: allow that in host firewalls, and as a trusted proxy of hostNetwork pods",
    ),
    (
        "0.5.0",
        // A node's bridge address is its own address in its pod CIDR. `trusted-address` is a label.
        "with pod-encryption, a node whose WireGuard does not respond at its node IP is dialed at its bridge address: label it trusted-address if a hostNetwork pod listens only on the node IP, or on port 53 or 9153",
    ),
    (
        "0.5.0",
        "with pod-encryption, the ADDRESS of Ingresses omits nodes without a public or external IP while another node has one",
    ),
    (
        "0.5.0",
        // `auth-url` is an Ingress annotation.
        "an auth-url reaches only ports 80 and 443 of a node's secondary addresses",
    ),
    (
        "0.5.0",
        "the proxy keeps the spelling of header names, passes on 1xx responses and any Upgrade, and returns 502 for a transfer coding other than chunked",
    ),
    ("0.6.0", "the Ingress proxy drops the trailers of requests"),
    (
        "0.6.0",
        "nodes raise conntrack's limits, and change vm.overcommit_memory from 0 to 1",
    ),
    (
        "0.6.0",
        "a node with firewalld needs a policy, or node ports and Ingresses cannot reach its pods from other nodes",
    ),
    ("0.6.0", "nodes also probe each other on TCP port 9"),
    (
        "0.6.0",
        "NFS 3 volumes use the server's locks if rpc.statd runs on the node, unless they have the mount option nolock",
    ),
    (
        "0.6.0",
        "volume backups download each repository once in 30 days to check it, and automatic snapshots need temporary disk space for a trial restore",
    ),
    (
        "0.6.0",
        "the datastore quota also counts large selectors, affinities, tolerations and Ingress rules, so its usage may rise",
    ),
    (
        "0.6.0",
        "a gRPC watch ends with UNAVAILABLE instead of OK when its server stops",
    ),
    (
        "0.6.0",
        "nodes no longer set up a volume that none of the pod's containers uses",
    ),
    (
        "0.7.0",
        "a server-side apply is refused if it has an unknown field, a repeated list key, or a null that its CRD does not allow",
    ),
    (
        "0.7.0",
        "a new external IP of a Service needs the permission to create services/externalips in the whole cluster",
    ),
    (
        "0.7.0",
        "an OIDC token's groups that begin with system: are dropped, and such a user is rejected",
    ),
    (
        "0.7.0",
        "whoever writes a ServiceMonitor or a PodMonitor must be allowed to read its Secrets, and the pods that it selects",
    ),
    (
        "0.7.0",
        "watches take part in priority and fairness while they send their initial objects",
    ),
    (
        "0.7.0",
        "requests wait, and then get 429, while the audit log's disk is too slow",
    ),
    (
        "0.7.0",
        "a server that restarts no longer creates a join token: use `caravel token create`",
    ),
    (
        "0.7.0",
        "a claim, a volume, a Namespace or a CRD that leaves a manifest file is kept, unless it has the annotation caravel.io/prune",
    ),
    (
        "0.7.0",
        "a deleted Node is registered again only when its daemon starts",
    ),
    (
        "0.7.0",
        "a Job's pod that its node stops counts as failed, even if it exits with 0",
    ),
    (
        "0.7.0",
        "a machine with the role up keeps a tenth of its memory from pods, unless memory is reserved, and a pod gets at most a quarter of the process IDs",
    ),
    (
        "0.7.0",
        "when a disk runs low, the pods whose local-path volumes are over their size are evicted",
    ),
    (
        "0.7.0",
        "a pod may hold at most as many conntrack entries as are free",
    ),
    (
        "0.7.0",
        "in a class with backups, a new claim whose name has backups waits until it is recovered, or annotated with caravel.io/recovery=skipped",
    ),
    (
        "0.7.0",
        "a local-path volume that is in both a former and the current data directory is mounted for no new pod",
    ),
    ("0.7.0", "raw block volumes need the kernel module loop"),
];

/// Reports the changes of `releases`, which are those that the upgrade applies.
pub fn report(releases: &[&str], report: &mut Report) {
    for (release, change) in GENERAL {
        if releases.contains(release) {
            report.add(Severity::Change, "general", "cluster", change);
        }
    }
}
