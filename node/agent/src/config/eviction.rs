//! Eviction thresholds, in the syntax of the kubelet's `--eviction-*` flags.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use caravel_api::Quantity;

/// The cap on the default disk thresholds, in bytes. A file system with this much free space is not
/// under pressure, however large it is.
const ENOUGH_DISK: i64 = 10 << 30;
const NO_CAP: i64 = i64::MAX;

/// An eviction signal. The variants are in the order in which their resources are reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    Memory,
    NodeFs,
    NodeFsInodes,
    ImageFs,
    ImageFsInodes,
    Pids,
}

/// The signals by name. Writable layers are stored with the images, so `containerfs` is another
/// name for `imagefs`.
const NAMES: [(&str, Signal); 8] = [
    ("memory.available", Signal::Memory),
    ("nodefs.available", Signal::NodeFs),
    ("nodefs.inodesFree", Signal::NodeFsInodes),
    ("imagefs.available", Signal::ImageFs),
    ("imagefs.inodesFree", Signal::ImageFsInodes),
    ("containerfs.available", Signal::ImageFs),
    ("containerfs.inodesFree", Signal::ImageFsInodes),
    ("pid.available", Signal::Pids),
];

impl Signal {
    pub fn name(self) -> &'static str {
        let found = NAMES.iter().find(|(_, signal)| *signal == self);
        found.map_or("", |(name, _)| name)
    }

    /// The resource's name in events and messages.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub(crate) fn is_disk(self) -> bool {
        !matches!(self, Self::Memory | Self::Pids)
    }

    /// Splits `SIGNAL<VALUE` or `SIGNAL=VALUE`.
    ///
    /// # Errors
    /// The operator is missing, or the signal is unknown.
    pub fn split(text: &str, operator: char) -> Result<(Self, &str), ThresholdError> {
        let (name, value) = text
            .split_once(operator)
            .ok_or(ThresholdError::Operator(operator))?;
        let found = NAMES.iter().find(|(known, _)| *known == name.trim());
        let (_, signal) = found.ok_or_else(|| ThresholdError::Signal(name.to_owned()))?;
        Ok((*signal, value.trim()))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ThresholdError {
    #[error("expected SIGNAL{0}VALUE")]
    Operator(char),
    #[error("unsupported eviction signal {0:?}; supported: {known}", known = NAMES.map(|(name, _)| name).join(", "))]
    Signal(String),
    #[error("{0:?} is not an amount such as 500Mi, or a percentage from 0% to 100%")]
    Amount(String),
}

/// A threshold in bytes, inodes or PIDs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    Absolute(i64),
    /// A percentage of the capacity, and an absolute cap on the result.
    Percent(f64, i64),
}

impl Amount {
    /// Resolves the threshold for a resource of this capacity.
    pub(crate) fn of(self, capacity: i64) -> i64 {
        match self {
            Self::Absolute(amount) => amount,
            Self::Percent(percent, cap) => ((capacity as f64 * percent / 100.0) as i64).min(cap),
        }
    }
}

impl FromStr for Amount {
    type Err = ThresholdError;

    fn from_str(text: &str) -> Result<Self, ThresholdError> {
        let amount = match text.strip_suffix('%') {
            // As in upstream, 100% disables a threshold.
            Some("100") => Some(Self::Absolute(0)),
            Some(percent) => (percent.parse().ok())
                .filter(|percent| (0.0..=100.0).contains(percent))
                .map(|percent| Self::Percent(percent, NO_CAP)),
            None => (Quantity::parse(text).ok().map(|quantity| quantity.value()))
                .filter(|amount| *amount >= 0)
                .map(Self::Absolute),
        };
        amount.ok_or_else(|| ThresholdError::Amount(text.to_owned()))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct EvictionPolicy {
    pub hard: BTreeMap<Signal, Amount>,
    /// Each soft threshold with its grace period, which is how long the threshold must be met
    /// before a pod is evicted.
    pub soft: BTreeMap<Signal, (Amount, Duration)>,
    /// Once a threshold is met, it stays met until this much more is available.
    pub minimum_reclaim: BTreeMap<Signal, Amount>,
    /// The longest grace period, in seconds, of a pod that is evicted for a soft threshold. A negative value means no limit.
    pub max_pod_grace: i64,
    /// How long a node's pressure condition stays true after its threshold is no longer met.
    pub transition: Duration,
}

impl Default for EvictionPolicy {
    /// Upstream's defaults, plus the `ENOUGH_DISK` cap and a threshold for PIDs.
    fn default() -> Self {
        Self {
            hard: BTreeMap::from([
                (Signal::Memory, Amount::Absolute(100 << 20)),
                (Signal::NodeFs, Amount::Percent(10.0, ENOUGH_DISK)),
                (Signal::NodeFsInodes, Amount::Percent(5.0, NO_CAP)),
                (Signal::ImageFs, Amount::Percent(15.0, ENOUGH_DISK)),
                (Signal::ImageFsInodes, Amount::Percent(5.0, NO_CAP)),
                (Signal::Pids, Amount::Percent(5.0, NO_CAP)),
            ]),
            soft: BTreeMap::new(),
            minimum_reclaim: BTreeMap::new(),
            max_pod_grace: 0,
            transition: Duration::from_secs(300),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_have_the_kubelets_syntax() {
        // Percentages are resolved for a capacity of 1000.
        for (text, expected) in [
            ("memory.available<1Ki", Some((Signal::Memory, 1024))),
            ("memory.available<7.5%", Some((Signal::Memory, 75))),
            (" nodefs.inodesFree < 5%", Some((Signal::NodeFsInodes, 50))),
            ("pid.available<1k", Some((Signal::Pids, 1000))),
            ("imagefs.available<0%", Some((Signal::ImageFs, 0))),
            ("imagefs.available<100%", Some((Signal::ImageFs, 0))),
            ("memory.available<101%", None),
            ("memory.available<NaN%", None),
            ("memory.available<-1", None),
            ("memory.available>1", None),
            ("cpu.available<1", None),
        ] {
            let parsed = Signal::split(text, '<')
                .and_then(|(signal, amount)| Ok((signal, amount.parse::<Amount>()?.of(1000))));
            assert_eq!(parsed.ok(), expected, "{text}");
        }
    }
}
