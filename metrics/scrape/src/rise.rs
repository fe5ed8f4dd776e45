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
    /// The threshold that the last rise exceeded. If the load is back at or below it when this
    /// countdown ends, the rise was a burst.
    rising: Countdown,
    /// The peak of earlier bursts.
    burst: Countdown,
}

/// A load that is forgotten after some ticks.
#[derive(Debug, Default)]
struct Countdown {
    load: f64,
    ticks: u32,
}

impl Countdown {
    /// Counts down one tick. On the last tick, returns the load and forgets it.
    fn tick(&mut self) -> Option<f64> {
        self.ticks = self.ticks.checked_sub(1)?;
        (self.ticks == 0).then(|| std::mem::take(&mut self.load))
    }
}

impl Detector {
    /// Creates a detector for a load whose history is unknown.
    pub fn starting_at(sample: f64) -> Self {
        Self {
            samples: [sample; 2].into(),
            ..Self::default()
        }
    }

    /// Adds a sample. If the sample is a rise, returns the threshold that it exceeds. `margin` is
    /// the smallest rise that matters.
    pub fn observe(&mut self, sample: f64, margin: f64) -> Option<f64> {
        // Exclude the previous sample from the peak, since the rise may have begun during its tick.
        let earlier = self.samples.iter().rev().skip(1);
        let threshold = earlier.copied().fold(0.0, f64::max) * RISE_FACTOR + margin;
        if self.samples.len() == REMEMBERED_TICKS {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        self.note_bursts(sample, threshold);
        let threshold = threshold.max(self.burst.load * RISE_FACTOR + margin);
        if self.measuring > 0 {
            self.measuring -= 1;
            return None;
        }
        (sample > threshold).then(|| {
            self.measuring = MEASURED_TICKS;
            threshold
        })
    }

    fn note_bursts(&mut self, sample: f64, threshold: f64) {
        self.burst.tick();
        if self
            .rising
            .tick()
            .is_some_and(|exceeded| sample <= exceeded)
        {
            let load = self.samples.iter().copied().fold(0.0, f64::max);
            // A small burst must not replace a large one.
            if load * RISE_FACTOR >= self.burst.load {
                let ticks = BURST_REMEMBERED_TICKS;
                self.burst = Countdown { load, ticks };
            }
        }
        if self.rising.ticks == 0 && sample > threshold {
            let (load, ticks) = (threshold, BURST_TICKS);
            self.rising = Countdown { load, ticks };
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
        let every_minute = with_pause(&[90.0; 4], 115, 0.0).repeat(100);
        // The columns are the case, the initial load, the samples, and the indexes of the samples
        // that are rises.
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
