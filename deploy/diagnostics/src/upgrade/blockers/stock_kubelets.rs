//! Finds the pods on stock kubelets that a NetworkPolicy selects. Nothing enforces the policy
//! there, so the scheduler will keep their successors off those nodes.

use super::policies::{labels, selector};
use crate::upgrade::discovery::text;
use caravel_api::Selector;
use caravel_pod::status::is_terminal_phase;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct StockKubelets {
    nodes: BTreeSet<String>,
    /// The policies' selectors of pods, by namespace.
    policies: BTreeMap<String, Vec<Selector>>,
    pub blockers: Vec<(String, String)>,
}

impl StockKubelets {
    pub fn add(&mut self, subject: &str, object: &Value) {
        let namespace = text(object, "/metadata/namespace");
        let name = text(object, "/metadata/name");
        match text(object, "/kind") {
            "NetworkPolicy" => {
                let policies = self.policies.entry(namespace.to_owned()).or_default();
                policies.push(selector(&object["spec"]["podSelector"]));
            }
            "Node" => {
                let node = caravel_codec::from_value(object);
                if node.is_ok_and(|node| !caravel_net::node::is_caravel(&node)) {
                    self.nodes.insert(name.to_owned());
                }
            }
            "Pod" if self.is_unprotected(object) => {
                let node = text(object, "/spec/nodeName");
                let message = format!(
                    "a NetworkPolicy selects it, so its successors will not be scheduled to the stock kubelet {node}. If a CNI plugin enforces policies there, set disable-network-policy on the servers. Otherwise move it: kubectl cordon {node} && kubectl -n {namespace} delete pod {name}"
                );
                self.blockers.push((subject.to_owned(), message));
            }
            _ => {}
        }
    }

    fn is_unprotected(&self, pod: &Value) -> bool {
        let policies = self.policies.get(text(pod, "/metadata/namespace"));
        let selects = |policy: &Selector| policy.matches(&labels(&pod["metadata"]["labels"]));
        self.nodes.contains(text(pod, "/spec/nodeName"))
            && pod["spec"]["hostNetwork"] != true
            && !is_terminal_phase(text(pod, "/status/phase"))
            && policies.into_iter().flatten().any(selects)
    }
}
