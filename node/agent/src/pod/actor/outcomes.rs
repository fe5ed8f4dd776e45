//! The other half of the actor: beginning the longer steps, and what became of them.
//!
//! Changes `Observed` and nothing else of the pod's life; `plan` decides what follows.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_runtime::{ContainerState, Exit};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Actor, REFRESH, StepResult};
use crate::context::NodeContext;
use crate::metrics::{self, METRICS};
use crate::pod::backoff;
use crate::pod::observed::{Attempt, ImageState, KillRequest, Probes, Stage, StartFailure};
use crate::pod::order;
use crate::pod::patch::patch;
use crate::pod::plan;
use crate::pod::probe::{self, ProbeType, Verdict, Watched};
use crate::pod::start::{self, Start, StartError};
use crate::pod::status;
use crate::pod::steps;
use crate::pod::stop::{self, signal_number};
use crate::pod::storage;
use crate::probes::handler;
use crate::sources::api::code;
use crate::sources::static_pods::{is_static, mirror};
use crate::spawn;
use crate::status::events::Kind;
use crate::status::termination::{Cause, Demand, IMMEDIATE, Termination};

/// Seconds before a sandbox or a volume is tried again: doubled from the first to the last.
const AGAIN: (i64, i64) = (1, 16);
/// Container IDs are random. Log collectors and security agents recognize them by their 64 hexadecimal digits.
const ID_BYTES: usize = 32;

impl Actor {
    pub(super) fn start(&mut self, name: &str, restart: u32, streak: u32) {
        let Some(container) = self.container(name) else {
            return;
        };
        self.seen.starting.insert(name.to_owned());
        let id: String = rand::random::<[u8; ID_BYTES]>()
            .iter()
            .map(|b| format!("{b:02x}"))
            .collect();
        let start = Box::new(Start {
            pod: self.pod.clone(),
            container,
            id,
            restart,
            streak,
            ips: self.seen.ips(),
            volumes: self.volumes.clone(),
            target: order::target(&self.pod, name).map(|target| {
                let last = self.seen.attempts.get(target).and_then(|all| all.last());
                last.filter(|last| last.running())
                    .map(|last| last.id.clone())
                    .ok_or_else(|| target.to_owned())
            }),
        });
        let context = self.context.clone();
        spawn::step(&mut self.jobs, async move {
            let result = start::start(&context, &start).await;
            StepResult::Started(start, result)
        });
    }

    pub(super) fn stop(&mut self, name: &str, id: String, grace: i64, message: String) {
        let grace = grace.clamp(0, plan::LONGEST_GRACE);
        let deadline = Instant::now() + Duration::from_secs(grace.unsigned_abs());
        let until = caravel_api::time::local()
            .saturating_add(SignedDuration::from_secs(grace))
            .unwrap_or(Timestamp::MAX);
        let (sender, receiver) = watch::channel(deadline);
        self.deadlines.insert(id.clone(), sender);
        self.seen.stopping.insert(id.clone(), until);
        self.note_resize_restart(name, &id);
        // Readiness is probed to the end: endpoints tell whether an ending pod still serves.
        for (which, probe) in self.probes.get(&id).into_iter().flat_map(|(_, all)| all) {
            if *which != ProbeType::Readiness {
                probe.abort();
            }
        }
        self.context
            .events
            .container(&self.pod, name, Kind::Normal, "Killing", message);
        let signal = self.stop_signal(name);
        let order = stop::Order {
            pod: self.pod.clone(),
            container: self.container(name),
            id: id.clone(),
            signal,
            ip: self.seen.ip,
        };
        let context = self.context.clone();
        spawn::step(&mut self.jobs, async move {
            let result = stop::stop(&context, order, receiver)
                .await
                .map_err(|e| e.to_string());
            if result.is_err() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            StepResult::Stopped(id, result)
        });
    }

    pub(super) fn watch_limits(&mut self) {
        let (context, pod) = (self.context.clone(), self.pod.clone());
        spawn::step(&mut self.jobs, async move {
            let exceeded = storage::watch(&context, &pod).await;
            exceeded.map_or(StepResult::Probed, StepResult::OverLimit)
        });
    }

    fn stop_signal(&self, name: &str) -> i32 {
        let of_pod = self.container(name).and_then(|c| c.lifecycle?.stop_signal);
        signal_number(
            of_pod
                .or_else(|| self.stop_signals.get(name).cloned())
                .as_deref()
                .unwrap_or_default(),
        )
    }

    pub(super) fn done(&mut self, done: StepResult) {
        let now = caravel_api::time::now_micro();
        let wait = (AGAIN.0 << self.setbacks.min(10)).min(AGAIN.1);
        let later = now
            .saturating_add(SignedDuration::from_secs(wait))
            .unwrap_or(now);
        match done {
            StepResult::Sandbox(Ok(made)) => {
                self.seen.sandbox = Stage::Ready(());
                (self.seen.ip, self.seen.second_ip) = (made.ip, made.second_ip);
                self.seen.resize.pod = Some(made.resources);
                self.seen.resize.pod_level =
                    self.pod.spec.as_ref().and_then(|it| it.resources.clone());
                self.netns = made.netns;
                self.context.rules_changed.notify_one();
            }
            StepResult::Sandbox(Err(failed)) => {
                let message = failed.message;
                self.setbacks += 1;
                self.context.events.pod(
                    &self.pod,
                    Kind::Warning,
                    failed.reason,
                    match failed.step {
                        Some(step) => format!("Failed to {step}: {message}"),
                        None => message.clone(),
                    },
                );
                self.seen.sandbox = Stage::Failed {
                    message,
                    again: later,
                };
            }
            StepResult::Volumes(Ok(paths)) => {
                self.setbacks = 0;
                self.volumes = paths;
                let (context, pod) = (self.context.clone(), self.pod.clone());
                spawn::step(&mut self.jobs, async move {
                    crate::csi::maintain::keep(&context, &pod).await;
                    StepResult::Probed
                });
                self.seen.volumes = Stage::Ready(());
            }
            StepResult::Volumes(Err(message)) => {
                self.setbacks += 1;
                self.context
                    .events
                    .pod(&self.pod, Kind::Warning, "FailedMount", message.clone());
                self.seen.volumes = Stage::Failed {
                    message,
                    again: later,
                };
            }
            StepResult::Image(container, Ok(())) => {
                self.image_failures.remove(&container);
                self.seen.images.insert(container, ImageState::Present);
            }
            StepResult::Image(container, Err(error)) => {
                let failures = self.image_failures.entry(container.clone()).or_default();
                *failures += 1;
                let again = now
                    .saturating_add(SignedDuration::from_secs(backoff::after_failures(
                        *failures,
                    )))
                    .unwrap_or(now);
                self.seen.images.insert(
                    container,
                    ImageState::Failed {
                        image: error.image,
                        reason: error.reason,
                        message: error.message,
                        failures: *failures,
                        again,
                    },
                );
            }
            StepResult::Started(start, result) => self.started(*start, result, now),
            StepResult::Hooked(name, id, result) => self.hooked(&name, &id, result),
            StepResult::Stopped(id, result) => {
                if let Err(error) = result {
                    tracing::warn!(container = id, error, "container not stopped yet");
                }
                self.deadlines.remove(&id);
                // Where it still runs, the next plan stops it again.
                self.seen.stopping.remove(&id);
            }
            StepResult::CleanedUp => self.seen.cleaned = true,
            StepResult::Deleted => self.seen.gone = true,
            StepResult::Wrote(status, result) => {
                self.writing = false;
                match result {
                    Ok(response) => self.reported.finish_write(*status, *response),
                    // Another pod of this name, or none: the watch says so too.
                    Err(error) if matches!(code(&error), Some(404)) => {
                        self.seen.gone |= !is_static(self.uid())
                    }
                    Err(error) => {
                        tracing::warn!(pod = %status::pod_format(&self.pod), %error, "status not written")
                    }
                }
            }
            StepResult::Refreshed(result) => {
                self.refreshing = false;
                if let Err(message) = result {
                    self.refresh_at = Some(Instant::now() + REFRESH);
                    self.context
                        .events
                        .pod(&self.pod, Kind::Warning, "FailedMount", message);
                }
            }
            StepResult::OverLimit(message) => {
                let termination = Termination {
                    cause: Cause::StorageLimit,
                    message,
                    grace: IMMEDIATE,
                };
                self.follow(Demand::Terminate(termination), now);
            }
            StepResult::Resized(change, result) => self.resized(*change, result, now),
            StepResult::Probed | StepResult::Removed => {}
        }
    }

    fn started(
        &mut self,
        start: Start,
        result: Result<start::Running, StartError>,
        now: Timestamp,
    ) {
        let name = start.container.name.clone();
        self.seen.starting.remove(&name);
        self.seen.images.remove(&name);
        let mut attempt = Attempt {
            id: start.id.clone(),
            restart: start.restart,
            streak: start.streak,
            image: start.container.image.clone().unwrap_or_default(),
            image_id: String::new(),
            asked: start.container.image.clone().unwrap_or_default(),
            state: ContainerState::Creating,
            message: None,
            seen: now,
            start_failed: false,
            stale: false,
            resized: false,
            superseded: false,
        };
        let kind = metrics::container_type(&self.pod, &name);
        metrics::count(&METRICS.started_containers, &[kind]);
        match result {
            Ok(running) => {
                self.seen.failures.remove(&name);
                self.told.remove(&name);
                let resources = start.container.resources.clone().unwrap_or_default();
                (self.seen.resize.containers).insert(start.id.clone(), resources);
                attempt.image = running.image;
                attempt.image_id = running.image_id;
                self.stop_signals.insert(name.clone(), running.stop_signal);
                attempt.state = ContainerState::Running(running.started);
                let hook = start
                    .container
                    .lifecycle
                    .as_ref()
                    .and_then(|l| l.post_start.clone());
                let probes = Probes {
                    hooked: hook.is_none(),
                    started: start.container.startup_probe.is_none(),
                    ready: start.container.readiness_probe.is_none(),
                };
                self.seen.probes.insert(start.id.clone(), probes);
                self.seen
                    .attempts
                    .entry(name.clone())
                    .or_default()
                    .push(attempt);
                match hook {
                    None => self.begin_probes(&name, &start.id),
                    Some(hook) => {
                        let (context, ip, id) = (self.context.clone(), self.seen.ip, start.id);
                        spawn::step(&mut self.jobs, async move {
                            let result =
                                handler::run(&context, &id, &start.container, ip, &hook).await;
                            StepResult::Hooked(name, id, result)
                        });
                    }
                }
            }
            Err(StartError::Spec(error)) => {
                metrics::count(&METRICS.started_containers_errors, &[kind, error.reason]);
                self.context.events.container(
                    &self.pod,
                    &name,
                    Kind::Warning,
                    "Failed",
                    format!("Error: {}", error.message),
                );
                let failures = self.seen.failures.get(&name).map_or(0, |f| f.failures) + 1;
                let again = now
                    .saturating_add(SignedDuration::from_secs(
                        backoff::after_failures(failures).min(30),
                    ))
                    .unwrap_or(now);
                self.seen.failures.insert(
                    name,
                    StartFailure {
                        reason: error.reason,
                        message: error.message,
                        failures,
                        again,
                    },
                );
            }
            Err(StartError::Run(message)) => {
                self.seen.failures.remove(&name);
                attempt.state = ContainerState::Exited(Exit {
                    code: 128,
                    signal: None,
                    oom: false,
                    started_at: now,
                    finished_at: now,
                });
                attempt.message = Some(message);
                attempt.start_failed = true;
                metrics::count(
                    &METRICS.started_containers_errors,
                    &[kind, "RunContainerError"],
                );
                super::inspect::count_exit(&self.pod, &name, &attempt);
                self.seen.attempts.entry(name).or_default().push(attempt);
            }
        }
    }

    fn hooked(&mut self, name: &str, id: &str, result: Result<(), String>) {
        match result {
            Ok(()) => {
                if let Some(probes) = self.seen.probes.get_mut(id) {
                    probes.hooked = true;
                }
                self.begin_probes(name, id);
            }
            Err(message) => {
                self.context.events.container(
                    &self.pod,
                    name,
                    Kind::Warning,
                    "FailedPostStartHook",
                    format!("PostStartHook failed: {message}"),
                );
                self.seen.condemned.insert(
                    id.to_owned(),
                    KillRequest {
                        message: "FailedPostStartHook".into(),
                        grace: None,
                    },
                );
            }
        }
    }

    /// Probes of containers that already ran when this daemon began.
    pub(super) fn adopt_probes(&mut self) {
        let running: Vec<(String, String)> = self
            .seen
            .attempts
            .iter()
            .flat_map(|(name, list)| {
                list.iter()
                    .filter(|a| a.running())
                    .map(move |a| (name.clone(), a.id.clone()))
            })
            .collect();
        for (name, id) in running {
            let Some(container) = self.container(&name) else {
                continue;
            };
            let (startup, readiness) = (
                container.startup_probe.is_some(),
                container.readiness_probe.is_some(),
            );
            if let Some(probes) = self.seen.probes.get_mut(&id) {
                probes.started |= !startup;
                probes.ready |= !readiness;
            }
            self.begin_probes(&name, &id);
        }
    }

    fn begin_probes(&mut self, name: &str, id: &str) {
        let Some(container) = self.container(name) else {
            return;
        };
        let started = self.seen.probes.get(id).is_none_or(|p| p.started);
        let (sender, receiver) = watch::channel(started);
        let mut handles = Vec::new();
        for which in [
            ProbeType::Startup,
            ProbeType::Readiness,
            ProbeType::Liveness,
        ] {
            if which.of(&container).is_none() || (which == ProbeType::Startup && started) {
                continue;
            }
            let watched = Watched {
                context: self.context.clone(),
                pod: self.pod.clone(),
                container: container.clone(),
                id: id.to_owned(),
                ip: self.seen.ip,
                which,
                started: receiver.clone(),
                verdicts: self.verdicts.0.clone(),
            };
            let handle = spawn::step(&mut self.jobs, async move {
                probe::watch(watched).await;
                StepResult::Probed
            });
            handles.push((which, handle));
        }
        self.probes.insert(id.to_owned(), (sender, handles));
    }

    pub(super) fn stop_probes(&mut self, id: &str) {
        // What they last said stays true until the container has ended.
        for (_, handle) in self
            .probes
            .remove(id)
            .into_iter()
            .flat_map(|(_, handles)| handles)
        {
            handle.abort();
        }
    }

    pub(super) fn judged(&mut self, verdict: &Verdict) {
        let Some((name, _)) = self
            .seen
            .attempts
            .iter()
            .find(|(_, list)| list.iter().any(|a| a.id == verdict.id && a.running()))
        else {
            return;
        };
        let name = name.clone();
        let Some(probes) = self.seen.probes.get_mut(&verdict.id) else {
            return;
        };
        match (verdict.which, verdict.healthy) {
            (ProbeType::Readiness, healthy) => probes.ready = healthy,
            (ProbeType::Startup, true) => {
                probes.started = true;
                if let Some((sender, _)) = self.probes.get(&verdict.id) {
                    sender.send_replace(true);
                }
            }
            (ProbeType::Liveness, true) => {}
            (which @ (ProbeType::Startup | ProbeType::Liveness), false) => {
                let kind = if which == ProbeType::Startup {
                    "startup"
                } else {
                    "liveness"
                };
                let grace = self
                    .container(&name)
                    .and_then(|c| which.of(&c).cloned())
                    .and_then(|p| p.termination_grace_period_seconds);
                let message = format!("Container {name} failed {kind} probe, will be restarted");
                self.seen
                    .condemned
                    .insert(verdict.id.clone(), KillRequest { message, grace });
            }
        }
    }

    /// Where a ConfigMap, a Secret, a label or the age of a token asks for it.
    pub(super) fn keep_volumes_fresh(&mut self) {
        let over = self.seen.cleaning || self.seen.gone || self.refreshing;
        if over || !self.seen.volumes.is_ready() {
            return;
        }
        let failed = match self.refresh_at {
            Some(at) if Instant::now() < at => return,
            at => at.is_some(),
        };
        self.refresh_at = None;
        let renewal = self.context.objects.renewal(self.uid());
        let downward = self
            .pod
            .spec
            .iter()
            .flat_map(|s| s.volumes.iter().flatten())
            .any(|v| v.downward_api.is_some() || v.projected.is_some());
        let relabelled = std::mem::take(&mut self.relabelled) && downward;
        let due = failed
            || relabelled
            || renewal.is_some_and(|at| at <= caravel_api::time::local())
            || self.context.objects.stale(self.uid());
        if !due {
            return;
        }
        self.refreshing = true;
        let (context, pod, ip) = (self.context.clone(), self.pod.clone(), self.seen.ips());
        spawn::step(&mut self.jobs, async move {
            StepResult::Refreshed(steps::refresh(&context, &pod, &ip).await)
        });
    }
}

pub(super) async fn write(
    context: &Arc<NodeContext>,
    pod: &Pod,
    status: &PodStatus,
) -> kube::Result<Box<Pod>> {
    let mut body = patch(pod, status);
    let meta = &pod.metadata;
    if meta.uid.as_deref().is_some_and(is_static) {
        // Without a mirror there is nobody to tell; a new one is told when the watch shows it.
        let Some(uid) = mirror::uid_of(context, pod).await? else {
            return Ok(Box::default());
        };
        body["metadata"]["uid"] = uid.into();
    }
    context
        .api
        .patch_status::<Pod>(meta.namespace(), meta.name(), &body)
        .await
        .map(Box::new)
}
