//! Finds the nodes whose pods request more memory than the node will offer. A node without a
//! reservation of memory loses the eviction threshold, and one beside a server also that server's
//! share.

use crate::upgrade::discovery::text;
use caravel_api::Quantity;
use caravel_pod::status::is_terminal_phase;
use serde_json::Value;
use std::collections::BTreeMap;

const MIB: i64 = 1 << 20;
const DEFAULT_THRESHOLD: i64 = 100 * MIB;
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// The bytes that will be left on each node without a reservation. They may be negative.
#[derive(Default)]
pub(super) struct FullNodes(BTreeMap<String, i64>);

impl FullNodes {
    pub fn add(&mut self, object: &Value) {
        match text(object, "/kind") {
            "Node" => {
                if let Some(bytes) = allocatable_after_upgrade(object) {
                    let name = text(object, "/metadata/name");
                    self.0.insert(name.to_owned(), bytes);
                }
            }
            "Pod" if !is_terminal_phase(text(object, "/status/phase")) => {
                if let Some(left) = self.0.get_mut(text(object, "/spec/nodeName"))
                    && let Ok(spec) = caravel_codec::from_value(&object["spec"])
                    && let Some(memory) = caravel_pod::resources::requests(&spec).get("memory")
                {
                    *left = left.saturating_sub(memory.value());
                }
            }
            _ => {}
        }
    }

    pub fn blockers(self) -> impl Iterator<Item = (String, String)> {
        let full = self.0.into_iter().filter(|(_, left)| *left < 0);
        full.map(|(node, left)| {
            let excess = left.unsigned_abs().div_ceil(MIB.unsigned_abs());
            let message = format!(
                "its pods request {excess}Mi more memory than it will offer, so some could not be replaced there. Lower their requests, or move them: kubectl drain {node} --ignore-daemonsets"
            );
            (format!("Node {node}"), message)
        })
    }
}

/// Returns `None` if the node's allocatable memory does not change.
fn allocatable_after_upgrade(node: &Value) -> Option<i64> {
    let bytes = |pointer| Some(Quantity::parse(text(node, pointer)).ok()?.value());
    let capacity = bytes("/status/capacity/memory")?;
    let is_caravel = text(node, "/status/nodeInfo/kubeletVersion").contains("+caravel");
    if !is_caravel || bytes("/status/allocatable/memory")? != capacity {
        return None;
    }
    let for_server = if node["metadata"]["labels"][CONTROL_PLANE].is_null() {
        0
    } else {
        (capacity / 10)
            .clamp(256 * MIB, 2048 * MIB)
            .min(capacity / 4)
    };
    Some(capacity - for_server - DEFAULT_THRESHOLD)
}
