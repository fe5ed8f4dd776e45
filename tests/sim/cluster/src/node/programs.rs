//! Simulates the processes in containers, for the fake container runtime. The processes take random
//! times to start and exit, and keep running while their node's daemon is dead or paused.
//!
//! A container's command selects its behavior. `setup` and `work` exit with 0 when they are done.
//! `flaky` does too, but fails one time in three. All other commands run until they are stopped.
//! Two more commands are run with `exec` in a running container: `check` is a probe, and `warm` is
//! a `postStart` hook.

use std::time::Duration;

use async_trait::async_trait;
use caravel_runtime::fake::Programs;
use caravel_runtime::runtime::ExitCode;
use caravel_runtime::{ContainerSpec, RuntimeError, Stats};
use tokio::time::sleep;

use super::processes::Process;
use crate::cluster::world::World;
use crate::host::{HostId, system::now};
use crate::invariants::objects::count;
use crate::story::INJECTED_MESSAGE;
use crate::workload::apps::{self, AUTOSCALED};
use crate::workload::database;

const SUCCESS: i32 = 0;
const FAILURE: i32 = 1;
/// The exit code of a command whose container has gone.
const KILLED: i32 = 128 + libc::SIGKILL;
/// The CPU that one pod's worth of traffic uses. It is a little less than the autoscaler's target,
/// so that the autoscaler does not add a pod by rounding up.
const CORES_PER_NEEDED_POD: f64 = 0.095;
const IDLE_CORES: f64 = 0.001;
const MEMORY_BYTES: u64 = 16 << 20;

/// An injected fault of a node's container runtime.
enum RuntimeFault {
    /// The runtime hangs until this simulated time.
    Hangs {
        until: Duration,
    },
    Fails,
}

#[derive(Clone)]
pub struct NodePrograms {
    pub world: World,
    pub node: u64,
}

/// A random duration of at most `seconds`.
fn up_to(seconds: u64) -> Duration {
    Duration::from_millis(rand::random_range(20..seconds * 1000))
}

impl NodePrograms {
    /// Calls `decide` on the process of container `id` after `delay`. If `decide` returns an exit
    /// code, the process exits with that code.
    pub fn exit_after(&self, id: &str, delay: Duration, decide: fn(&mut Process) -> Option<i32>) {
        let (Self { world, node }, id) = (self.clone(), id.to_owned());
        let exit = Box::new(move || {
            let mut state = world.lock();
            if let Some(code) = state.processes.running.get_mut(&id).and_then(decide) {
                state.processes.exit(&id);
                state.machines[&node].runtime.finish(&id, code);
            }
        });
        self.world
            .lock()
            .network
            .schedule(now() + delay, HostId::Node(node), exit);
    }

    /// The active fault of this node's runtime, if any.
    fn runtime_fault(&self) -> Option<RuntimeFault> {
        // The invariant checks also call the runtime, from outside any simulated machine. Faults
        // must not affect those calls.
        if !caravel_host::is_simulated() {
            return None;
        }
        let (hangs, until) = self.world.lock().runtime_faults.get(&self.node).copied()?;
        if now() >= until {
            None
        } else if hangs {
            Some(RuntimeFault::Hangs { until })
        } else {
            Some(RuntimeFault::Fails)
        }
    }

    fn with_process<T>(&self, id: &str, change: impl FnOnce(&mut Process) -> T) -> Option<T> {
        self.world.lock().processes.running.get_mut(id).map(change)
    }
}

/// Returns the exit code of a process whose work is over, or `None` if it does not exit by itself.
fn finish_work(process: &mut Process) -> Option<i32> {
    if process.is_hung || process.is_stopping {
        return None;
    }
    let succeeds = process.program != "flaky" || rand::random_ratio(2, 3);
    process.has_finished_work = succeeds;
    Some(if succeeds { SUCCESS } else { FAILURE })
}

/// Runs a command in the container of `process`, and returns the command's exit code.
fn run_command(process: &mut Process, command: &str) -> i32 {
    match command {
        "check" if process.is_hung || now() < process.ready_at => FAILURE,
        "warm" => {
            process.has_run_post_start = true;
            SUCCESS
        }
        _ => SUCCESS,
    }
}

#[async_trait]
impl Programs for NodePrograms {
    async fn start(&self, spec: &ContainerSpec) -> Result<(), RuntimeError> {
        sleep(up_to(1)).await;
        if now() < self.world.lock().starts_fail_until {
            // During this fault, a quarter of the starts time out, and another quarter fail.
            match rand::random_range(0..4) {
                0 => return Err(RuntimeError::StartTimeout(Duration::from_secs(1))),
                1 => {
                    return Err(RuntimeError::Start {
                        id: spec.id.clone(),
                        message: "out of memory".into(),
                    });
                }
                _ => {}
            }
        }
        let variable = |name| {
            let found = spec.env.iter().find(|(key, _)| key == name);
            let (_, value) = found.expect("every container has this variable");
            value.clone()
        };
        let process = Process {
            node: self.node,
            pod_uid: spec.pod_uid.clone(),
            pod: variable("POD"),
            address: variable("ADDRESS"),
            program: spec.args[0].clone(),
            ready_at: now() + up_to(3),
            cpu_counted_at: now(),
            ..Process::default()
        };
        match &*process.program {
            "setup" => self.exit_after(&spec.id, up_to(3), finish_work),
            "work" | "flaky" => self.exit_after(&spec.id, up_to(12), finish_work),
            database::PROGRAM => {
                let mut state = self.world.lock();
                let mounter = state.machines[&self.node].mounter.clone();
                let database = state.databases.entry(apps::of_pod(&process.pod).to_owned());
                database.or_default().start(spec, self.node, mounter);
            }
            _ => {}
        }
        self.world
            .lock()
            .processes
            .running
            .insert(spec.id.clone(), process);
        Ok(())
    }

    /// Runs before the runtime reads a container's state, and hangs or panics during a fault. The
    /// simulator tolerates a panic with `INJECTED_MESSAGE`, so the test run does not fail.
    async fn before_state(&self) {
        match self.runtime_fault() {
            Some(RuntimeFault::Hangs { until }) => sleep(until - now()).await,
            Some(RuntimeFault::Fails) => panic!("{INJECTED_MESSAGE}"),
            None => {}
        }
    }

    fn before_list(&self) -> Result<(), RuntimeError> {
        match self.runtime_fault() {
            Some(RuntimeFault::Fails) => Err(RuntimeError::Refused(INJECTED_MESSAGE.into())),
            _ => Ok(()),
        }
    }

    fn signal(&self, id: &str, signal: i32) {
        if signal == libc::SIGKILL {
            self.world.lock().processes.exit(id);
            return;
        }
        self.with_process(id, |process| process.is_stopping = true);
        // Some processes outlast their grace period. Two in three processes exit with 0, even if
        // their work was not done.
        let max_seconds = if rand::random_ratio(1, 10) { 40 } else { 4 };
        self.exit_after(id, up_to(max_seconds), |_| {
            let fails = rand::random_ratio(1, 3);
            Some(if fails { FAILURE } else { SUCCESS })
        });
    }

    fn exec(&self, id: &str, args: &[String]) -> ExitCode {
        let (programs, id, command) = (self.clone(), id.to_owned(), args[0].clone());
        Box::pin(async move {
            if command != "check" {
                sleep(up_to(5)).await;
            }
            let code = programs.with_process(&id, |process| run_command(process, &command));
            Ok(code.unwrap_or(KILLED))
        })
    }

    fn stats(&self, id: &str) -> Stats {
        // The simulated traffic would keep `needed_pods` pods busy. It is spread evenly over the
        // pods that actually serve.
        let cores = {
            let state = self.world.lock();
            let serving_pods = count(state.objects.serving(AUTOSCALED)).max(1);
            CORES_PER_NEEDED_POD * state.needed_pods as f64 / serving_pods as f64
        };
        let cpu = self.with_process(id, |process| {
            process.cpu += (now() - process.cpu_counted_at).mul_f64(cores.max(IDLE_CORES));
            process.cpu_counted_at = now();
            process.cpu
        });
        Stats {
            cpu_nanos: cpu.unwrap_or_default().as_nanos() as u64,
            memory_usage: MEMORY_BYTES,
            memory_working_set: MEMORY_BYTES,
            ..Stats::default()
        }
    }
}
