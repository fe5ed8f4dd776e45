//! Changes of behaviour that no stored object shows. They are reported for the whole cluster.

use super::report::{Report, Severity};

/// The release, and the new behaviour.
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
    ("0.5.0", "a deleted namespace is emptied after five seconds"),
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
];

pub fn report(releases: &[&str], report: &mut Report) {
    for (_, change) in GENERAL
        .iter()
        .filter(|(release, _)| releases.contains(release))
    {
        report.add(Severity::Change, "general", "cluster", change);
    }
}
