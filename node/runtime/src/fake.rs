//! An in-memory runtime for tests and the simulated cluster.
//! `deploy/caravel/tests/runtime_suite.rs` checks that it behaves like the real runtime.

use std::collections::BTreeMap;

use async_trait::async_trait;
use caravel_host::clock::machine_now;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::disk::deadlines::{self, Deadlines};
use crate::host::cgroup::pod_group;
use crate::runtime::{ExitCode, Runtime, RuntimeError, Session};
use crate::spec::{ContainerSpec, ExecSpec, Resources, SandboxSpec};
use crate::state::{
    Container, ContainerExit, ContainerState, DiskUsage, Exit, Sandbox, Started, Stats,
};

/// Simulates the processes in a [`Fake`]'s containers. By default they run until they are killed,
/// and every command succeeds.
#[async_trait]
pub trait Programs: Send + Sync {
    async fn start(&self, _spec: &ContainerSpec) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// Runs before a container's state is read.
    async fn before_state(&self) {}

    /// Runs before the containers are listed.
    fn before_list(&self) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// Receives each signal. The fake terminates a container only on SIGKILL. To make a container
    /// exit for any other reason, call [`Fake::finish`].
    fn signal(&self, _id: &str, _signal: i32) {}

    fn exec(&self, _id: &str, _args: &[String]) -> ExitCode {
        Box::pin(std::future::ready(Ok(0)))
    }

    fn stats(&self, _id: &str) -> Stats {
        Stats::default()
    }
}

impl Programs for () {}

pub struct Fake {
    state: Mutex<State>,
    exits: broadcast::Sender<ContainerExit>,
    programs: Box<dyn Programs>,
}

#[derive(Default)]
struct State {
    sandboxes: BTreeMap<String, Sandbox>,
    containers: BTreeMap<String, Container>,
    last_pid: i32,
    deadlines: Option<Deadlines>,
}

impl Default for Fake {
    fn default() -> Self {
        Self::new(())
    }
}

impl Fake {
    pub fn new(programs: impl Programs + 'static) -> Self {
        Self {
            state: Mutex::default(),
            exits: broadcast::channel(1024).0,
            programs: Box::new(programs),
        }
    }

    /// Records that a container's process has exited.
    pub fn finish(&self, id: &str, code: i32) {
        self.record_exit(id, code, None);
    }

    /// Enforces fencing deadlines, as the real runtime does: a container fails to start if its
    /// pod's deadline has passed. A pod that opts in to *fencing* may run only until a deadline,
    /// which is extended each time the node renews its Lease.
    pub fn enforce_deadlines(&self, deadlines: Deadlines) {
        self.state.lock().deadlines = Some(deadlines);
    }

    /// Kills the processes in a pod's cgroup.
    pub fn kill_pod(&self, uid: &str) {
        let containers = self.state.lock().containers.clone();
        for (id, container) in containers {
            if container.spec.pod_uid == uid && container.state.is_running() {
                self.programs.signal(&id, libc::SIGKILL);
                self.record_exit(&id, 128 + libc::SIGKILL, Some(libc::SIGKILL));
            }
        }
    }

    fn check_deadline(&self, spec: &ContainerSpec) -> Result<(), RuntimeError> {
        match &self.state.lock().deadlines {
            Some(deadlines) if !deadlines.allows(&spec.pod_uid) => Err(RuntimeError::Start {
                id: spec.id.clone(),
                message: deadlines::EXPIRED_MESSAGE.into(),
            }),
            _ => Ok(()),
        }
    }

    /// Simulates a reboot. The fake keeps only what the real runtime has on disk: each container's
    /// ID, pod, labels and state.
    pub fn reboot(&self) {
        let mut state = self.state.lock();
        state.sandboxes.clear();
        for container in state.containers.values_mut() {
            let ContainerSpec {
                id,
                pod_uid,
                labels,
                ..
            } = std::mem::take(&mut container.spec);
            container.spec = ContainerSpec {
                id,
                pod_uid,
                labels,
                ..ContainerSpec::default()
            };
            container.earlier_boot = true;
            if let ContainerState::Running(started) = container.state {
                container.state = ContainerState::Interrupted(exit(started, 255, None));
            }
        }
    }

    fn state_of(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        let state = self.state.lock();
        let container = state
            .containers
            .get(id)
            .ok_or_else(|| RuntimeError::NoContainer(id.to_owned()))?;
        Ok(container.state.clone())
    }

    fn record_exit(&self, id: &str, code: i32, signal: Option<i32>) {
        let mut state = self.state.lock();
        let Some(container) = state.containers.get_mut(id) else {
            return;
        };
        let ContainerState::Running(started) = container.state else {
            return;
        };
        container.state = ContainerState::Exited(exit(started, code, signal));
        let _ = self.exits.send(ContainerExit {
            id: id.to_owned(),
            pod_uid: container.spec.pod_uid.clone(),
        });
    }
}

fn exit(started: Started, code: i32, signal: Option<i32>) -> Exit {
    Exit {
        code,
        signal,
        oom: false,
        started_at: started.started_at,
        finished_at: machine_now(),
    }
}

#[async_trait]
impl Runtime for Fake {
    async fn create_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let mut state = self.state.lock();
        let path = |name: &str| Some(format!("/fake/{}/{name}", spec.pod_uid).into());
        let sandbox = Sandbox {
            netns: if spec.host_network { None } else { path("net") },
            uts: if spec.host_network { None } else { path("uts") },
            ipc: if spec.host_ipc { None } else { path("ipc") },
            pid: None,
            users: None,
            pause: None,
            shm: path("shm"),
            cgroup: pod_group("/fake", spec.qos, &spec.pod_uid),
            created_at: machine_now(),
            spec: spec.clone(),
        };
        Ok(state
            .sandboxes
            .entry(spec.pod_uid.clone())
            .or_insert(sandbox)
            .clone())
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        let mut state = self.state.lock();
        if state
            .containers
            .values()
            .any(|container| container.spec.pod_uid == pod_uid && container.state.is_running())
        {
            return Err(RuntimeError::Refused(format!(
                "sandbox of pod {pod_uid} still has running containers"
            )));
        }
        state.sandboxes.remove(pod_uid);
        Ok(())
    }

    async fn sandboxes(&self) -> Result<Vec<Sandbox>, RuntimeError> {
        Ok(self.state.lock().sandboxes.values().cloned().collect())
    }

    async fn start(&self, spec: ContainerSpec) -> Result<Started, RuntimeError> {
        if !self.state.lock().sandboxes.contains_key(&spec.pod_uid) {
            return Err(RuntimeError::NoSandbox(spec.pod_uid));
        }
        if self.state.lock().containers.contains_key(&spec.id) {
            return Err(RuntimeError::Exists(spec.id));
        }
        self.check_deadline(&spec)?;
        self.programs.start(&spec).await?;
        // The deadline may have passed during the start.
        self.check_deadline(&spec)
            .inspect_err(|_| self.programs.signal(&spec.id, libc::SIGKILL))?;
        let mut state = self.state.lock();
        state.last_pid += 1;
        let started = Started {
            pid: state.last_pid,
            start_time: 1,
            started_at: machine_now(),
        };
        let id = spec.id.clone();
        state.containers.insert(
            id,
            Container {
                earlier_boot: false,
                spec,
                state: ContainerState::Running(started),
            },
        );
        Ok(started)
    }

    async fn state(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        self.programs.before_state().await;
        self.state_of(id)
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        self.programs.before_list()?;
        Ok(self.state.lock().containers.values().cloned().collect())
    }

    async fn container(&self, id: &str) -> Result<Option<Container>, RuntimeError> {
        Ok(self.state.lock().containers.get(id).cloned())
    }

    async fn signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        if self.state_of(id)?.is_running() {
            self.programs.signal(id, signal);
        }
        if signal == libc::SIGKILL {
            self.record_exit(id, 128 + signal, Some(signal));
        }
        Ok(())
    }

    async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        if self.state_of(id).is_ok() {
            self.signal(id, libc::SIGKILL).await?;
        }
        self.state.lock().containers.remove(id);
        Ok(())
    }

    async fn exec(&self, id: &str, spec: ExecSpec) -> Result<Session, RuntimeError> {
        if !self.state_of(id)?.is_running() {
            return Err(RuntimeError::NotRunning(id.to_owned()));
        }
        Ok(Session {
            kill: None,
            stdin: spec
                .stdin
                .then(|| Box::new(tokio::io::sink()) as crate::runtime::Input),
            stdout: Some(Box::new(tokio::io::empty())),
            stderr: None,
            resize: None,
            exit: self.programs.exec(id, &spec.args),
        })
    }

    async fn attach(&self, id: &str, _stdin: bool) -> Result<Session, RuntimeError> {
        self.exec(id, ExecSpec::default()).await
    }

    async fn stats(&self, id: &str) -> Result<Stats, RuntimeError> {
        self.state_of(id).map(|_| self.programs.stats(id))
    }

    async fn written(&self, id: &str) -> Result<DiskUsage, RuntimeError> {
        self.state_of(id).map(|_| DiskUsage::default())
    }

    async fn pod_stats(&self, pod_uid: &str) -> Result<Stats, RuntimeError> {
        let state = self.state.lock();
        if !state.sandboxes.contains_key(pod_uid) {
            return Err(RuntimeError::NoSandbox(pod_uid.to_owned()));
        }
        let mut total = Stats::default();
        for container in state
            .containers
            .values()
            .filter(|container| container.spec.pod_uid == pod_uid)
        {
            let stats = self.programs.stats(container.id());
            total.cpu_nanos += stats.cpu_nanos;
            total.memory_working_set += stats.memory_working_set;
        }
        Ok(total)
    }

    async fn update(&self, id: &str, resources: Resources) -> Result<(), RuntimeError> {
        let mut state = self.state.lock();
        let container = state
            .containers
            .get_mut(id)
            .ok_or_else(|| RuntimeError::NoContainer(id.to_owned()))?;
        container.spec.resources = resources;
        Ok(())
    }

    async fn update_sandbox(
        &self,
        pod_uid: &str,
        resources: Resources,
    ) -> Result<(), RuntimeError> {
        let mut state = self.state.lock();
        let sandbox = (state.sandboxes.get_mut(pod_uid))
            .ok_or_else(|| RuntimeError::NoSandbox(pod_uid.to_owned()))?;
        sandbox.spec.resources = resources;
        Ok(())
    }

    fn exits(&self) -> broadcast::Receiver<ContainerExit> {
        self.exits.subscribe()
    }
}
