//! The autoscaler's flags, named as kube-controller-manager's and with its defaults.

use crate::cli::duration::parse as duration;
use caravel_server::AutoscalerTuning;
use clap::Args;
use std::time::Duration;

#[derive(Args, Debug, Clone)]
pub struct AutoscalerArgs {
    /// How often each HorizontalPodAutoscaler is evaluated, such as 15s or 1m30s.
    #[arg(
        long,
        env = "CARAVEL_HORIZONTAL_POD_AUTOSCALER_SYNC_PERIOD",
        value_name = "DURATION",
        value_parser = period,
        default_value = "15s"
    )]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// Fraction by which a metric may differ from its target before an autoscaler scales.
    #[arg(
        long,
        env = "CARAVEL_HORIZONTAL_POD_AUTOSCALER_TOLERANCE",
        value_name = "RATIO",
        value_parser = tolerance,
        default_value = "0.1"
    )]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// Scale-down stabilization window: an autoscaler keeps the highest replica count recommended within this time.
    #[arg(
        long,
        env = "CARAVEL_HORIZONTAL_POD_AUTOSCALER_DOWNSCALE_STABILIZATION",
        value_name = "DURATION",
        value_parser = duration,
        default_value = "5m0s"
    )]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// Autoscalers treat a pod that becomes unready within this time after its start as never having been ready.
    #[arg(
        long,
        env = "CARAVEL_HORIZONTAL_POD_AUTOSCALER_INITIAL_READINESS_DELAY",
        value_name = "DURATION",
        value_parser = duration,
        default_value = "30s"
    )]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// For this long after a pod starts, autoscalers count its CPU usage only while it is ready.
    #[arg(
        long,
        env = "CARAVEL_HORIZONTAL_POD_AUTOSCALER_CPU_INITIALIZATION_PERIOD",
        value_name = "DURATION",
        value_parser = duration,
        default_value = "5m0s"
    )]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
}

impl AutoscalerArgs {
    pub fn into_tuning(self) -> AutoscalerTuning {
        AutoscalerTuning {
            period: self.horizontal_pod_autoscaler_sync_period,
            tolerance: self.horizontal_pod_autoscaler_tolerance,
            downscale_window: self.horizontal_pod_autoscaler_downscale_stabilization,
            readiness_delay: self.horizontal_pod_autoscaler_initial_readiness_delay,
            cpu_initialization: self.horizontal_pod_autoscaler_cpu_initialization_period,
        }
    }
}

fn period(text: &str) -> Result<Duration, String> {
    let period = duration(text)?;
    if period < Duration::from_secs(1) {
        return Err("must be at least 1s".to_owned());
    }
    Ok(period)
}

fn tolerance(text: &str) -> Result<f64, String> {
    let ratio = text.parse::<f64>().ok();
    let ratio = ratio.filter(|ratio| ratio.is_finite() && *ratio >= 0.0);
    ratio.ok_or_else(|| "expected a number such as 0.1, not below 0".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        autoscaler: AutoscalerArgs,
    }

    #[test]
    fn defaults_are_upstreams_and_nonsense_is_refused() {
        let defaults = Line::try_parse_from(["x"])
            .unwrap()
            .autoscaler
            .into_tuning();
        assert_eq!(defaults, AutoscalerTuning::default());
        for flag in [
            "--horizontal-pod-autoscaler-sync-period=0s",
            "--horizontal-pod-autoscaler-tolerance=NaN",
            "--horizontal-pod-autoscaler-tolerance=-1",
            "--horizontal-pod-autoscaler-downscale-stabilization=-5m",
            "--horizontal-pod-autoscaler-downscale-stabilization=5",
        ] {
            assert!(Line::try_parse_from(["x", flag]).is_err(), "{flag}");
        }
    }
}
