//! Limits the size (replica count) that an autoscaler's metrics recommend. It applies the
//! stabilization windows, then the scaling policies, `minReplicas` and `maxReplicas`.
//!
//! Follows `normalizeDesiredReplicas` (without `spec.behavior`) and
//! `normalizeDesiredReplicasWithBehaviors` of `pkg/controller/podautoscaler/horizontal.go`.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

use super::memory::{Memory, Moment};

/// The limited size, and the conditions that explain it.
#[derive(Clone, Debug, PartialEq)]
pub struct Limited {
    pub replicas: i32,
    /// The reason and message of the condition `AbleToScale`.
    pub able: (&'static str, &'static str),
    /// The status, reason and message of the condition `ScalingLimited`.
    pub limited: (bool, &'static str, &'static str),
}

pub struct Bounds {
    pub min: i32,
    pub max: i32,
}

const READY: (&str, &str) = ("ReadyForNewScale", "recommended size matches current size");
const SCALE_DOWN_STABILIZED: (&str, &str) = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const SCALE_UP_STABILIZED: (&str, &str) = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
/// The reasons of the condition `AbleToScale` while a stabilization window holds the size.
pub(super) const STABILIZED: [&str; 2] = [SCALE_UP_STABILIZED.0, SCALE_DOWN_STABILIZED.0];
const WITHIN: (&str, &str) = (
    "DesiredWithinRange",
    "the desired count is within the acceptable range",
);
const TOO_FEW: (&str, &str) = (
    "TooFewReplicas",
    "the desired replica count is less than the minimum replica count",
);
const TOO_MANY: (&str, &str) = (
    "TooManyReplicas",
    "the desired replica count is more than the maximum replica count",
);
const TOO_FAST_UP: (&str, &str) = (
    "ScaleUpLimit",
    "the desired replica count is increasing faster than the maximum scale rate",
);
const TOO_FAST_DOWN: (&str, &str) = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);

/// Limits the recommendation `wanted`, and records it in `memory`, which holds the recent
/// recommendations and rescales. `at` is the current time, and `window` is the default
/// stabilization window for scaling in.
pub fn limit(
    behavior: Option<&HorizontalPodAutoscalerBehavior>,
    bounds: &Bounds,
    current: i32,
    wanted: i32,
    memory: &mut Memory,
    at: Moment,
    window: Duration,
) -> Limited {
    let none = HPAScalingRules::default();
    let up = behavior
        .and_then(|behavior| behavior.scale_up.as_ref())
        .unwrap_or(&none);
    let down = behavior
        .and_then(|behavior| behavior.scale_down.as_ref())
        .unwrap_or(&none);
    let highest = highest(memory, at, wanted, down_window(down, window));
    let stabilized = match behavior {
        None => highest,
        Some(_) => {
            let window = seconds(up.stabilization_window_seconds.unwrap_or(0));
            let lowest = memory.recommended(at, window).fold(wanted, i32::min);
            current.max(lowest).min(highest)
        }
    };
    memory.recommend(at, wanted);
    let able = match (
        stabilized == wanted,
        behavior.is_some() && wanted >= current,
    ) {
        (true, _) => READY,
        (false, true) => SCALE_UP_STABILIZED,
        (false, false) => SCALE_DOWN_STABILIZED,
    };
    let (replicas, why) = match behavior {
        None => default_limits(bounds, current, stabilized),
        Some(_) if stabilized > current => {
            let most = rate_limit(up, current, true, memory, at).max(current);
            let (most, why) = lesser((bounds.max, TOO_MANY), (most, TOO_FAST_UP));
            if stabilized > most {
                (most, why)
            } else {
                (stabilized, WITHIN)
            }
        }
        Some(_) if stabilized < current => {
            let least = rate_limit(down, current, false, memory, at).min(current);
            let (least, why) = if bounds.min < least {
                (least, TOO_FAST_DOWN)
            } else {
                (bounds.min, TOO_FEW)
            };
            if stabilized < least {
                (least, why)
            } else {
                (stabilized, WITHIN)
            }
        }
        Some(_) => (stabilized, WITHIN),
    };
    Limited {
        replicas,
        able,
        limited: (replicas != stabilized, why.0, why.1),
    }
}

/// Without `spec.behavior`, one step may raise the size to at most twice the current size, or to
/// four replicas if that is more.
fn default_limits(
    bounds: &Bounds,
    current: i32,
    wanted: i32,
) -> (i32, (&'static str, &'static str)) {
    let fast = current.saturating_mul(2).max(4);
    let (most, why) = lesser((bounds.max, TOO_MANY), (fast, TOO_FAST_UP));
    if wanted < bounds.min {
        (bounds.min, TOO_FEW)
    } else if wanted > most {
        (most, why)
    } else {
        (wanted, WITHIN)
    }
}

/// A replica count, with the reason and message to report if it is the one that applies.
type Limit = (i32, (&'static str, &'static str));

fn lesser(bound: Limit, rate: Limit) -> Limit {
    if bound.0 > rate.0 { rate } else { bound }
}

fn highest(memory: &Memory, at: Moment, wanted: i32, window: Duration) -> i32 {
    memory.recommended(at, window).fold(wanted, i32::max)
}

fn down_window(rules: &HPAScalingRules, default: Duration) -> Duration {
    rules.stabilization_window_seconds.map_or(default, seconds)
}

fn seconds(seconds: i32) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// The highest size that the policies allow now if `up`, and otherwise the lowest. Each policy
/// counts from the size at the start of its period.
fn rate_limit(rules: &HPAScalingRules, current: i32, up: bool, memory: &Memory, at: Moment) -> i32 {
    let choice = rules.select_policy.as_deref().unwrap_or("Max");
    if choice == "Disabled" {
        return current;
    }
    let allowed = rules.policies.iter().flatten().map(|policy| {
        let before = current.saturating_sub(memory.change(at, seconds(policy.period_seconds)));
        // Use integers: with floating-point error, ten percent of 100 would round up to 11. The
        // result is in hundredths of a replica.
        let percent = |percent: i64| i64::from(before) * percent;
        match (policy.type_.as_str(), up) {
            // Round away from the previous size, so that some change is always allowed.
            ("Percent", true) => {
                saturating_i32((percent(100 + i64::from(policy.value)) + 99).div_euclid(100))
            }
            ("Percent", false) => {
                saturating_i32(percent(100 - i64::from(policy.value)).div_euclid(100))
            }
            (_, true) => before.saturating_add(policy.value),
            (_, false) => before.saturating_sub(policy.value),
        }
    });
    // `Max` selects the largest change, which is the highest size when scaling out and the lowest when scaling in.
    let found = if (choice == "Min") == up {
        allowed.min()
    } else {
        allowed.max()
    };
    // When scaling out, always allow one pod. Any percentage of zero replicas would be zero.
    found.unwrap_or(current).max(i32::from(up))
}

fn saturating_i32(replicas: i64) -> i32 {
    i32::try_from(replicas).unwrap_or(if replicas < 0 { 0 } else { i32::MAX })
}

#[cfg(test)]
mod tests;
