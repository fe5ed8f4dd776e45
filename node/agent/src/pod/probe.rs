//! Probes of one container attempt: when each is asked, and what a row of answers means.
//!
//! `Tally` decides (pure); `watch` asks and reports changes. Follows pkg/kubelet/prober (worker.go), defaults included.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use tokio::sync::{mpsc, watch};

use crate::context::NodeContext;
use crate::probes::handler;
use crate::status::events::Kind as EventKind;

/// The type of a container's probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeType {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeType {
    pub fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }
}

/// What a probe of a container has come to say.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub id: String,
    pub which: ProbeType,
    pub healthy: bool,
}

/// Counts answers in a row until they count.
#[derive(Debug)]
pub(crate) struct Tally {
    success: u32,
    failure: u32,
    last: Option<bool>,
    run: u32,
}

impl Tally {
    pub fn new(probe: &Probe) -> Self {
        let or = |value: Option<i32>, default: u32| {
            value
                .and_then(|v| u32::try_from(v).ok())
                .filter(|v| *v > 0)
                .unwrap_or(default)
        };
        Self {
            success: or(probe.success_threshold, 1),
            failure: or(probe.failure_threshold, 3),
            last: None,
            run: 0,
        }
    }

    /// The verdict, once enough answers agree; again with each that still does.
    pub fn count(&mut self, success: bool) -> Option<bool> {
        self.run = if self.last == Some(success) {
            self.run.saturating_add(1)
        } else {
            1
        };
        self.last = Some(success);
        (self.run >= if success { self.success } else { self.failure }).then_some(success)
    }
}

pub(crate) struct Watched {
    pub context: Arc<NodeContext>,
    pub pod: Arc<Pod>,
    pub container: Container,
    pub id: String,
    pub ip: Option<IpAddr>,
    pub which: ProbeType,
    /// Readiness and liveness wait for the startup probe.
    pub started: watch::Receiver<bool>,
    pub verdicts: mpsc::Sender<Verdict>,
}

/// Probes until it is aborted or the actor is gone.
pub(crate) async fn watch(mut watched: Watched) {
    let Some(probe) = watched.which.of(&watched.container).cloned() else {
        return;
    };
    let seconds = |value: Option<i32>, default: u64| {
        Duration::from_secs(
            value
                .and_then(|v| u64::try_from(v).ok())
                .filter(|v| *v > 0)
                .unwrap_or(default),
        )
    };
    let period = seconds(probe.period_seconds, 10);
    let timeout = seconds(probe.timeout_seconds, 1);
    if let Some(delay) = probe
        .initial_delay_seconds
        .and_then(|v| u64::try_from(v).ok())
        .filter(|v| *v > 0)
    {
        tokio::time::sleep(Duration::from_secs(delay)).await;
    }
    if watched.which != ProbeType::Startup
        && watched.started.wait_for(|started| *started).await.is_err()
    {
        return;
    }
    let mut tally = Tally::new(&probe);
    let mut told = None;
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // Commands are too costly to repeat, and several successes in a row are meant to be a period apart.
    let is_eager =
        watched.which != ProbeType::Liveness && probe.exec.is_none() && tally.success == 1;
    let mut starting_since = is_eager.then(tokio::time::Instant::now);
    loop {
        let pause = starting_since.and_then(|since| early_pause(since.elapsed(), period));
        let is_early = tokio::select! {
            biased;
            _ = tick.tick() => false,
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => true,
        };
        let answer = ask(&watched, &probe, timeout).await;
        if answer.is_ok() {
            starting_since = None;
        } else if is_early {
            continue;
        }
        watched.context.pods.count_probe(
            &watched.pod,
            (
                watched.container.name.clone(),
                watched.which.title(),
                answer.is_ok(),
            ),
        );
        if let Err(message) = &answer {
            let title = watched.which.title();
            watched.context.events.container(
                &watched.pod,
                &watched.container.name,
                EventKind::Warning,
                "Unhealthy",
                format!("{title} probe failed: {message}"),
            );
        }
        let Some(healthy) = tally.count(answer.is_ok()) else {
            continue;
        };
        if told == Some(healthy) {
            continue;
        }
        told = Some(healthy);
        let verdict = Verdict {
            id: watched.id.clone(),
            which: watched.which,
            healthy,
        };
        if watched.verdicts.send(verdict).await.is_err()
            || (watched.which == ProbeType::Startup && healthy)
        {
            return;
        }
    }
}

/// Until its first success, a container is also probed between periods, ever less often, so that it is ready as soon as it
/// serves. Failures of these probes do not count.
fn early_pause(starting_for: Duration, period: Duration) -> Option<Duration> {
    let pause = (starting_for / 4).max(Duration::from_millis(10));
    (pause < period).then_some(pause)
}

async fn ask(watched: &Watched, probe: &Probe, timeout: Duration) -> Result<(), String> {
    let container = &watched.container;
    if let Some(exec) = &probe.exec {
        let command = exec.command.as_deref().unwrap_or_default();
        let command = crate::container::expand::probe_command(container, command)?;
        let shown = command.join(" ");
        return match watched
            .context
            .runtime
            .exec_sync(&watched.id, command, timeout, handler::OUTPUT)
            .await
        {
            Ok(out) if out.code == 0 => Ok(()),
            Ok(out) => Err(String::from_utf8_lossy(&out.output).into_owned()),
            Err(caravel_runtime::RuntimeError::Timeout(_)) => Err(format!(
                "command timed out: \"{shown}\" timed out after {}s",
                timeout.as_secs()
            )),
            Err(error) => Err(error.to_string()),
        };
    }
    if let Some(get) = &probe.http_get {
        let (code, body) = handler::http_get(container, watched.ip, get, timeout).await?;
        if (300..400).contains(&code) {
            let (title, body) = (watched.which.title(), String::from_utf8_lossy(&body));
            let message =
                format!("{title} probe warning: Probe terminated redirects, Response body: {body}");
            let (events, name) = (&watched.context.events, &container.name);
            events.container(
                &watched.pod,
                name,
                EventKind::Warning,
                "ProbeWarning",
                message,
            );
        }
        return if (200..400).contains(&code) {
            Ok(())
        } else {
            Err(format!("HTTP probe failed with statuscode: {code}"))
        };
    }
    if let Some(tcp) = &probe.tcp_socket {
        return handler::connect(
            container,
            tcp.host.as_deref(),
            watched.ip,
            &tcp.port,
            timeout,
        )
        .await
        .map(drop);
    }
    if let Some(grpc) = &probe.grpc {
        return crate::probes::grpc_health::check(container, watched.ip, grpc, timeout).await;
    }
    Err("missing probe handler".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_never_starts_gets_few_early_probes() {
        let next = |at: &Duration| Some(*at + early_pause(*at, Duration::from_secs(10))?);
        let probes = Vec::from_iter(std::iter::successors(Some(Duration::ZERO), next));
        assert_eq!(probes[1], Duration::from_millis(10));
        assert!(probes.len() < 40, "{probes:?}");
    }

    #[test]
    fn answers_in_a_row() {
        let probe = Probe {
            success_threshold: Some(2),
            failure_threshold: Some(3),
            ..Probe::default()
        };
        let mut tally = Tally::new(&probe);
        let verdicts: String = "++-+--+---++"
            .chars()
            .map(|c| match tally.count(c == '+') {
                None => '.',
                Some(true) => 'R',
                Some(false) => 'F',
            })
            .collect();
        assert_eq!(verdicts, ".R.......F.R");
    }
}
