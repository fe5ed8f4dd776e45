//! Runs the postStart hook and the probes of a pod's containers, and records their results.
//!
//! An [`Actor`] is the task that runs one pod, like the kubelet's pod worker. An *attempt* is one
//! run of a container, with its own container ID.

use std::time::Duration;

use caravel_host::spawn_blocking;
use caravel_node_state::events::Kind;
use caravel_runtime::ContainerState;
use tokio::sync::watch;

use super::{Actor, StepResult};
use crate::pod::observed::ProbeType;
use crate::pod::plan::{kill, order};
use crate::pod::steps::probe::{self, ProbeWorker, Verdict};
use crate::pod::unwind::{self, StepError};
use crate::probes::handler::{self, ActionError};

impl Actor {
    /// How long the container's latest attempt has run. It is zero if the attempt is not running,
    /// or if the clock was set back.
    fn age(&self, name: &str) -> Duration {
        let Some(ContainerState::Running(run)) = self.observed.last(name).map(|last| &last.state)
        else {
            return Duration::ZERO;
        };
        let age = caravel_api::time::now_micro().duration_since(run.started_at);
        Duration::try_from(age).unwrap_or_default()
    }

    pub(super) fn post_start(&mut self, name: String, id: String) {
        self.observed.hooks_begun.insert(id.clone());
        let container = self.container(&name).unwrap_or_default();
        let Some(mut hook) = order::post_start(&container).cloned() else {
            return self.record_post_start(&name, &id, Ok(()));
        };
        // A hook that is run again after a restart of the daemon sleeps only for the remaining
        // time.
        if let Some(sleep) = &mut hook.sleep {
            let slept = i64::try_from(self.age(&name).as_secs()).unwrap_or(0);
            sleep.seconds = sleep.seconds.saturating_sub(slept);
        }
        // The checkpoint records on disk that the hook is unfinished, so that a restarted daemon
        // runs the hook again.
        let checkpoint = self.checkpoint(&name, &id);
        let ip = self.observed.ip;
        self.spawn(move |executors, _| async move {
            let runtime = executors.containers.runtime().as_ref();
            let result =
                unwind::catch_panic(handler::run(runtime, &id, &container, ip, &hook)).await;
            if result.is_ok() {
                spawn_blocking(move || checkpoint.finish_hook()).await;
            } else {
                // A hook also fails if its container has simply finished. Let that exit be
                // recorded first, because a container that the node kills never counts as completed.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            StepResult::Hooked(name, id, result)
        });
    }

    /// Records the result of a postStart hook. Success starts the probes, and a failure kills the
    /// container.
    pub(super) fn record_post_start(
        &mut self,
        name: &str,
        id: &str,
        result: Result<(), StepError<ActionError>>,
    ) {
        match result {
            Ok(()) => {
                if let Some(probes) = self.observed.probes.get_mut(id) {
                    probes.post_start_done = true;
                }
                // Start the probes only if the container still runs. A sleep hook can finish after
                // its container has exited, and nothing would stop probes that are started after
                // the exit has been handled.
                if self
                    .observed
                    .last(name)
                    .is_some_and(|last| last.id == id && last.may_be_running())
                {
                    self.begin_probes(name, id);
                }
            }
            Err(message) => {
                self.node.events.container(
                    &self.pod,
                    name,
                    Kind::Warning,
                    "FailedPostStartHook",
                    format!("PostStartHook failed: {message}"),
                );
                self.observed
                    .kill_requests
                    .insert(id.to_owned(), kill::for_hook());
            }
        }
    }

    /// Starts the probes of containers that were already running when this daemon started.
    pub(super) fn adopt_probes(&mut self) {
        let running: Vec<(String, String)> = self
            .observed
            .attempts
            .iter()
            .flat_map(|(name, list)| {
                list.iter()
                    .filter(|attempt| attempt.may_be_running())
                    .map(move |attempt| (name.clone(), attempt.id.clone()))
            })
            .collect();
        for (name, id) in running {
            let Some(container) = self.container(&name) else {
                continue;
            };
            // A probe that the container does not define counts as passed.
            if let Some(probes) = self.observed.probes.get_mut(&id) {
                if container.startup_probe.is_none() {
                    probes.started = true;
                }
                if container.readiness_probe.is_none() {
                    probes.ready = true;
                }
            }
            if !self.observed.awaits_hook(&id) {
                self.begin_probes(&name, &id);
            }
        }
    }

    pub(super) fn begin_probes(&mut self, name: &str, id: &str) {
        let Some(container) = self.container(name) else {
            return;
        };
        let started = self
            .observed
            .probes
            .get(id)
            .is_none_or(|probes| probes.started);
        // This channel tells the other probes when the startup probe has succeeded.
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
            let worker = ProbeWorker {
                runtime: self.executors.containers.runtime().clone(),
                pods: self.node.pods.clone(),
                events: self.node.events.clone(),
                pod: self.pod.clone(),
                container: container.clone(),
                id: id.to_owned(),
                ip: self.observed.ip,
                which,
                age: self.age(name),
                started: receiver.clone(),
                verdicts: self.verdicts.0.clone(),
            };
            let handle = self.jobs.spawn(async move {
                unwind::restart_on_panic(|| probe::watch(worker.clone())).await;
                StepResult::Finished
            });
            handles.push((which, handle));
        }
        self.probe_tasks.insert(id.to_owned(), (sender, handles));
    }

    pub(super) fn stop_probes(&mut self, id: &str) {
        // The probes' last results stay in effect until the container has exited.
        for (_, handle) in self
            .probe_tasks
            .remove(id)
            .into_iter()
            .flat_map(|(_, handles)| handles)
        {
            handle.abort();
        }
    }

    /// Records that a probe has reached its success or failure threshold.
    pub(super) fn record_verdict(&mut self, verdict: &Verdict) {
        let Some((name, _)) = self.observed.attempts.iter().find(|(_, list)| {
            list.iter()
                .any(|attempt| attempt.id == verdict.id && attempt.may_be_running())
        }) else {
            return;
        };
        let name = name.clone();
        let Some(probes) = self.observed.probes.get_mut(&verdict.id) else {
            return;
        };
        match (verdict.which, verdict.healthy) {
            (ProbeType::Readiness, healthy) => probes.ready = healthy,
            (ProbeType::Startup, true) => {
                probes.started = true;
                if let Some((sender, _)) = self.probe_tasks.get(&verdict.id) {
                    sender.send_replace(true);
                }
            }
            (ProbeType::Liveness, true) => {}
            (which @ (ProbeType::Startup | ProbeType::Liveness), false) => {
                if let Some(spec) = &self.pod.spec
                    && let Some(container) = self.container(&name)
                {
                    let request = kill::for_probe(spec, &container, which);
                    self.observed
                        .kill_requests
                        .entry(verdict.id.clone())
                        .or_insert(request);
                }
            }
        }
    }
}
