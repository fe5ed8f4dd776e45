//! The kinds of the `apps` group.
//!
//! Each block of `kinds!` is one API version. It starts with the module in `k8s_openapi::api`, the
//! version and the API group. The name after `in` is not used. A `kind` gives its plural, singular,
//! scope, short names, categories, verbs, the group and plural in its store keys, and its
//! subresources. An `own` subresource has the object itself as its body, and an `other` has the
//! kind after its verbs.

use super::line::*;
use super::*;

kinds! {
    apps v1 "apps" in "apps" {
        kind ControllerRevision "controllerrevisions" "controllerrevision" Namespaced [] [] ALL stored("apps", "controllerrevisions") {}
        kind DaemonSet "daemonsets" "daemonset" Namespaced ["ds"] ["all"] ALL stored("apps", "daemonsets") {
            own "status" GET_PATCH_UPDATE
        }
        kind Deployment "deployments" "deployment" Namespaced ["deploy"] ["all"] ALL stored("apps", "deployments") {
            own "status" GET_PATCH_UPDATE
            other "scale" GET_PATCH_UPDATE SCALE;
        }
        kind ReplicaSet "replicasets" "replicaset" Namespaced ["rs"] ["all"] ALL stored("apps", "replicasets") {
            own "status" GET_PATCH_UPDATE
            other "scale" GET_PATCH_UPDATE SCALE;
        }
        kind StatefulSet "statefulsets" "statefulset" Namespaced ["sts"] ["all"] ALL stored("apps", "statefulsets") {
            own "status" GET_PATCH_UPDATE
            other "scale" GET_PATCH_UPDATE SCALE;
        }
    }
}
