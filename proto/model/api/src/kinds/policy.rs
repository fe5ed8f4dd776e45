//! Kinds for quotas, disruption budgets, priorities, runtimes, admission and flow control.
//!
//! Each block of `kinds!` is one API version. It starts with the module in `k8s_openapi::api`, the
//! version and the API group. The name after `in` is not used.
//!
//! A `kind` gives its plural, singular, scope, short names, categories and verbs. `stored` has the
//! group and plural in the kind's datastore keys, and the braces list its subresources with their
//! verbs. The body of an `own` subresource is the object itself.

use super::line::*;
use super::*;

kinds! {
    core v1 "" in "core" {
        kind LimitRange "limitranges" "limitrange" Namespaced ["limits"] [] ALL stored("core", "limitranges") {}
        kind ResourceQuota "resourcequotas" "resourcequota" Namespaced ["quota"] [] ALL stored("core", "resourcequotas") { own "status" GET_PATCH_UPDATE }
    }
    policy v1 "policy" in "policy" {
        kind PodDisruptionBudget "poddisruptionbudgets" "poddisruptionbudget" Namespaced ["pdb"] [] ALL stored("policy", "poddisruptionbudgets") { own "status" GET_PATCH_UPDATE }
    }
    node v1 "node.k8s.io" in "node.k8s.io" {
        kind RuntimeClass "runtimeclasses" "runtimeclass" Cluster [] [] ALL stored("node.k8s.io", "runtimeclasses") {}
    }
    scheduling v1 "scheduling.k8s.io" in "scheduling.k8s.io" {
        kind PriorityClass "priorityclasses" "priorityclass" Cluster ["pc"] [] ALL stored("scheduling.k8s.io", "priorityclasses") {}
    }
    admissionregistration v1 "admissionregistration.k8s.io" in "admissionregistration.k8s.io" {
        kind MutatingAdmissionPolicy "mutatingadmissionpolicies" "mutatingadmissionpolicy" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "mutatingadmissionpolicies") {}
        kind MutatingAdmissionPolicyBinding "mutatingadmissionpolicybindings" "mutatingadmissionpolicybinding" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "mutatingadmissionpolicybindings") {}
        kind MutatingWebhookConfiguration "mutatingwebhookconfigurations" "mutatingwebhookconfiguration" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "mutatingwebhookconfigurations") {}
        kind ValidatingAdmissionPolicy "validatingadmissionpolicies" "validatingadmissionpolicy" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "validatingadmissionpolicies") { own "status" GET_PATCH_UPDATE }
        kind ValidatingAdmissionPolicyBinding "validatingadmissionpolicybindings" "validatingadmissionpolicybinding" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "validatingadmissionpolicybindings") {}
        kind ValidatingWebhookConfiguration "validatingwebhookconfigurations" "validatingwebhookconfiguration" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "validatingwebhookconfigurations") {}
    }
    flowcontrol v1 "flowcontrol.apiserver.k8s.io" in "flowcontrol.apiserver.k8s.io" {
        kind FlowSchema "flowschemas" "flowschema" Cluster [] [] ALL stored("flowcontrol.apiserver.k8s.io", "flowschemas") { own "status" GET_PATCH_UPDATE }
        kind PriorityLevelConfiguration "prioritylevelconfigurations" "prioritylevelconfiguration" Cluster [] [] ALL stored("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations") { own "status" GET_PATCH_UPDATE }
    }
}
