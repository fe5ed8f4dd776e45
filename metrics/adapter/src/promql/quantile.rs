//! `histogram_quantile` for classic histograms. It follows BucketQuantile in Prometheus'
//! promql/quantile.go.

/// A relative difference between two bucket counts that is smaller than this is a rounding error.
const PRECISION: f64 = 1e-12;

/// A bucket's upper bound, and the number of observations up to it.
pub(super) type Bucket = (f64, f64);

/// Estimates the quantile by linear interpolation within its bucket. The result is NaN if the
/// histogram has no observations, lacks the `+Inf` bucket, or has only that bucket.
///
/// For example, take the buckets (1, 10), (2, 20) and (+Inf, 20). The quantile 0.75 has the *rank*
/// 0.75 * 20 = 15. That is halfway between the counts 10 and 20, so the result is 1.5.
pub(super) fn quantile(fraction: f64, mut buckets: Vec<Bucket>) -> f64 {
    if !(0.0..=1.0).contains(&fraction) {
        // The result is -Inf below 0, +Inf above 1, and NaN for NaN.
        return fraction * f64::INFINITY;
    }
    buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
    // Pods may spell one bound differently, such as `1` and `1.0`. Add up such buckets.
    buckets.dedup_by(|later, earlier| {
        let is_same = later.0 == earlier.0;
        if is_same {
            earlier.1 += later.1;
        }
        is_same
    });
    // Make the counts monotonic, and remove rounding errors.
    for index in 1..buckets.len() {
        let (below, count) = (buckets[index - 1].1, buckets[index].1);
        if count - below < PRECISION * (count.abs() + below.abs()) {
            buckets[index].1 = below;
        }
    }
    // The last bucket must be `+Inf`, and counts all observations. `highest` is the bound before
    // it.
    let &[.., (highest, _), (f64::INFINITY, observations)] = &buckets[..] else {
        return f64::NAN;
    };
    if observations == 0.0 || observations.is_nan() {
        return f64::NAN;
    }
    let rank = fraction * observations;
    let finite = &buckets[..buckets.len() - 1];
    let Some(index) = finite.iter().position(|(_, count)| *count >= rank) else {
        // The rank falls into the `+Inf` bucket, which cannot be interpolated.
        return highest;
    };
    // The rank's bucket spans the values from `start` to `end`, and the ranks from `below` to
    // `count`.
    let (end, count) = finite[index];
    let (start, below) = match index.checked_sub(1) {
        Some(previous) => finite[previous],
        // The first bucket is assumed to start at zero, unless it ends there or earlier.
        None if end <= 0.0 => return end,
        None => (0.0, 0.0),
    };
    start + (end - start) * ((rank - below) / (count - below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles() {
        // Each bucket is written as `upper bound:cumulative count`.
        for (fraction, text, expected) in [
            (0.5, "1:10 2:20 inf:20", "1"),
            (0.75, "inf:20 2:20 1:10", "1.5"),
            (0.25, "1:10 2:20 inf:20", "0.5"),
            // The rank falls into the `+Inf` bucket.
            (0.95, "1:10 2:10 inf:20", "2"),
            // Equal bounds are added up, and the falling count 8 is raised to 10.
            (0.75, "1:5 1.0:5 2:20 inf:20", "1.5"),
            (0.75, "1:10 2:8 3:20 inf:20", "2.5"),
            // A first bucket with a negative bound is not interpolated.
            (0.1, "-1:10 inf:20", "-1"),
            (0.5, "1:0 inf:0", "NaN"),
            (0.5, "1:1 2:2", "NaN"),
            (0.5, "inf:3", "NaN"),
            (1.5, "1:1 inf:1", "inf"),
            (-0.5, "1:1 inf:1", "-inf"),
        ] {
            let bucket = |bucket: &str| {
                let (bound, count) = bucket.split_once(':').unwrap();
                (bound.parse().unwrap(), count.parse().unwrap())
            };
            let found = quantile(fraction, text.split(' ').map(bucket).collect());
            assert_eq!(found.to_string(), expected, "{fraction} of {text}");
        }
    }
}
