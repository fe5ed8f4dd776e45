//! The node's eviction flags, named as the kubelet's.

use crate::cli::duration::parse as duration;
use anyhow::Context as _;
use caravel_agent::{Amount, EvictionPolicy, Signal, ThresholdError};
use clap::Args;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Args, Debug, Clone)]
pub struct EvictionArgs {
    /// Hard eviction thresholds, such as `memory.available<500Mi,nodefs.available<7.5%`: below one, pods are evicted at once.
    /// Signals: memory.available, nodefs.available, nodefs.inodesFree, imagefs.available, imagefs.inodesFree, pid.available. An
    /// omitted signal keeps its default; 0% disables it.
    #[arg(long, env = "CARAVEL_EVICTION_HARD", default_value = "memory.available<100Mi", value_name = "SIGNAL<AMOUNT", value_delimiter = ',', value_parser = |text: &str| amount(text, '<'))]
    eviction_hard: Vec<(Signal, Amount)>,
    /// Soft eviction thresholds: below one, pods are evicted after --eviction-soft-grace-period.
    #[arg(long, env = "CARAVEL_EVICTION_SOFT", value_name = "SIGNAL<AMOUNT", value_delimiter = ',', value_parser = |text: &str| amount(text, '<'))]
    eviction_soft: Vec<(Signal, Amount)>,
    /// How long each soft eviction threshold must be met before pods are evicted, such as memory.available=1m30s.
    #[arg(long, env = "CARAVEL_EVICTION_SOFT_GRACE_PERIOD", value_name = "SIGNAL=DURATION", value_delimiter = ',', value_parser = period)]
    eviction_soft_grace_period: Vec<(Signal, Duration)>,
    /// Maximum termination grace period of a pod evicted by a soft threshold, such as 30s. If negative, the pod's own applies.
    #[arg(
        long,
        env = "CARAVEL_EVICTION_MAX_POD_GRACE_PERIOD",
        value_name = "SECONDS",
        value_parser = crate::cli::duration::seconds::<i64>,
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    eviction_max_pod_grace_period: i64,
    /// Amount to reclaim beyond an eviction threshold once eviction has started, such as nodefs.available=2Gi.
    #[arg(long, env = "CARAVEL_EVICTION_MINIMUM_RECLAIM", value_name = "SIGNAL=AMOUNT", value_delimiter = ',', value_parser = |text: &str| amount(text, '='))]
    eviction_minimum_reclaim: Vec<(Signal, Amount)>,
    /// How long a node keeps a pressure condition after its eviction threshold was last met.
    #[arg(long, env = "CARAVEL_EVICTION_PRESSURE_TRANSITION_PERIOD", value_name = "DURATION", default_value = "5m", value_parser = duration)]
    eviction_pressure_transition_period: Duration,
}

impl EvictionArgs {
    pub fn into_policy(self) -> anyhow::Result<EvictionPolicy> {
        let periods = BTreeMap::from_iter(self.eviction_soft_grace_period);
        let soft = self.eviction_soft.into_iter().map(|(signal, amount)| {
            let name = signal.name();
            let period = periods.get(&signal).with_context(|| {
                format!("the soft eviction threshold {name} needs a grace period, such as --eviction-soft-grace-period {name}=1m")
            })?;
            Ok((signal, (amount, *period)))
        });
        let mut hard = EvictionPolicy::default().hard;
        hard.extend(self.eviction_hard);
        Ok(EvictionPolicy {
            hard,
            soft: soft.collect::<anyhow::Result<_>>()?,
            minimum_reclaim: self.eviction_minimum_reclaim.into_iter().collect(),
            max_pod_grace: self.eviction_max_pod_grace_period,
            transition: self.eviction_pressure_transition_period,
        })
    }
}

fn amount(text: &str, operator: char) -> Result<(Signal, Amount), ThresholdError> {
    let (signal, value) = Signal::split(text, operator)?;
    Ok((signal, value.parse()?))
}

fn period(text: &str) -> anyhow::Result<(Signal, Duration)> {
    let (signal, value) = Signal::split(text, '=')?;
    Ok((signal, duration(value)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        eviction: EvictionArgs,
    }

    fn policy(flags: &str) -> anyhow::Result<EvictionPolicy> {
        let words = std::iter::once("x").chain(flags.split_whitespace());
        CommandLine::try_parse_from(words)?.eviction.into_policy()
    }

    #[test]
    fn flags_change_only_the_signals_that_they_name() {
        let mut expected = EvictionPolicy::default();
        assert_eq!(policy("").unwrap(), expected);
        expected.hard.insert(Signal::Memory, Amount::Absolute(1024));
        expected.hard.insert(Signal::Pids, Amount::Absolute(7));
        let given = policy("--eviction-hard=memory.available<1Ki,pid.available<7");
        assert_eq!(given.unwrap(), expected);
    }

    #[test]
    fn a_soft_threshold_needs_its_grace_period() {
        let soft = "--eviction-soft=nodefs.available<20%";
        let error = policy(soft).unwrap_err().to_string();
        assert!(
            error.contains("nodefs.available needs a grace period"),
            "{error}"
        );
        let given = policy(&format!(
            "{soft} --eviction-soft-grace-period=nodefs.available=1m30s"
        ));
        assert_eq!(
            given.unwrap().soft[&Signal::NodeFs].1,
            Duration::from_secs(90)
        );
    }
}
