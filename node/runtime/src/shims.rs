//! The built-in container runtime. Each container has a *shim*, a small process that starts and
//! supervises the container.
//!
//! The state of each container and sandbox is stored in its own subdirectory of the run directory,
//! so a restarted daemon finds everything again by scanning those subdirectories. A reboot clears
//! them. Each container therefore also has a *run record* (`Record`), which is stored with its
//! writable layer in the data directory.
//!
//! A container's state is derived from four files in its subdirectory. The daemon writes `SPEC`.
//! The shim writes `SHIM_PID` at once, `STARTED` when the container runs, and `EXIT` at its exit.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::disk::paths::{self, Paths, read_json, safe_name, write_atomic};
use crate::disk::record::{self, Record};
use crate::host::cgroup::{Hierarchy, stats};
use crate::runtime::{Runtime, RuntimeError, Session};
use crate::sandbox;
use crate::shim::{Report, ShimInputs};
use crate::spec::{ContainerSpec, ExecSpec, Resources, SandboxSpec};
use crate::state::{
    Container, ContainerExit, ContainerState, DiskUsage, Exit, Process, Sandbox, Started, Stats,
    User,
};
use crate::trial::{Trial, TrialError};

mod attach;
mod background;
mod classes;
mod cleaner;
mod exec;
mod inspect;
mod parent;
mod program;
mod recovery;
pub mod removal;
mod resize;
mod signal;
mod start;
mod terminal;
mod trial;

pub use trial::try_container;

/// A shim that does not report within this time is killed. The value is the kubelet's `runtimeRequestTimeout`.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a killed container may take to be reaped before `remove` gives up (and is called again).
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of exit notifications that are buffered for a slow receiver.
const EXIT_BUFFER: usize = 1024;

#[derive(Clone, Debug)]
pub struct ShimsConfig {
    /// The executable that is run for helper processes. It must have the subcommands `shim` and
    /// `exec-helper`.
    pub program: PathBuf,
    /// The run directory, such as `/run/caravel`, which a reboot clears.
    pub run: PathBuf,
    /// The data directory, such as `/var/lib/caravel/node`, which holds the writable layers.
    pub data: PathBuf,
    /// The parent cgroup of all pods, such as `/caravel`.
    pub cgroup_parent: String,
}

pub struct Shims {
    config: ShimsConfig,
    paths: Paths,
    /// The machine's cgroup hierarchy.
    hierarchy: Hierarchy,
    /// The connection to the process that forks the shims.
    parent: parent::Parent,
    boot_id: String,
    opened_at: Timestamp,
    exits: broadcast::Sender<ContainerExit>,
    /// The containers whose exit a task is already waiting for.
    watched: Mutex<BTreeSet<String>>,
    /// The containers and sandboxes that are being created, whose directories are incomplete.
    starting: Mutex<BTreeSet<String>>,
    /// Allows only one pause process to be restarted at a time.
    pause_restart: tokio::sync::Mutex<()>,
    exec_number: std::sync::atomic::AtomicU64,
}

impl Shims {
    /// Creates the directories, adopts the running containers, and starts to watch for their exits.
    pub async fn open(config: ShimsConfig) -> Result<Arc<Shims>, RuntimeError> {
        let paths = Paths::new(&config.run, &config.data);
        for dir in [paths.containers(), paths.sandboxes(), paths.layers()] {
            std::fs::create_dir_all(&dir)
                .map_err(RuntimeError::io(format!("creating {}", dir.display())))?;
        }
        let boot_id = record::boot_id().map_err(RuntimeError::io("reading the boot ID"))?;
        let opened_at = caravel_host::clock::machine_now();
        let (thread_paths, thread_boot_id) = (paths.clone(), boot_id.clone());
        background::on_own_thread(move || {
            recovery::recover(&thread_paths, &thread_boot_id, opened_at);
            Ok(())
        })
        .await
        .map_err(RuntimeError::io("recovering the run records"))?;
        let shims = Arc::new(Shims {
            boot_id,
            opened_at,
            hierarchy: Hierarchy::detect(),
            parent: parent::Parent::default(),
            paths,
            config,
            exits: broadcast::channel(EXIT_BUFFER).0,
            watched: Mutex::default(),
            starting: Mutex::default(),
            pause_restart: tokio::sync::Mutex::default(),
            exec_number: std::sync::atomic::AtomicU64::new(0),
        });
        for group in [
            format!("{}/kubepods/burstable", shims.config.cgroup_parent),
            format!("{}/kubepods/besteffort", shims.config.cgroup_parent),
        ] {
            shims
                .hierarchy
                .create(&group)
                .map_err(RuntimeError::io("creating the pods' control groups"))?;
        }
        // Remove the sandboxes whose creation was interrupted. `sandboxes` does not list them, so
        // nothing else would remove one whose pod has been deleted.
        for pod_uid in names(&shims.paths.sandboxes())? {
            if let Ok(None) = shims.sandbox_of(&pod_uid).await
                && let Err(error) = shims.remove_sandbox(&pod_uid).await
            {
                tracing::warn!(pod_uid, %error, "incomplete sandbox not removed");
            }
        }
        for container in shims.list().await? {
            shims.watch_shim(&container.spec);
        }
        shims.update_qos_weights().await;
        Ok(shims)
    }

    /// Reads a container that was created since the last reboot.
    fn of_this_boot(&self, id: &str) -> Result<Option<Container>, RuntimeError> {
        let path = self.directory(id)?.join(paths::SPEC);
        let spec: Option<ContainerSpec> =
            read_json(&path).map_err(RuntimeError::io(format!("reading {}", path.display())))?;
        match (spec, self.read_state(id)) {
            (Some(spec), Ok(state)) => Ok(Some(Container {
                spec,
                state,
                earlier_boot: false,
            })),
            // The container was removed in the meantime, or its creation was interrupted before anything ran.
            (None, _) | (_, Err(RuntimeError::NoContainer(_))) => Ok(None),
            (_, Err(error)) => Err(error),
        }
    }

    /// A container that ran before the last reboot.
    fn of_earlier_boot(&self, id: &str) -> Option<Container> {
        let layer = self.paths.layer(id);
        let record = Record::load(&layer).filter(|_| !self.paths.container(id).exists())?;
        Some(record.into_container(&layer, self.opened_at))
    }

    fn directory(&self, id: &str) -> Result<PathBuf, RuntimeError> {
        if !safe_name(id) {
            return Err(RuntimeError::Refused(format!(
                "{id:?} is not a container id"
            )));
        }
        Ok(self.paths.container(id))
    }

    /// Reads the sandbox, cgroup and writable layer that the container's shim was given.
    fn shim_inputs(&self, id: &str) -> Result<ShimInputs, RuntimeError> {
        let inputs: Option<ShimInputs> =
            read_json(&self.directory(id)?.join(paths::SHIM_INPUTS))
                .map_err(RuntimeError::io(format!("reading container {id}")))?;
        inputs.ok_or_else(|| RuntimeError::NoContainer(id.to_owned()))
    }

    fn sandbox_directory(&self, pod_uid: &str) -> Result<PathBuf, RuntimeError> {
        if !safe_name(pod_uid) {
            return Err(RuntimeError::Refused(format!(
                "{pod_uid:?} is not a pod uid"
            )));
        }
        Ok(self.paths.sandbox(pod_uid))
    }

    fn sandbox(&self, pod_uid: &str) -> Result<Sandbox, RuntimeError> {
        sandbox::load(&self.sandbox_directory(pod_uid)?)
            .map_err(RuntimeError::io(format!(
                "reading sandbox of pod {pod_uid}"
            )))?
            .ok_or_else(|| RuntimeError::NoSandbox(pod_uid.to_owned()))
    }

    /// The path of a container's cgroup.
    fn group(sandbox: &Sandbox, id: &str) -> String {
        format!("{}/{id}", sandbox.cgroup)
    }

    fn read_state(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        let dir = self.directory(id)?;
        let read = |what: &str| RuntimeError::io(format!("reading {what} of container {id}"));
        // Check whether the shim is alive before reading the exit file. A shim writes that file
        // before it exits, so in this order a normal exit is never mistaken for a lost shim.
        let shim: Option<Process> =
            read_json(&dir.join(paths::SHIM_PID)).map_err(read(paths::SHIM_PID))?;
        let alive = shim.map_or(Ok(false), |shim| shim.try_is_alive());
        let alive = alive.map_err(read("the shim"))?;
        if let Some(exit) = read_json::<Exit>(&dir.join(paths::EXIT)).map_err(read(paths::EXIT))? {
            return Ok(ContainerState::Exited(exit));
        }
        // After a reboot, only the run record is left.
        if !dir.join(paths::SPEC).exists() {
            let earlier = self.of_earlier_boot(id).map(|container| container.state);
            return earlier.ok_or_else(|| RuntimeError::NoContainer(id.to_owned()));
        }
        let started: Option<Started> =
            read_json(&dir.join(paths::STARTED)).map_err(read(paths::STARTED))?;
        Ok(match started {
            Some(started) if alive => ContainerState::Running(started),
            None if alive || self.starting.lock().contains(id) => ContainerState::Creating,
            // No shim is alive, and none has recorded an exit.
            _ => ContainerState::Lost,
        })
    }

    /// Starts the pause process of a shared PID namespace.
    async fn pause(&self, dir: &Path, sandbox: &mut Sandbox) -> Result<(), RuntimeError> {
        match self.start_pause(dir).await? {
            Report::Paused(pause) => {
                let group = format!("{}/pause", sandbox.cgroup);
                self.hierarchy
                    .create_leaf(&group)
                    .map_err(RuntimeError::io("creating the pause process's group"))?;
                if let Err(error) = self.hierarchy.attach(&group, pause.pid.unsigned_abs()) {
                    tracing::warn!(%error, "the pause process is not in its pod's cgroup");
                }
                sandbox.pause = Some(pause);
                // The PID namespace is mounted at this path.
                sandbox.pid = Some(dir.join("pid"));
                Ok(())
            }
            Report::Failed(message) | Report::NotCreated(message) => {
                Err(RuntimeError::Refused(message))
            }
            Report::Started(_) => Err(RuntimeError::Refused("unexpected report of pause".into())),
        }
    }

    /// Restarts the pod's pause process if it was killed. Its death also killed every process in
    /// its PID namespace. The next container joins the new namespace, and the pod keeps its IP
    /// address.
    async fn restart_pause_if_dead(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        let _guard = self.pause_restart.lock().await;
        let mut sandbox = self.sandbox(pod_uid)?;
        if sandbox.pause.is_none_or(|pause| pause.is_alive()) {
            return Ok(());
        }
        let dir = self.sandbox_directory(pod_uid)?;
        cleaner::unmount_all(&dir.join("pid"))
            .map_err(RuntimeError::io("replacing the pause process"))?;
        self.pause(&dir, &mut sandbox).await?;
        sandbox::save(&dir, &sandbox).map_err(RuntimeError::io(format!(
            "writing sandbox of pod {pod_uid}"
        )))
    }

    /// Creates the container's directory, with the inputs for its shim.
    fn prepare(&self, dir: &Path, spec: &ContainerSpec) -> Result<(), RuntimeError> {
        let sandbox = self.sandbox(&spec.pod_uid)?;
        let inputs = ShimInputs {
            group: Self::group(&sandbox, &spec.id),
            layer: self.paths.layer(&spec.id),
            sandbox,
        };
        let write = || -> io::Result<()> {
            std::fs::create_dir(dir)?;
            write_atomic(&dir.join(paths::SHIM_INPUTS), &serde_json::to_vec(&inputs)?)?;
            write_atomic(&dir.join(paths::SPEC), &serde_json::to_vec(spec)?)
        };
        match write() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(RuntimeError::Exists(spec.id.clone()))
            }
            result => result.map_err(RuntimeError::io(format!("writing {}", dir.display()))),
        }
    }

    /// Watches the container's shim, and sends one notification when it exits.
    fn watch_shim(&self, spec: &ContainerSpec) {
        let Ok(dir) = self.directory(&spec.id) else {
            return;
        };
        let Ok(Some(shim)) = read_json::<Process>(&dir.join(paths::SHIM_PID)) else {
            return;
        };
        if self.watched.lock().insert(spec.id.clone()) {
            let notification = ContainerExit {
                id: spec.id.clone(),
                pod_uid: spec.pod_uid.clone(),
            };
            let (exit, inputs) = (dir.join(paths::EXIT), dir.join(paths::SHIM_INPUTS));
            let (hierarchy, layer) = (self.hierarchy.clone(), self.paths.layer(&spec.id));
            let after_exit = move || {
                // Save the exit status with the run record, in case the shim could not.
                let _ = recovery::copy_exit(&dir, &layer);
                // A killed shim leaves its container running. Kill the container, or it would run
                // beside its replacement.
                if !exit.exists()
                    && let Ok(Some(inputs)) = read_json::<ShimInputs>(&inputs)
                {
                    hierarchy.kill(&inputs.group);
                }
            };
            background::notify_on_exit(shim, after_exit, notification, self.exits.clone());
        }
    }
}

/// Removes a name from `starting` when dropped, however the creation turns out.
struct Starting<'a>(&'a Shims, String);

impl<'a> Starting<'a> {
    /// Returns `None` if `name` is already being created.
    fn begin(shims: &'a Shims, name: &str) -> Option<Self> {
        let is_new = shims.starting.lock().insert(name.to_owned());
        is_new.then(|| Starting(shims, name.to_owned()))
    }
}

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        let Self(shims, name) = self;
        shims.starting.lock().remove(name.as_str());
    }
}

#[async_trait]
impl Runtime for Shims {
    async fn create_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let dir = self.sandbox_directory(&spec.pod_uid)?;
        let pod_uid = spec.pod_uid.clone();
        let what = format!("creating sandbox of pod {pod_uid}");
        let Some(_starting) = Starting::begin(self, &format!("sandbox {pod_uid}")) else {
            return Err(RuntimeError::Exists(format!("sandbox {pod_uid}")));
        };
        match self.sandbox(&pod_uid) {
            Ok(_) => {
                self.restart_pause_if_dead(&pod_uid).await?;
                return self.sandbox(&pod_uid);
            }
            // An earlier attempt was interrupted, so start again from nothing.
            Err(_) if dir.exists() => self.remove_sandbox(&pod_uid).await?,
            Err(_) => {}
        }
        let (shares_pid_namespace, hierarchy, parent) = (
            spec.share_pid,
            self.hierarchy.clone(),
            self.config.cgroup_parent.clone(),
        );
        let target = dir.clone();
        let created =
            background::on_own_thread(move || sandbox::create(&target, spec, &hierarchy, &parent))
                .await;
        let mut sandbox = match created {
            Ok(sandbox) => sandbox,
            Err(error) => {
                self.remove_sandbox(&pod_uid).await?;
                return Err(RuntimeError::io(what)(error));
            }
        };
        if shares_pid_namespace
            && !sandbox.spec.host_pid
            && let Err(error) = self.pause(&dir, &mut sandbox).await
        {
            self.remove_sandbox(&pod_uid).await?;
            return Err(error);
        }
        sandbox::save(&dir, &sandbox).map_err(RuntimeError::io(what))?;
        if sandbox.spec.qos == crate::spec::Qos::Burstable {
            self.update_qos_weights().await;
        }
        Ok(sandbox)
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        let dir = self.sandbox_directory(pod_uid)?;
        if !dir.exists() {
            return Ok(());
        }
        let (hierarchy, parent, uid) = (
            self.hierarchy.clone(),
            self.config.cgroup_parent.clone(),
            pod_uid.to_owned(),
        );
        background::on_own_thread(move || sandbox::remove(&dir, &hierarchy, &parent, &uid))
            .await
            .map_err(RuntimeError::io(format!(
                "removing sandbox of pod {pod_uid}"
            )))?;
        self.update_qos_weights().await;
        Ok(())
    }

    async fn sandbox_of(&self, pod_uid: &str) -> Result<Option<Sandbox>, RuntimeError> {
        match self.sandbox(pod_uid) {
            Err(RuntimeError::NoSandbox(_)) => Ok(None),
            found => found.map(Some),
        }
    }

    async fn sandboxes(&self) -> Result<Vec<Sandbox>, RuntimeError> {
        let mut list = Vec::new();
        for name in names(&self.paths.sandboxes())? {
            match self.sandbox(&name) {
                Ok(sandbox) => list.push(sandbox),
                // The sandbox is being created or removed.
                Err(RuntimeError::NoSandbox(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(list)
    }

    async fn start(&self, spec: ContainerSpec) -> Result<Started, RuntimeError> {
        let id = spec.id.clone();
        let dir = self.directory(&id)?;
        let Some(_starting) = Starting::begin(self, &id) else {
            return Err(RuntimeError::Exists(id));
        };
        self.restart_pause_if_dead(&spec.pod_uid).await?;
        self.prepare(&dir, &spec)?;
        let failed = |message| RuntimeError::Start {
            id: id.clone(),
            message,
        };
        let (record, layer) = (
            Record::new(&spec, &self.boot_id, caravel_host::clock::machine_now()),
            self.paths.layer(&id),
        );
        // Save the run record before the shim starts, so that no run goes unrecorded.
        let report = match background::on_own_thread(move || record.save(&layer)).await {
            Ok(()) => self.start_shim(&dir).await,
            Err(error) => Err(RuntimeError::io("writing the run record")(error)),
        };
        let result = match report {
            Ok(Report::Started(started)) => {
                self.watch_shim(&spec);
                return Ok(started);
            }
            Ok(Report::Failed(message)) => Err(failed(message)),
            Ok(Report::NotCreated(message)) => Err(RuntimeError::Create(message)),
            Ok(Report::Paused(_)) => Err(failed("unexpected report of the shim".into())),
            Err(error) => Err(error),
        };
        // The start has failed. Remove what it left, so that it can be repeated.
        self.remove(&id).await?;
        result
    }

    async fn state(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        self.read_state(id)
    }

    async fn list(&self) -> Result<Vec<Container>, RuntimeError> {
        let mut list = Vec::new();
        for id in names(&self.paths.containers())? {
            list.extend(self.of_this_boot(&id)?);
        }
        let recorded = names(&self.paths.layers())?;
        list.extend(recorded.iter().filter_map(|id| self.of_earlier_boot(id)));
        Ok(list)
    }

    async fn container(&self, id: &str) -> Result<Option<Container>, RuntimeError> {
        Ok(self.of_this_boot(id)?.or_else(|| self.of_earlier_boot(id)))
    }

    async fn signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        self.signal_container(id, signal).await
    }

    async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        let dir = self.directory(id)?;
        if !dir.exists() && !self.paths.layer(id).exists() {
            return Ok(());
        }
        // Kill the container first, and let its shim write the rest of the log.
        if let Ok(ContainerState::Running(_)) = self.read_state(id) {
            self.signal(id, libc::SIGKILL).await?;
            let shim: Option<Process> = read_json(&dir.join(paths::SHIM_PID)).unwrap_or(None);
            if let Some(shim) = shim {
                let _ = tokio::time::timeout(KILL_TIMEOUT, background::wait_for_exit(shim)).await;
            }
        }
        let (paths, hierarchy, name) = (self.paths.clone(), self.hierarchy.clone(), id.to_owned());
        let result =
            background::on_own_thread(move || cleaner::remove_container(&paths, &hierarchy, &name))
                .await;
        self.watched.lock().remove(id);
        result.map_err(RuntimeError::io(format!("removing container {id}")))
    }

    async fn prune(&self) -> Result<(), RuntimeError> {
        for container in self.list().await? {
            if matches!(container.state, ContainerState::Exited(_)) {
                let layer = self.paths.layer(container.id());
                background::on_own_thread(move || recovery::remove_writable_layer(&layer))
                    .await
                    .map_err(RuntimeError::io("removing a writable layer"))?;
            }
        }
        Ok(())
    }

    /// Runs a throwaway container, to check that this machine can start containers.
    async fn trial(&self, root_only: bool) -> Result<(), TrialError> {
        let trial = Trial {
            data: self.config.data.clone(),
            cgroup_parent: self.config.cgroup_parent.clone(),
            root_only,
        };
        try_container(&self.config.program, &trial).await
    }

    async fn user(&self, id: &str) -> Option<User> {
        inspect::user(&self.directory(id).ok()?)
    }

    async fn bundle(&self, id: &str) -> Option<Vec<u8>> {
        std::fs::read(self.directory(id).ok()?.join("config.json")).ok()
    }

    async fn exec(&self, id: &str, spec: ExecSpec) -> Result<Session, RuntimeError> {
        self.exec_session(id, spec).await
    }

    async fn attach(&self, id: &str, stdin: bool) -> Result<Session, RuntimeError> {
        self.attach_session(id, stdin).await
    }

    async fn stats(&self, id: &str) -> Result<Stats, RuntimeError> {
        Ok(stats::read(&self.hierarchy, &self.shim_inputs(id)?.group))
    }

    /// Measures the disk usage of the container's writable layer.
    async fn written(&self, id: &str) -> Result<DiskUsage, RuntimeError> {
        let layer = self.shim_inputs(id)?.layer;
        background::on_own_thread(move || Ok(inspect::written(&layer)))
            .await
            .map_err(RuntimeError::io(format!("measuring container {id}")))
    }

    async fn pod_stats(&self, pod_uid: &str) -> Result<Stats, RuntimeError> {
        let group = self.sandbox(pod_uid)?.cgroup;
        Ok(stats::read_pod(&self.hierarchy, &group))
    }

    async fn update(&self, id: &str, resources: Resources) -> Result<(), RuntimeError> {
        self.resize_container(id, resources).await
    }

    async fn update_sandbox(&self, uid: &str, resources: Resources) -> Result<(), RuntimeError> {
        self.resize_sandbox(uid, resources).await
    }

    fn exits(&self) -> broadcast::Receiver<ContainerExit> {
        self.exits.subscribe()
    }
}

fn names(dir: &Path) -> Result<Vec<String>, RuntimeError> {
    let entries =
        std::fs::read_dir(dir).map_err(RuntimeError::io(format!("reading {}", dir.display())))?;
    let mut names: Vec<String> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| safe_name(name))
        .collect();
    names.sort();
    Ok(names)
}
