//! Detects a sharp rise in a load that is sampled every [`TICK`], so that a node can report it
//! before the next scrape (ADR 62).
//!
//! A sample is a *rise* if it exceeds 1.5 times the recent peak, plus a margin. The peak is used
//! instead of the mean, so that noise and repeating spikes are ignored. After a rise, the caller
//! measures the load for a few ticks and reports the result.
//!
//! A rise that is over within seconds, such as a garbage collection, is a *burst*. Its peak is
//! remembered for an hour, and raises the threshold during that time. Otherwise each repetition
//! would be reported, and would keep an autoscaler from scaling in.
//!
//! ```text
//! samples   1.0  1.1  1.0  1.4  1.0  3.0
//!                                    ^ a rise, since 3.0 > 1.5 * 1.4 + margin
//! ```

use std::collections::VecDeque;
use std::time::Duration;

pub const TICK: Duration = Duration::from_millis(500);
/// For how many ticks a load is measured after a rise. The sample that triggered the measurement is
/// excluded, since it may be a spike.
pub const MEASURED_TICKS: u32 = 2;
/// The number of samples from which the recent peak is taken. They cover a little more than the
/// time between two scrapes.
pub const REMEMBERED_TICKS: usize = 32;
const RISE_FACTOR: f64 = 1.5;
/// A rise that is over after this many ticks was a burst.
const BURST_TICKS: u32 = 20;
/// For how many ticks the peak of a burst is remembered: a little more than an hour.
const BURST_REMEMBERED_TICKS: u32 = 7500;

/// Detects rises in one load. The default value assumes that the load has been zero so far.
#[derive(Debug, Default)]
pub struct Detector {
    samples: VecDeque<f64>,
    /// The ticks that remain of the current measurement.
    measuring: u32,
    /// The last rise, until it is known whether it was a burst.
    watched_rise: Option<WatchedRise>,
    /// The peak of earlier bursts, or zero if none is remembered.
    burst_peak: f64,
    /// The ticks until `burst_peak` is forgotten.
    burst_ticks_left: u32,
}

/// A rise was a burst if the load is back at or below `threshold` when `ticks_left` reaches zero.
#[derive(Debug)]
struct WatchedRise {
    threshold: f64,
    ticks_left: u32,
}

impl Detector {
    /// Creates a detector for a load whose history is unknown.
    pub fn starting_at(sample: f64) -> Self {
        Self {
            // Two samples are needed, because `observe` excludes the latest one from the peak.
            samples: [sample; 2].into(),
            ..Self::default()
        }
    }

    /// Adds a sample. If the sample is a rise, returns the threshold that it exceeds. `margin` is
    /// the smallest rise that matters.
    pub fn observe(&mut self, sample: f64, margin: f64) -> Option<f64> {
        // A rise that begins in the middle of a tick is spread over two samples. The first of them
        // would raise the peak and hide the second, so the peak excludes the previous sample.
        let earlier = self.samples.iter().rev().skip(1);
        let recent_threshold = earlier.copied().fold(0.0, f64::max) * RISE_FACTOR + margin;
        if self.samples.len() == REMEMBERED_TICKS {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        self.age_burst_peak();
        // Ignore `burst_peak` here, so that a repeated burst is remembered for another hour.
        self.watch_for_burst(sample, recent_threshold);
        let burst_threshold = self.burst_peak * RISE_FACTOR + margin;
        let threshold = recent_threshold.max(burst_threshold);
        // No further rise is reported while the caller measures the last one.
        if self.measuring > 0 {
            self.measuring -= 1;
            return None;
        }
        if sample > threshold {
            self.measuring = MEASURED_TICKS;
            return Some(threshold);
        }
        None
    }

    /// Counts down one tick, and forgets the peak of earlier bursts when its time is up.
    fn age_burst_peak(&mut self) {
        self.burst_ticks_left = self.burst_ticks_left.saturating_sub(1);
        if self.burst_ticks_left == 0 {
            self.burst_peak = 0.0;
        }
    }

    /// Decides whether a rise was a burst, `BURST_TICKS` after it began. With a margin of 5:
    ///
    /// ```text
    /// tick 0     the sample 90 exceeds the threshold 5   the rise is watched
    /// tick 20    the sample 0 is back below 5            `burst_peak` becomes 90
    /// tick 120   the sample 90 is below 1.5 * 90 + 5     `observe` reports no rise
    /// ```
    fn watch_for_burst(&mut self, sample: f64, threshold: f64) {
        if let Some(rise) = &mut self.watched_rise {
            rise.ticks_left -= 1;
            if rise.ticks_left > 0 {
                return;
            }
            let was_burst = sample <= rise.threshold;
            self.watched_rise = None;
            if was_burst {
                self.remember_burst();
            }
        }
        if sample > threshold {
            self.watched_rise = Some(WatchedRise {
                threshold,
                ticks_left: BURST_TICKS,
            });
        }
    }

    /// Remembers the recent peak as that of a burst, unless a much larger burst is remembered.
    fn remember_burst(&mut self) {
        let peak = self.samples.iter().copied().fold(0.0, f64::max);
        if peak * RISE_FACTOR >= self.burst_peak {
            self.burst_peak = peak;
            self.burst_ticks_left = BURST_REMEMBERED_TICKS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_counts_as_one_rise_and_noise_is_ignored() {
        let bursts = [[90.0, 0.0, 0.0, 0.0, 0.0]; 20].concat();
        // Returns the samples `first`, then `pause` ticks without load, then the sample `second`.
        let with_pause =
            |first: &[f64], pause, second| [first, &vec![0.0; pause], &[second]].concat();
        // A minute has 120 ticks, of which the first four have load.
        let every_minute = with_pause(&[90.0; 4], 115, 0.0).repeat(100);
        // The columns are the case, the initial load, the samples, and the indexes of the samples
        // that are rises. The margin is 5. After a burst of 90, a rise must exceed 140, until the
        // burst is forgotten after 7500 ticks.
        for (case, first, samples, expected) in [
            ("steady", 50.0, &[50.0; 9][..], &[][..]),
            ("noise", 50.0, &[30.0, 70.0, 20.0, 75.0, 95.0], &[]),
            ("below the margin", 0.0, &[0.0, 4.0, 0.0], &[]),
            ("a fall", 50.0, &[0.0; 9], &[]),
            ("a step", 10.0, &[10.0, 90.0, 90.0, 90.0, 90.0, 90.0], &[1]),
            ("a step within a tick", 50.0, &[70.0, 99.0, 99.0], &[1]),
            ("two steps", 0.0, &[20.0, 20.0, 20.0, 20.0, 90.0], &[0, 4]),
            ("bursts that repeat", 0.0, &bursts, &[0]),
            ("a burst every minute", 0.0, &every_minute, &[0]),
            (
                "rare bursts",
                0.0,
                &with_pause(&[90.0], 8000, 90.0),
                &[0, 8001],
            ),
            (
                "a rise well above an earlier burst",
                0.0,
                &with_pause(&[90.0], 40, 150.0),
                &[0, 41],
            ),
            (
                "a lasting rise is not remembered as a burst",
                0.0,
                &with_pause(&[9.0; 30], 40, 9.0),
                &[0, 70],
            ),
        ] {
            let mut detector = Detector::starting_at(first);
            let ticks = 0..samples.len();
            let rises = ticks.filter(|tick| detector.observe(samples[*tick], 5.0).is_some());
            assert_eq!(Vec::from_iter(rises), expected, "{case}");
        }
    }
}
