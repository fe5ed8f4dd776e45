//! The remedies that `caravel doctor` suggests for a node's conditions, selected by the condition's
//! status and message. On a machine that runs `caravel up`, the systemd unit is `caravel` instead
//! of `caravel-node`, so the remedies name both.

use caravel_node_state::health::NO_POD_RANGE;
use caravel_node_state::phrases;

/// Returns the remedy for a Ready condition whose status is not True.
pub(crate) fn not_ready(status: &str, message: &str) -> &'static str {
    const BY_MESSAGE: &[(&str, &str)] = &[
        (
            phrases::SHUTTING_DOWN,
            "wait until the machine has rebooted, or start it",
        ),
        (
            phrases::ADDRESS_GONE,
            "give the machine that address again. Or, on the node, correct or remove node-ip in /etc/caravel/config.yaml and run `systemctl restart caravel-node` (caravel for `caravel up`): the node gets a certificate for its new address",
        ),
        (
            phrases::INVALID_CERTIFICATE,
            "the node retries every 5 s; `journalctl -u caravel-node` there (caravel for `caravel up`) shows why the servers refuse. If another node has this address, change one of them",
        ),
        (
            NO_POD_RANGE,
            "if this lasts, every /24 of --cluster-cidr is in use: `kubectl delete node` those that no longer exist",
        ),
        (
            phrases::RULES_NOT_APPLIED,
            "run `caravel check` on the node: it needs the program nft and a kernel with nftables. The node retries by itself",
        ),
        (
            phrases::FIREWALL_BLOCKS,
            "run the commands in this message on the node, which notices that by itself; see \"Firewalls\" in the manual",
        ),
        (
            caravel_cni::config::NOT_INITIALIZED,
            "install a network plugin, or read the logs of its pods; see \"CNI plugins\" in the manual",
        ),
        (
            phrases::KEEPS_EXITING,
            "remove the cause that the message names, on the node; after a change of /etc/caravel/config.yaml run `systemctl restart caravel-node` (caravel for `caravel up`)",
        ),
        (
            phrases::UNCHECKED,
            "the node is starting. If this lasts, its log says why the Service rules are not applied or the DNS server does not start",
        ),
    ];
    if status == "Unknown" {
        return "check that the machine is on, has the right date and reaches a server's port 6443, then `systemctl status caravel-node` there (caravel for `caravel up`). If it is permanently lost: `kubectl delete node`";
    }
    let known = BY_MESSAGE.iter().find(|(text, _)| message.contains(text));
    known.map_or(
        "remove the cause on the node, which retries by itself; see `journalctl -u caravel-node` (caravel for `caravel up`) and `caravel check` there",
        |(_, remedy)| remedy,
    )
}

/// Like [`not_ready`], for a node that runs a *stock* (upstream) kubelet instead of Caravel.
pub(crate) fn stock_not_ready(status: &str, message: &str) -> &'static str {
    if status == "Unknown" {
        "check that the machine is on and reaches the server in its /etc/kubernetes/kubelet.conf, then `systemctl status kubelet` there. If it is permanently lost: `kubectl delete node`"
    } else if lacks_network_plugin(message) {
        "a stock kubelet needs a CNI plugin: install one, or read the logs of its pods (docs/operate/stock-kubelet.md)"
    } else {
        "remove the cause on the node; see `journalctl -u kubelet` there"
    }
}

/// A stock kubelet reports the reason `KubeletNotReady` for every cause, so only the message
/// identifies the cause.
fn lacks_network_plugin(message: &str) -> bool {
    message.contains("NetworkPluginNotReady")
}

/// Returns the remedy for a pressure condition. `is_caravel` is false for a stock kubelet.
pub(crate) fn pressure(condition: &str, is_caravel: bool) -> &'static str {
    match condition {
        "PIDPressure" if !is_caravel => {
            "limit each pod with the kubelet's podPidsLimit, or raise the sysctl kernel.pid_max"
        }
        "DiskPressure" => {
            "the node deletes unused images, then evicts the pods that use most; `kubectl get events -A --field-selector reason=Evicted` names them. Give those an ephemeral-storage limit. If none is named, persistent volumes or other files fill the disk: see `du -x` there"
        }
        "MemoryPressure" => "give pods limits, or the node fewer of them",
        "PIDPressure" => {
            "the node evicts the pods with the most processes; limit each pod with --pod-max-pids, or raise the sysctl kernel.pid_max"
        }
        _ => "see `kubectl describe node`",
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_advice_follows_the_reported_cause() {
        for (status, message, advice) in [
            (
                "Unknown",
                "Kubelet stopped posting node status.",
                "port 6443",
            ),
            (
                "False",
                "node IP 192.0.2.1 is not on any network interface of the machine",
                "node-ip",
            ),
            (
                "False",
                "Service rules cannot be applied: run nft",
                "caravel check",
            ),
            (
                "False",
                "`caravel dns` keeps exiting: listen on 10.43.0.10:6453",
                "config.yaml",
            ),
            ("False", "cni plugin not initialized", "install a network"),
            (
                "False",
                "node IP 192.0.2.1 is not on any network interface of the machine",
                "`caravel up`",
            ),
            ("False", "something new", "journalctl"),
        ] {
            assert!(
                super::not_ready(status, message).contains(advice),
                "{message}"
            );
        }
    }
}
