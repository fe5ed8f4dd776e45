//! The metrics of admission webhooks and policies. Each has the same name as in Kubernetes,
//! unless promtool's linter rejects the Kubernetes name.

use super::configuration::Webhook;
use crate::outbound::webhook::DURATION_BUCKETS;
use caravel_exporter::prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts};
use caravel_exporter::{MetricsError, Registry};
use std::time::Duration;

pub(crate) struct Metrics {
    duration: HistogramVec,
    requests: IntCounterVec,
    failed_open: IntCounterVec,
    policy_checks: IntCounterVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let counter = |name: &str, help: &str, labels: &[&str]| {
            let counter = IntCounterVec::new(Opts::new(name, help), labels)
                .map_err(MetricsError::Register)?;
            registry.register(counter.clone()).map(|()| counter)
        };
        let histogram = |name: &str, help: &str, labels: &[&str]| {
            let options = HistogramOpts::new(name, help).buckets(DURATION_BUCKETS.to_vec());
            let histogram = HistogramVec::new(options, labels).map_err(MetricsError::Register)?;
            registry.register(histogram.clone()).map(|()| histogram)
        };
        Ok(Self {
            duration: histogram(
                "apiserver_admission_webhook_admission_duration_seconds",
                "Duration of admission webhook calls",
                &["name", "type", "operation", "rejected"],
            )?,
            requests: counter(
                "apiserver_admission_webhook_request_total",
                "Admission webhook calls; the code of a failed call is 503",
                &["name", "type", "operation", "rejected", "code"],
            )?,
            failed_open: counter(
                "apiserver_admission_webhook_fail_open_total",
                "Failed admission webhook calls that were ignored",
                &["name", "type"],
            )?,
            policy_checks: counter(
                "apiserver_validating_admission_policy_check_total",
                "Validations of admission policies that failed",
                &[
                    "policy",
                    "policy_binding",
                    "error_type",
                    "enforcement_action",
                ],
            )?,
        })
    }

    /// Records one webhook call. `fails_open` is true if the call failed and the failure is
    /// ignored.
    pub(super) fn webhook(
        &self,
        hook: &Webhook,
        operation: &str,
        code: u16,
        fails_open: bool,
        took: Duration,
    ) {
        let (name, phase) = (
            hook.spec.name.as_str(),
            if hook.mutating { "admit" } else { "validating" },
        );
        let rejected = (code != 200 && !fails_open).to_string();
        self.duration
            .with_label_values(&[name, phase, operation, &rejected])
            .observe(took.as_secs_f64());
        self.requests
            .with_label_values(&[name, phase, operation, &rejected, &code.to_string()])
            .inc();
        if fails_open {
            self.failed_open.with_label_values(&[name, phase]).inc();
        }
    }

    /// Counts a failed validation. `errored` is true if its expression could not be evaluated.
    pub(super) fn policy(&self, policy: &str, binding: &str, errored: bool, action: &str) {
        let error = if errored { "invalid_error" } else { "no_error" };
        self.policy_checks
            .with_label_values(&[policy, binding, error, &action.to_lowercase()])
            .inc();
    }
}
