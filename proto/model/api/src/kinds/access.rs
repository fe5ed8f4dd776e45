//! Kinds for authentication, authorization, certificates and RBAC.
//!
//! Each block of `kinds!` is one API version, and begins with the module in `k8s_openapi`, the
//! version and the API group. The name after `in` is not used. A `kind` line has this form:
//!
//! ```text
//! kind Type "plural" "singular" Scope [short names] [categories] VERBS
//!     stored("group in store keys", "plural in store keys") { subresources }
//! ```
//!
//! `own` declares a subresource whose request body is the object itself. A `review` line declares a
//! kind that can only be created, and is never stored.

use super::line::*;
use super::*;

kinds! {
    authentication v1 "authentication.k8s.io" in "authentication.k8s.io" {
        review SelfSubjectReview "selfsubjectreviews" "selfsubjectreview" Cluster
        review TokenReview "tokenreviews" "tokenreview" Cluster
    }
    authorization v1 "authorization.k8s.io" in "authorization.k8s.io" {
        review LocalSubjectAccessReview "localsubjectaccessreviews" "localsubjectaccessreview" Namespaced
        review SelfSubjectAccessReview "selfsubjectaccessreviews" "selfsubjectaccessreview" Cluster
        review SelfSubjectRulesReview "selfsubjectrulesreviews" "selfsubjectrulesreview" Cluster
        review SubjectAccessReview "subjectaccessreviews" "subjectaccessreview" Cluster
    }
    certificates v1 "certificates.k8s.io" in "certificates.k8s.io" {
        kind CertificateSigningRequest "certificatesigningrequests" "certificatesigningrequest" Cluster ["csr"] [] ALL stored("certificates.k8s.io", "certificatesigningrequests") { own "approval" GET_PATCH_UPDATE own "status" GET_PATCH_UPDATE }
        kind ClusterTrustBundle "clustertrustbundles" "clustertrustbundle" Cluster [] [] ALL stored("certificates.k8s.io", "clustertrustbundles") {}
        kind PodCertificateRequest "podcertificaterequests" "podcertificaterequest" Namespaced [] [] ALL stored("certificates.k8s.io", "podcertificaterequests") { own "status" GET_PATCH_UPDATE }
    }
    rbac v1 "rbac.authorization.k8s.io" in "rbac.authorization.k8s.io" {
        kind ClusterRoleBinding "clusterrolebindings" "clusterrolebinding" Cluster [] [] ALL stored("rbac.authorization.k8s.io", "clusterrolebindings") {}
        kind ClusterRole "clusterroles" "clusterrole" Cluster [] [] ALL stored("rbac.authorization.k8s.io", "clusterroles") {}
        kind RoleBinding "rolebindings" "rolebinding" Namespaced [] [] ALL stored("rbac.authorization.k8s.io", "rolebindings") {}
        kind Role "roles" "role" Namespaced [] [] ALL stored("rbac.authorization.k8s.io", "roles") {}
    }
}
