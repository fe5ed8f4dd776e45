//! Flow control, admission webhooks and admission policies.

use super::line::*;
use super::*;

kinds! {
    admissionregistration v1 "admissionregistration.k8s.io" in "admissionregistration.k8s.io" {
        kind MutatingAdmissionPolicy "mutatingadmissionpolicies" "mutatingadmissionpolicy" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "mutatingadmissionpolicies") {}
        kind MutatingAdmissionPolicyBinding "mutatingadmissionpolicybindings" "mutatingadmissionpolicybinding" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "mutatingadmissionpolicybindings") {}
        kind MutatingWebhookConfiguration "mutatingwebhookconfigurations" "mutatingwebhookconfiguration" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "mutatingwebhookconfigurations") {}
        kind ValidatingAdmissionPolicy "validatingadmissionpolicies" "validatingadmissionpolicy" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "validatingadmissionpolicies") { own "status" GPU }
        kind ValidatingAdmissionPolicyBinding "validatingadmissionpolicybindings" "validatingadmissionpolicybinding" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "validatingadmissionpolicybindings") {}
        kind ValidatingWebhookConfiguration "validatingwebhookconfigurations" "validatingwebhookconfiguration" Cluster [] ["api-extensions"] ALL stored("admissionregistration.k8s.io", "validatingwebhookconfigurations") {}
    }
    flowcontrol v1 "flowcontrol.apiserver.k8s.io" in "flowcontrol.apiserver.k8s.io" {
        kind FlowSchema "flowschemas" "flowschema" Cluster [] [] ALL stored("flowcontrol.apiserver.k8s.io", "flowschemas") { own "status" GPU }
        kind PriorityLevelConfiguration "prioritylevelconfigurations" "prioritylevelconfiguration" Cluster [] [] ALL stored("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations") { own "status" GPU }
    }
}
