//! The kinds of the `autoscaling` group.

use super::line::*;
use super::*;

kinds! {
    autoscaling v2 "autoscaling" in "autoscaling" {
        kind HorizontalPodAutoscaler "horizontalpodautoscalers" "horizontalpodautoscaler" Namespaced ["hpa"] ["all"] ALL stored("autoscaling", "horizontalpodautoscalers") {
            own "status" GPU
        }
    }
}
