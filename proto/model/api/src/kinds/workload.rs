//! The kinds of the `apps` group.

use super::line::*;
use super::*;

kinds! {
    apps v1 "apps" in "apps" {
        kind ControllerRevision "controllerrevisions" "controllerrevision" Namespaced [] [] ALL stored("apps", "controllerrevisions") {}
        kind DaemonSet "daemonsets" "daemonset" Namespaced ["ds"] ["all"] ALL stored("apps", "daemonsets") {
            own "status" GPU
        }
        kind Deployment "deployments" "deployment" Namespaced ["deploy"] ["all"] ALL stored("apps", "deployments") {
            own "status" GPU
            other "scale" GPU SCALE;
        }
        kind ReplicaSet "replicasets" "replicaset" Namespaced ["rs"] ["all"] ALL stored("apps", "replicasets") {
            own "status" GPU
            other "scale" GPU SCALE;
        }
        kind StatefulSet "statefulsets" "statefulset" Namespaced ["sts"] ["all"] ALL stored("apps", "statefulsets") {
            own "status" GPU
            other "scale" GPU SCALE;
        }
    }
}
