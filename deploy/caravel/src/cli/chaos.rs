//! The flags of `caravel lab chaos`. That command tests an application in a *lab*, which is a
//! cluster of simulated hosts on one machine. It injects a *fault*, such as a power failure, into
//! one host at a time. Meanwhile it repeats a *check*: an HTTP request or a command that must
//! succeed.

use super::{Output, duration};
use caravel_lab_chaos::fault::Fault;
use caravel_lab_chaos::options::{Check, Options, Selection};
use caravel_lab_chaos::verdict::Thresholds;
use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct ChaosArgs {
    /// URL that must answer a GET with 2xx. Its host is an address of the lab, NAME.NAMESPACE.svc for a Service, or any other name for
    /// a node port or an Ingress.
    #[arg(
        long,
        value_name = "URL",
        required_unless_present = "check",
        conflicts_with = "check"
    )]
    url: Option<url::Url>,
    /// Command that must succeed, after `--`, in place of --url. It runs on this machine, with the lab's KUBECONFIG, the failed host in
    /// CHAOS_HOST, and another node in CHAOS_NODE and CHAOS_NODE_IP.
    #[arg(last = true)]
    check: Vec<OsString>,
    /// Faults to try on each host.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "power-off")]
    fault: Vec<Fault>,
    /// Try every fault that the lab supports.
    #[arg(long, conflicts_with = "fault")]
    all_faults: bool,
    /// Hosts to fail, one at a time. Default: all running servers and nodes.
    #[arg(long, value_delimiter = ',')]
    host: Vec<String>,
    /// Shuffle the pairs of a fault and a host. The same seed gives the same order.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of faults to inject, up to 1000. Default: each pair once.
    #[arg(long)]
    rounds: Option<usize>,
    /// How long each fault lasts. Default: until its node is NotReady or drained, within 15s to 70s; 35s for memory and disk; else 15s.
    #[arg(long, value_parser = duration::parse)]
    duration: Option<Duration>,
    /// Time between the starts of two checks. Commands do not overlap.
    #[arg(long, default_value = "200ms", value_parser = duration::parse)]
    interval: Duration,
    /// Time after which a check has failed.
    #[arg(long, default_value = "2s", value_parser = duration::parse)]
    timeout: Duration,
    /// Time for the checks and the cluster to recover after a repair. If they do not, the fault fails and the run ends.
    #[arg(long, default_value = "90s", value_parser = duration::parse)]
    settle: Duration,
    /// Longest time without a passed check that a fault may cause.
    #[arg(long, default_value = "5s", value_parser = duration::parse)]
    max_gap: Duration,
    /// Percentage of a fault's checks that may fail.
    #[arg(long, default_value_t = 20.0, value_name = "PERCENT")]
    max_failed: f64,
    /// Longest time from the start of a fault until the checks pass for good. Default: no limit.
    #[arg(long, value_parser = duration::parse)]
    max_recovery: Option<Duration>,
    /// Round-trip time of the fault slow-link.
    #[arg(long, default_value = "300ms", value_name = "DURATION", value_parser = duration::milliseconds)]
    round_trip: u64,
    /// Percentage of the host's outgoing packets that the fault lossy-link drops.
    #[arg(long, default_value_t = 10.0, value_name = "PERCENT")]
    loss: f64,
    /// Directory in which to write report.json, junit.xml and report.html.
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

impl ChaosArgs {
    pub fn options(&self) -> Options {
        Options {
            check: match &self.url {
                Some(url) => Check::Url(url.clone()),
                None => Check::Command(self.check.clone()),
            },
            interval: self.interval,
            timeout: self.timeout,
            selection: Selection {
                // An empty list selects all faults.
                faults: if self.all_faults {
                    Vec::new()
                } else {
                    self.fault.clone()
                },
                hosts: self.host.clone(),
                seed: self.seed,
                rounds: self.rounds,
            },
            duration: self.duration,
            settle: self.settle,
            round_trip_ms: self.round_trip,
            loss_percent: self.loss,
            thresholds: Thresholds {
                max_gap_seconds: self.max_gap.as_secs_f64(),
                max_failed_percent: self.max_failed,
                max_recovery_seconds: self.max_recovery.map(|limit| limit.as_secs_f64()),
            },
        }
    }
}
