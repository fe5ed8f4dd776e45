//! Runs one probe of one running container periodically, and turns consecutive results into
//! verdicts. A *verdict* is a success or a failure that has reached its threshold.
//!
//! Follows pkg/kubelet/prober (worker.go), including its defaults.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_node_state::events::{Events, Kind as EventKind};
use caravel_node_state::pods::Pods;
use caravel_runtime::{ExecOutput, Runtime, RuntimeError};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use tokio::sync::{mpsc, watch};

use crate::pod::observed::ProbeType;
use crate::probes::handler::{self, ActionError};

/// A change in the result of a container's probe, after its threshold was reached.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    /// The container's ID.
    pub id: String,
    pub which: ProbeType,
    pub healthy: bool,
}

/// Why a probe did not succeed.
#[derive(Debug, PartialEq, Eq)]
enum ProbeError {
    Failed(String),
    /// The probe could not run, which says nothing about the container's health.
    Errored(String),
}

/// Counts consecutive equal results against the probe's thresholds.
#[derive(Debug)]
pub(crate) struct Tally {
    success_threshold: u32,
    failure_threshold: u32,
    last: Option<bool>,
    /// How many times in a row the result has been `last`.
    consecutive: u32,
}

/// Returns a probe's setting, or `default` if the setting is absent or not positive.
fn positive_or(setting: Option<i32>, default: u32) -> u32 {
    match setting {
        Some(value) if value > 0 => value.unsigned_abs(),
        _ => default,
    }
}

impl Tally {
    pub fn new(probe: &Probe) -> Self {
        Self {
            success_threshold: positive_or(probe.success_threshold, 1),
            failure_threshold: positive_or(probe.failure_threshold, 3),
            last: None,
            consecutive: 0,
        }
    }

    /// Records a result. Returns the result as the verdict if the number of equal results in a row
    /// has reached the success or failure threshold.
    pub fn count(&mut self, success: bool) -> Option<bool> {
        self.consecutive = if self.last == Some(success) {
            self.consecutive.saturating_add(1)
        } else {
            1
        };
        self.last = Some(success);
        let threshold = if success {
            self.success_threshold
        } else {
            self.failure_threshold
        };
        (self.consecutive >= threshold).then_some(success)
    }
}

#[derive(Clone)]
pub(crate) struct ProbeWorker {
    pub runtime: Arc<dyn Runtime>,
    pub pods: Pods,
    pub events: Events,
    pub pod: Arc<Pod>,
    pub container: Container,
    /// The container's ID.
    pub id: String,
    pub ip: Option<IpAddr>,
    pub which: ProbeType,
    /// How long the container has run.
    pub age: Duration,
    /// Whether the startup probe has succeeded. The readiness and liveness probes wait for that.
    pub started: watch::Receiver<bool>,
    pub verdicts: mpsc::Sender<Verdict>,
}

/// Runs the probe until the task is aborted, the receiver of the verdicts is dropped, or a startup
/// probe has succeeded.
pub(crate) async fn watch(mut worker: ProbeWorker) {
    let Some(probe) = worker.which.of(&worker.container).cloned() else {
        return;
    };
    let period = Duration::from_secs(positive_or(probe.period_seconds, 10).into());
    let timeout = Duration::from_secs(positive_or(probe.timeout_seconds, 1).into());
    let delay = initial_delay(&probe, worker.age);
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    if worker.which != ProbeType::Startup {
        let is_sender_dropped = worker.started.wait_for(|started| *started).await.is_err();
        if is_sender_dropped {
            return;
        }
    }
    let mut tally = Tally::new(&probe);
    let mut reported = None;
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // Until a startup or readiness probe first succeeds, it also runs between its periodic runs, so
    // that the container becomes ready sooner. The failures of these *early probes* do not count.
    // Exec probes are never run early, because they are too costly. Neither are probes with a
    // success threshold above 1, because their successes are meant to be a period apart.
    let has_early_probes =
        worker.which != ProbeType::Liveness && probe.exec.is_none() && tally.success_threshold == 1;
    let mut early_probes_since = has_early_probes.then(tokio::time::Instant::now);
    loop {
        // Wait for the next periodic probe or the next early probe, whichever comes first.
        let pause = early_probes_since.and_then(|since| early_pause(since.elapsed(), period));
        let is_early = tokio::select! {
            biased;
            _ = tick.tick() => false,
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => true,
        };
        let began = tokio::time::Instant::now();
        let uid = worker.pod.metadata.uid.as_deref().unwrap_or_default();
        // A backup can freeze the pod for a moment, which must not count as a failure.
        if worker.pods.was_paused_since(uid, began) {
            continue;
        }
        let result = run_once(&worker, &probe, timeout).await;
        if result.is_ok() {
            early_probes_since = None;
        } else if is_early || worker.pods.was_paused_since(uid, began) {
            // Ignore the failure of an early probe, or of a probe during which the pod was frozen.
            continue;
        }
        if let Err(error) = &result {
            emit_unhealthy_event(&worker, error);
        }
        // A probe that could not run counts as neither a success nor a failure.
        if matches!(result, Err(ProbeError::Errored(_))) {
            continue;
        }
        // Count the result for the node's metrics.
        worker.pods.count_probe(
            &worker.pod,
            (
                worker.container.name.clone(),
                worker.which.title(),
                result.is_ok(),
            ),
        );
        // Send a verdict only if a threshold is reached, and the verdict differs from the last.
        let Some(healthy) = tally.count(result.is_ok()) else {
            continue;
        };
        if reported == Some(healthy) {
            continue;
        }
        reported = Some(healthy);
        let verdict = Verdict {
            id: worker.id.clone(),
            which: worker.which,
            healthy,
        };
        let is_receiver_dropped = worker.verdicts.send(verdict).await.is_err();
        let has_started_up = worker.which == ProbeType::Startup && healthy;
        if is_receiver_dropped || has_started_up {
            return;
        }
    }
}

fn emit_unhealthy_event(worker: &ProbeWorker, error: &ProbeError) {
    let prefix = worker.which.event_prefix();
    let message = match error {
        ProbeError::Failed(message) => format!("{prefix} failed: {message}"),
        ProbeError::Errored(message) => {
            format!("{prefix} errored and resulted in unknown state: {message}")
        }
    };
    worker.events.container(
        &worker.pod,
        &worker.container.name,
        EventKind::Warning,
        "Unhealthy",
        message,
    );
}

/// The remainder of `initialDelaySeconds`, which counts from the container's start.
fn initial_delay(probe: &Probe, age: Duration) -> Duration {
    let seconds = u64::try_from(probe.initial_delay_seconds.unwrap_or(0)).unwrap_or(0);
    Duration::from_secs(seconds).saturating_sub(age)
}

/// Returns the delay until the next early probe, which grows with the time since probing began.
/// It is 10 ms at first, 250 ms after 1 s, and 5 s after 20 s. Returns `None` once the delay has
/// reached `period`.
fn early_pause(probing_for: Duration, period: Duration) -> Option<Duration> {
    let pause = (probing_for / 4).max(Duration::from_millis(10));
    (pause < period).then_some(pause)
}

async fn run_once(
    worker: &ProbeWorker,
    probe: &Probe,
    timeout: Duration,
) -> Result<(), ProbeError> {
    let container = &worker.container;
    if let Some(exec) = &probe.exec {
        let command = exec.command.as_deref().unwrap_or_default();
        let command = crate::container::expand::probe_command(container, command)
            .map_err(|error| ProbeError::Errored(error.to_string()))?;
        let shown = command.join(" ");
        let runtime = &worker.runtime;
        let result = runtime
            .exec_sync(&worker.id, command, timeout, handler::MAX_OUTPUT_BYTES)
            .await;
        return exec_result(result, &shown, timeout);
    }
    check_port(container, probe)?;
    connect(worker, probe, timeout)
        .await
        .map_err(|error| ProbeError::Failed(error.to_string()))
}

fn exec_result(
    result: Result<ExecOutput, RuntimeError>,
    command: &str,
    timeout: Duration,
) -> Result<(), ProbeError> {
    match result {
        Ok(out) if out.code == 0 => Ok(()),
        Ok(out) => Err(ProbeError::Failed(
            String::from_utf8_lossy(&out.output).into_owned(),
        )),
        Err(RuntimeError::Timeout(_)) => Err(ProbeError::Failed(format!(
            "command timed out: \"{command}\" timed out after {}s",
            timeout.as_secs()
        ))),
        Err(error) => Err(ProbeError::Errored(error.to_string())),
    }
}

/// A probe cannot run if it names a port that the container does not declare.
fn check_port(container: &Container, probe: &Probe) -> Result<(), ProbeError> {
    let of_http = probe.http_get.as_ref().map(|get| &get.port);
    let of_tcp = probe.tcp_socket.as_ref().map(|tcp| &tcp.port);
    match of_http.or(of_tcp) {
        Some(port) => handler::port(container, port)
            .map(drop)
            .map_err(|error| ProbeError::Errored(error.to_string())),
        None => Ok(()),
    }
}

/// Runs an HTTP, TCP or gRPC probe.
async fn connect(
    worker: &ProbeWorker,
    probe: &Probe,
    timeout: Duration,
) -> Result<(), ActionError> {
    let container = &worker.container;
    if let Some(get) = &probe.http_get {
        let (code, body) = handler::http_get(container, worker.ip, get, timeout).await?;
        if (300..400).contains(&code) {
            let (prefix, body) = (worker.which.event_prefix(), String::from_utf8_lossy(&body));
            let message =
                format!("{prefix} warning: Probe terminated redirects, Response body: {body}");
            let (events, name) = (&worker.events, &container.name);
            events.container(
                &worker.pod,
                name,
                EventKind::Warning,
                "ProbeWarning",
                message,
            );
        }
        return if (200..400).contains(&code) {
            Ok(())
        } else {
            Err(ActionError::HttpStatus(code))
        };
    }
    if let Some(tcp) = &probe.tcp_socket {
        return handler::connect(
            container,
            tcp.host.as_deref(),
            worker.ip,
            &tcp.port,
            timeout,
        )
        .await
        .map(drop);
    }
    if let Some(grpc) = &probe.grpc {
        return crate::probes::grpc_health::check(container, worker.ip, grpc, timeout).await;
    }
    Err(ActionError::EmptyProbe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_never_starts_gets_few_early_probes() {
        let next = |at: &Duration| Some(*at + early_pause(*at, Duration::from_secs(10))?);
        let probes = Vec::from_iter(std::iter::successors(Some(Duration::ZERO), next));
        assert_eq!(probes[1], Duration::from_millis(10));
        // Each pause is a quarter of the time so far, so the pauses soon reach the 10 s period.
        assert!(probes.len() < 40, "{probes:?}");
    }

    #[test]
    fn consecutive_results_reach_a_threshold() {
        let probe = Probe {
            success_threshold: Some(2),
            failure_threshold: Some(3),
            ..Probe::default()
        };
        let mut tally = Tally::new(&probe);
        // `+` and `-` are results. `H` and `F` are the verdicts healthy and failed, and `.` is no
        // verdict.
        let verdicts: String = "++-+--+---++"
            .chars()
            .map(|c| match tally.count(c == '+') {
                None => '.',
                Some(true) => 'H',
                Some(false) => 'F',
            })
            .collect();
        assert_eq!(verdicts, ".H.......F.H");
    }

    #[test]
    fn the_initial_delay_counts_from_the_start_of_the_container() {
        for (delay, age, left) in [
            (Some(60), 0, 60),
            (Some(60), 45, 15),
            (Some(60), 900, 0),
            (None, 0, 0),
        ] {
            let probe = Probe {
                initial_delay_seconds: delay,
                ..Probe::default()
            };
            assert_eq!(
                initial_delay(&probe, Duration::from_secs(age)).as_secs(),
                left
            );
        }
    }

    #[test]
    fn a_command_that_cannot_run_is_not_a_failure() {
        let second = Duration::from_secs(1);
        let exit = |code| {
            Ok(ExecOutput {
                code,
                output: Vec::new(),
            })
        };
        let missing = RuntimeError::Exec {
            id: "id".into(),
            message: "executable file not found in $PATH".into(),
        };
        for (result, expected) in [
            (exit(0), "succeeded"),
            (exit(127), "failed"),
            (Err(RuntimeError::Timeout(second)), "failed"),
            (Err(missing), "errored"),
            (Err(RuntimeError::NotRunning("id".into())), "errored"),
        ] {
            let outcome = match exec_result(result, "curl", second) {
                Ok(()) => "succeeded",
                Err(ProbeError::Failed(_)) => "failed",
                Err(ProbeError::Errored(_)) => "errored",
            };
            assert_eq!(outcome, expected);
        }
    }

    #[test]
    fn a_port_that_is_not_declared_is_not_a_failure() {
        use serde_json::{from_value, json};
        let ports = json!([{"name": "web", "containerPort": 80}]);
        let container = from_value(json!({"name": "main", "ports": ports})).unwrap();
        let errored = || Err(ProbeError::Errored("couldn't find port".into()));
        for (probe, expected) in [
            (json!({"httpGet": {"port": "web"}}), Ok(())),
            (json!({"httpGet": {"port": "other"}}), errored()),
            (json!({"tcpSocket": {"port": "other"}}), errored()),
            (json!({"grpc": {"port": 81}}), Ok(())),
        ] {
            assert_eq!(
                check_port(&container, &from_value(probe).unwrap()),
                expected
            );
        }
    }
}
