//! Limits of a namespace, disruptions, priorities, runtimes.

use super::line::*;
use super::*;

kinds! {
    core v1 "" in "core" {
        kind LimitRange "limitranges" "limitrange" Namespaced ["limits"] [] ALL stored("core", "limitranges") {}
        kind ResourceQuota "resourcequotas" "resourcequota" Namespaced ["quota"] [] ALL stored("core", "resourcequotas") { own "status" GPU }
    }
    policy v1 "policy" in "policy" {
        kind PodDisruptionBudget "poddisruptionbudgets" "poddisruptionbudget" Namespaced ["pdb"] [] ALL stored("policy", "poddisruptionbudgets") { own "status" GPU }
    }
    node v1 "node.k8s.io" in "node.k8s.io" {
        kind RuntimeClass "runtimeclasses" "runtimeclass" Cluster [] [] ALL stored("node.k8s.io", "runtimeclasses") {}
    }
    scheduling v1 "scheduling.k8s.io" in "scheduling.k8s.io" {
        kind PriorityClass "priorityclasses" "priorityclass" Cluster ["pc"] [] ALL stored("scheduling.k8s.io", "priorityclasses") {}
    }
}
