//! Formats the message for an unschedulable pod exactly as upstream's `framework.FitError` does,
//! because people and tools search for that text.

use std::collections::BTreeMap;

use crate::decide::Refusal;

/// The message for a cluster without nodes.
pub const NO_NODES: &str = "no nodes available to schedule pods";
/// Introduces the outcome of preemption in a message.
pub(crate) const PREEMPTION: &str = "preemption: ";

/// Formats a message such as `0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were
/// unschedulable. preemption: ...`.
pub fn explain(refusal: &Refusal, preemption: &str) -> String {
    if refusal.node_count == 0 {
        return NO_NODES.to_owned();
    }
    let mut message = format!("0/{} nodes are available:", refusal.node_count);
    match &refusal.pod_reason {
        Some(reason) => message.push_str(&format!(" {reason}.")),
        None => {
            let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
            for unfit in refusal.verdicts.values() {
                for reason in &unfit.reasons {
                    *reasons.entry(reason).or_default() += 1;
                }
            }
            if refusal.skipped_by_affinity > 0 {
                *reasons
                    .entry("node(s) didn't satisfy plugin(s) [NodeAffinity]")
                    .or_default() += refusal.skipped_by_affinity;
            }
            message.push_str(&counted(&reasons));
        }
    }
    if !preemption.is_empty() {
        message.push_str(&format!(" {PREEMPTION}{preemption}"));
    }
    message
}

/// Returns the part of a `PodScheduled` message that says why no node fits. This drops the outcome
/// of preemption, and the note about claims that upstream's scheduler puts before that outcome.
pub fn without_preemption(message: &str) -> &str {
    let before = message.split(PREEMPTION).next().unwrap_or_default();
    before.trim_end_matches("no new claims to deallocate, ")
}

/// Formats reasons with their counts, sorted as text: ` 1 Insufficient cpu, 2 Too many pods.`
pub fn counted(reasons: &BTreeMap<impl std::fmt::Display, usize>) -> String {
    let mut parts: Vec<String> = reasons
        .iter()
        .map(|(reason, count)| format!("{count} {reason}"))
        .collect();
    parts.sort();
    if parts.is_empty() {
        String::new()
    } else {
        format!(" {}.", parts.join(", "))
    }
}
