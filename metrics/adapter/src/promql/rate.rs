//! The range functions of PromQL, such as `rate`. They follow extrapolatedRate and instantValue in
//! upstream's promql/functions.go.

use super::Function;

/// A sample's age in milliseconds, relative to the newest scrape, and its value. Lists are sorted
/// oldest first.
pub(super) type Point = (u64, f64);

/// Applies `function` to the points. Returns `None` if there are too few.
pub(super) fn apply_range_function(
    function: Function,
    points: &[Point],
    range_ms: u64,
) -> Option<f64> {
    let values = || points.iter().map(|(_, value)| *value);
    let (_, newest) = *points.last()?;
    #[allow(clippy::cast_precision_loss)]
    let count = points.len() as f64;
    Some(match function {
        Function::Rate => increase(points, range_ms)? / seconds(range_ms),
        Function::Increase => increase(points, range_ms)?,
        Function::InstantRate => {
            let [.., (old_age, old), (new_age, new)] = points else {
                return None;
            };
            let growth = if new < old { *new } else { new - old };
            growth / seconds(old_age.checked_sub(*new_age).filter(|ms| *ms > 0)?)
        }
        Function::Average => values().sum::<f64>() / count,
        Function::Sum => values().sum(),
        Function::Maximum => values().fold(newest, f64::max),
        Function::Minimum => values().fold(newest, f64::min),
    })
}

/// Returns the increase of a counter within the range. A decrease counts as a reset to zero.
///
/// The samples rarely reach the edges of the range, so the result is extrapolated to them.
///
/// For example, with a range of 60 s:
///
/// ```text
/// age     60 s   45 s   30 s   15 s   0 s
/// value          1000   1030   1060   1090
///
/// growth = 90, covered = 45 s, before = 15 s, after = 0 s
/// result = 90 * (45 + 15 + 0) / 45 = 120
/// ```
fn increase(points: &[Point], range_ms: u64) -> Option<f64> {
    let [(oldest_age, first), .., (newest_age, last)] = points else {
        return None;
    };
    let steps = points.len() - 1;
    // A reset loses the value that the counter had just before it, so that value is added back.
    let lost_in_resets: f64 = points
        .array_windows::<2>()
        .filter(|[(_, earlier), (_, later)]| later < earlier)
        .map(|[(_, earlier), _]| *earlier)
        .sum();
    let growth = last - first + lost_in_resets;
    let covered = seconds(oldest_age.checked_sub(*newest_age).filter(|ms| *ms > 0)?);
    #[allow(clippy::cast_precision_loss)]
    let average_step = covered / steps as f64;
    // A *step* is the usual time between two samples. The average can be too short, because a node
    // takes extra samples after a sharp rise in load. So use the longest, up to the scrape period.
    let longest = points
        .array_windows::<2>()
        .map(|[(earlier_age, _), (later_age, _)]| earlier_age.saturating_sub(*later_age))
        .max();
    let step = average_step.max(seconds(longest?).min(caravel_gather::PERIOD.as_secs_f64()));
    // Returns the seconds to add at one edge of the range. A gap that is clearly longer than a step
    // means that the series starts or ends there, so only half a step is added.
    let extrapolation = |gap: f64| if gap >= step * 1.1 { step / 2.0 } else { gap };
    let mut before = extrapolation(seconds(range_ms.saturating_sub(*oldest_age)));
    if growth > 0.0 && *first >= 0.0 {
        // Do not extrapolate back past the time at which the counter was zero.
        let seconds_since_zero = covered * first / growth;
        before = before.min(seconds_since_zero);
    }
    let after = extrapolation(seconds(*newest_age));
    Some(growth * (covered + before + after) / covered)
}

#[allow(clippy::cast_precision_loss)]
fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions() {
        use Function::{Average, Increase, InstantRate, Maximum, Minimum, Rate, Sum};
        let points = |text: &str| -> Vec<Point> {
            let parse_point = |point: &str| {
                let (age, value) = point.split_once(':').unwrap();
                (age.parse::<u64>().unwrap() * 1000, value.parse().unwrap())
            };
            text.split_whitespace().map(parse_point).collect()
        };
        // Each point is written as `age in seconds:value`. The range is 60 seconds.
        for (function, text, expected) in [
            // Two per second, whatever the initial value. The gap to the range's start is one step.
            (Rate, "45:1000 30:1030 15:1060 0:1090", Some(2.0)),
            // The counter is reset once. It grows by 30 before the reset and by 40 after it, in 45
            // of the 60 seconds.
            (
                Increase,
                "45:1000 30:1030 15:10 0:40",
                Some(93.333_333_333_333_33),
            ),
            // The counter was zero one second before the first point, so extrapolation stops there.
            (Increase, "30:2 15:32 0:62", Some(62.0)),
            // A pod that has just started: the result is extrapolated by half a step.
            (Rate, "15:100 0:115", Some(0.375)),
            // Extra samples do not change the rate.
            (
                Rate,
                "45:1000 30:1030 20:1050 19:1052 15:1060 0:1090",
                Some(2.0),
            ),
            (Rate, "0:5", None),
            (Rate, "", None),
            (InstantRate, "30:0 15:10 0:40", Some(2.0)),
            (InstantRate, "15:10 0:3", Some(0.2)),
            (InstantRate, "0:3", None),
            (Average, "15:1 0:4", Some(2.5)),
            (Maximum, "30:7 15:1 0:4", Some(7.0)),
            (Minimum, "30:7 15:1 0:4", Some(1.0)),
            (Sum, "30:7 15:1 0:4", Some(12.0)),
        ] {
            let got = apply_range_function(function, &points(text), 60_000);
            let near = match (got, expected) {
                (Some(got), Some(expected)) => (got - expected).abs() < 1e-9,
                (got, expected) => got == expected,
            };
            assert!(near, "{function:?} {text}: {got:?}");
        }
    }
}
