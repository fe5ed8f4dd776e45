//! From what metrics ask for to what is done: within the bounds, not too fast, and not for a moment's sake.
//!
//! Follows `normalizeDesiredReplicas` (without `spec.behavior`) and `normalizeDesiredReplicasWithBehaviors` of
//! `pkg/controller/podautoscaler/horizontal.go`.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior};

use super::memory::{Memory, Moment};

/// A size, and what conditions say of the way to it: reason and message each.
#[derive(Clone, Debug, PartialEq)]
pub struct Limited {
    pub replicas: i32,
    /// Of AbleToScale.
    pub able: (&'static str, &'static str),
    /// Of ScalingLimited, and whether it is.
    pub limited: (bool, &'static str, &'static str),
}

pub struct Bounds {
    pub min: i32,
    pub max: i32,
}

const READY: (&str, &str) = ("ReadyForNewScale", "recommended size matches current size");
const HELD_UP: (&str, &str) = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const HELD_DOWN: (&str, &str) = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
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

/// `window` is the controller's for scaling in. Remembers what was wanted.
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
    let steady = match behavior {
        None => highest,
        Some(_) => {
            let window = seconds(up.stabilization_window_seconds.unwrap_or(0));
            let lowest = memory.recommended(at, window).fold(wanted, i32::min);
            current.max(lowest).min(highest)
        }
    };
    memory.recommend(at, wanted);
    let able = match (steady == wanted, behavior.is_some() && wanted >= current) {
        (true, _) => READY,
        (false, true) => HELD_DOWN,
        (false, false) => HELD_UP,
    };
    let (replicas, why) = match behavior {
        None => fixed(bounds, current, steady),
        Some(_) if steady > current => {
            let most = fastest(up, current, true, memory, at).max(current);
            let (most, why) = lesser((bounds.max, TOO_MANY), (most, TOO_FAST_UP));
            if steady > most {
                (most, why)
            } else {
                (steady, WITHIN)
            }
        }
        Some(_) if steady < current => {
            let least = fastest(down, current, false, memory, at).min(current);
            let (least, why) = if bounds.min < least {
                (least, TOO_FAST_DOWN)
            } else {
                (bounds.min, TOO_FEW)
            };
            if steady < least {
                (least, why)
            } else {
                (steady, WITHIN)
            }
        }
        Some(_) => (steady, WITHIN),
    };
    Limited {
        replicas,
        able,
        limited: (replicas != steady, why.0, why.1),
    }
}

/// Without rules of its own an autoscaler at most doubles its target at once, or makes four of few.
fn fixed(bounds: &Bounds, current: i32, wanted: i32) -> (i32, (&'static str, &'static str)) {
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

type Limit = (i32, (&'static str, &'static str));

fn lesser(bound: Limit, rate: Limit) -> Limit {
    if bound.0 > rate.0 { rate } else { bound }
}

fn highest(memory: &Memory, at: Moment, wanted: i32, window: Duration) -> i32 {
    memory.recommended(at, window).fold(wanted, i32::max)
}

fn down_window(rules: &HPAScalingRules, usual: Duration) -> Duration {
    rules.stabilization_window_seconds.map_or(usual, seconds)
}

fn seconds(seconds: i32) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// How many replicas the rules allow now: each policy counts from how many there were at the start of its period.
fn fastest(rules: &HPAScalingRules, current: i32, up: bool, memory: &Memory, at: Moment) -> i32 {
    let choice = rules.select_policy.as_deref().unwrap_or("Max");
    if choice == "Disabled" {
        return current;
    }
    let allowed = rules.policies.iter().flatten().map(|policy| {
        let before = current.saturating_sub(memory.change(at, seconds(policy.period_seconds)));
        // In whole numbers: with a fraction's error, ten percent of 100 would be 11.
        let percent = |percent: i64| i64::from(before) * percent;
        match (policy.type_.as_str(), up) {
            // Rounded so that there is always some change.
            ("Percent", true) => {
                whole((percent(100 + i64::from(policy.value)) + 99).div_euclid(100))
            }
            ("Percent", false) => whole(percent(100 - i64::from(policy.value)).div_euclid(100)),
            (_, true) => before.saturating_add(policy.value),
            (_, false) => before.saturating_sub(policy.value),
        }
    });
    // The most change is the highest number on the way up and the lowest on the way down.
    let found = if (choice == "Min") == up {
        allowed.min()
    } else {
        allowed.max()
    };
    // No percentage of zero would ever allow a first pod.
    found.unwrap_or(current).max(i32::from(up))
}

fn whole(replicas: i64) -> i32 {
    i32::try_from(replicas).unwrap_or(if replicas < 0 { 0 } else { i32::MAX })
}

#[cfg(test)]
mod tests;
