//! Detects a large rise of a load that is sampled every [`TICK`], so that a node can report it before the next scrape (ADR 62).
//!
//! A sample is compared with the recent peak, not the mean: noise and bursts that repeat are no rise. A rise that ends
//! within seconds, such as a garbage collection, is remembered for an hour, or each would keep an autoscaler from scaling in.

use std::collections::VecDeque;
use std::time::Duration;

pub const TICK: Duration = Duration::from_millis(500);
/// The ticks for which a load is measured after it rose. The sample that set this off is not part of it: it may be a spike.
pub const MEASURED_TICKS: u32 = 2;
/// A little more than the time between two scrapes.
pub const REMEMBERED_TICKS: usize = 32;
const FACTOR: f64 = 1.5;
/// A rise that is over after these ticks was a burst.
const BURST_TICKS: u32 = 20;
/// A little more than an hour.
const BURST_REMEMBERED_TICKS: u32 = 7500;

/// The default has been idle so far.
#[derive(Debug, Default)]
pub struct Detector {
    samples: VecDeque<f64>,
    /// The ticks until the last rise has been measured.
    measuring: u32,
    /// The threshold of the last rise above the recent peak, until it is known whether that lasts.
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
    /// Returns the load at the tick that ends it.
    fn tick(&mut self) -> Option<f64> {
        self.ticks = self.ticks.checked_sub(1)?;
        (self.ticks == 0).then(|| std::mem::take(&mut self.load))
    }
}

impl Detector {
    /// For a load whose past is unknown.
    pub fn starting_at(sample: f64) -> Self {
        Self {
            samples: [sample; 2].into(),
            ..Self::default()
        }
    }

    /// Returns the threshold that `sample` exceeds, if it is a rise. `margin` is the least rise that matters.
    pub fn observe(&mut self, sample: f64, margin: f64) -> Option<f64> {
        // The rise may have begun within the previous tick.
        let earlier = self.samples.iter().rev().skip(1);
        let threshold = earlier.copied().fold(0.0, f64::max) * FACTOR + margin;
        if self.samples.len() == REMEMBERED_TICKS {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        self.note_bursts(sample, threshold);
        let threshold = threshold.max(self.burst.load * FACTOR + margin);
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
        if self.rising.tick().is_some_and(|before| sample <= before) {
            let load = self.samples.iter().copied().fold(0.0, f64::max);
            // A small one must not displace a large one.
            if load * FACTOR >= self.burst.load {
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
    fn a_step_is_one_rise_and_noise_is_none() {
        let bursts = [[90.0, 0.0, 0.0, 0.0, 0.0]; 20].concat();
        let twice = |first: &[f64], pause, second| [first, &vec![0.0; pause], &[second]].concat();
        let every_minute = twice(&[90.0; 4], 115, 0.0).repeat(100);
        for (story, first, samples, expected) in [
            ("steady", 50.0, &[50.0; 9][..], &[][..]),
            ("noise", 50.0, &[30.0, 70.0, 20.0, 75.0, 95.0], &[]),
            ("below the margin", 0.0, &[0.0, 4.0, 0.0], &[]),
            ("a fall", 50.0, &[0.0; 9], &[]),
            ("a step", 10.0, &[10.0, 90.0, 90.0, 90.0, 90.0, 90.0], &[1]),
            ("a step within a tick", 50.0, &[70.0, 99.0, 99.0], &[1]),
            ("two steps", 0.0, &[20.0, 20.0, 20.0, 20.0, 90.0], &[0, 4]),
            ("bursts that repeat", 0.0, &bursts, &[0]),
            ("a burst every minute", 0.0, &every_minute, &[0]),
            ("rare bursts", 0.0, &twice(&[90.0], 8000, 90.0), &[0, 8001]),
            ("a higher step", 0.0, &twice(&[90.0], 40, 150.0), &[0, 41]),
            (
                "rises that last",
                0.0,
                &twice(&[9.0; 30], 40, 9.0),
                &[0, 70],
            ),
        ] {
            let mut detector = Detector::starting_at(first);
            let ticks = 0..samples.len();
            let rises = ticks.filter(|tick| detector.observe(samples[*tick], 5.0).is_some());
            assert_eq!(Vec::from_iter(rises), expected, "{story}");
        }
    }
}
