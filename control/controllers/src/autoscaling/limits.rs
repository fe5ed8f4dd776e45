//! Limits the size (replica count) that an autoscaler's metrics recommend. It applies the
//! stabilization windows, then the scaling policies, `minReplicas` and `maxReplicas`.
//!
//! For example, a target with 9 replicas is scaled down like this:
//!
//! ```text
//! the metrics recommend                                             2
//! the highest recommendation within the stabilization window was    6
//! a policy allows the removal of only 2 pods a minute               7
//! minReplicas is 1, so the result stays at                          7
//! ```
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
    pub able_to_scale: (&'static str, &'static str),
    /// The status, reason and message of the condition `ScalingLimited`.
    pub scaling_limited: (bool, &'static str, &'static str),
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
/// recommendations and rescales. `at` is the current time, and `default_down_window` is the
/// default stabilization window for scaling down.
pub fn limit(
    behavior: Option<&HorizontalPodAutoscalerBehavior>,
    bounds: &Bounds,
    current: i32,
    wanted: i32,
    memory: &mut Memory,
    at: Moment,
    default_down_window: Duration,
) -> Limited {
    let no_rules = HPAScalingRules::default();
    let up_rules = behavior
        .and_then(|behavior| behavior.scale_up.as_ref())
        .unwrap_or(&no_rules);
    let down_rules = behavior
        .and_then(|behavior| behavior.scale_down.as_ref())
        .unwrap_or(&no_rules);
    // First, stabilize the recommendation.
    let down_window = down_rules
        .stabilization_window_seconds
        .map_or(default_down_window, seconds);
    let highest = memory.recommended(at, down_window).fold(wanted, i32::max);
    let stabilized = match behavior {
        None => highest,
        Some(_) => {
            let up_window = seconds(up_rules.stabilization_window_seconds.unwrap_or(0));
            let lowest = memory.recommended(at, up_window).fold(wanted, i32::min);
            // Scale up only to the lowest recent recommendation, and down only to the highest.
            current.max(lowest).min(highest)
        }
    };
    memory.recommend(at, wanted);
    let able_to_scale = if stabilized == wanted {
        READY
    } else if behavior.is_some() && wanted >= current {
        SCALE_UP_STABILIZED
    } else {
        // Without `spec.behavior`, there is only the window for scaling down.
        SCALE_DOWN_STABILIZED
    };
    // Second, apply the policies or the bound, whichever is stricter in the direction of scaling.
    let (replicas, (reason, message)) = match behavior {
        None => default_limits(bounds, current, stabilized),
        Some(_) if stabilized > current => {
            let most = rate_limit(up_rules, current, Direction::Up, memory, at).max(current);
            let (most, why) = upper_limit(bounds, most);
            if stabilized > most {
                (most, why)
            } else {
                (stabilized, WITHIN)
            }
        }
        Some(_) if stabilized < current => {
            let least = rate_limit(down_rules, current, Direction::Down, memory, at).min(current);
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
        able_to_scale,
        scaling_limited: (replicas != stabilized, reason, message),
    }
}

/// Without `spec.behavior`, one step may raise the size to at most twice the current size, or to
/// four replicas if that is more.
fn default_limits(bounds: &Bounds, current: i32, wanted: i32) -> Limit {
    let most_by_rate = current.saturating_mul(2).max(4);
    let (most, why) = upper_limit(bounds, most_by_rate);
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

/// The lower of `maxReplicas` and the size that the rate of scaling allows.
fn upper_limit(bounds: &Bounds, most_by_rate: i32) -> Limit {
    if bounds.max > most_by_rate {
        (most_by_rate, TOO_FAST_UP)
    } else {
        (bounds.max, TOO_MANY)
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
}

fn seconds(seconds: i32) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// The highest size that the policies allow now when scaling up, or the lowest when scaling down.
/// Each policy counts from the size at the start of its period.
///
/// For example, a policy allows 4 more pods a minute. The target has 103 replicas, of which 3 were
/// added in the last minute. The period then started with 100 replicas, and the limit is 104.
fn rate_limit(
    rules: &HPAScalingRules,
    current: i32,
    direction: Direction,
    memory: &Memory,
    at: Moment,
) -> i32 {
    let choice = rules.select_policy.as_deref().unwrap_or("Max");
    if choice == "Disabled" {
        return current;
    }
    let allowed = rules.policies.iter().flatten().map(|policy| {
        let start_size =
            current.saturating_sub(memory.net_change(at, seconds(policy.period_seconds)));
        // Use integers: with floating-point error, ten percent of 100 would round up to 11.
        let hundredths_at = |percent: i64| i64::from(start_size) * percent;
        match (policy.type_.as_str(), direction) {
            // Round away from the previous size, so that some change is always allowed.
            ("Percent", Direction::Up) => {
                let hundredths = hundredths_at(100 + i64::from(policy.value));
                saturating_i32((hundredths + 99).div_euclid(100))
            }
            ("Percent", Direction::Down) => {
                let hundredths = hundredths_at(100 - i64::from(policy.value));
                saturating_i32(hundredths.div_euclid(100))
            }
            (_, Direction::Up) => start_size.saturating_add(policy.value),
            (_, Direction::Down) => start_size.saturating_sub(policy.value),
        }
    });
    // `Min` selects the smallest change, and `Max` the largest.
    let selected = match (direction, choice) {
        (Direction::Up, "Min") => allowed.min(),
        (Direction::Up, _) => allowed.max(),
        (Direction::Down, "Min") => allowed.max(),
        (Direction::Down, _) => allowed.min(),
    };
    let size = selected.unwrap_or(current);
    match direction {
        // Always allow one pod, because any percentage of zero replicas would be zero.
        Direction::Up => size.max(1),
        Direction::Down => size.max(0),
    }
}

fn saturating_i32(replicas: i64) -> i32 {
    i32::try_from(replicas).unwrap_or(if replicas < 0 { 0 } else { i32::MAX })
}

#[cfg(test)]
mod tests;
