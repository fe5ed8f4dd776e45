//! The kinds of the `autoscaling` group.
//!
//! Each block of `kinds!` is one API version. It starts with the module in `k8s_openapi::api`, the
//! version and the API group. The name after `in` is not used. A `kind` gives its plural, singular,
//! scope, short names, categories, verbs, the group and plural in its store keys, and its
//! subresources. An `own` subresource has the object itself as its body.

use super::line::*;
use super::*;

kinds! {
    autoscaling v2 "autoscaling" in "autoscaling" {
        kind HorizontalPodAutoscaler "horizontalpodautoscalers" "horizontalpodautoscaler" Namespaced ["hpa"] ["all"] ALL stored("autoscaling", "horizontalpodautoscalers") {
            own "status" GET_PATCH_UPDATE
        }
    }
}
