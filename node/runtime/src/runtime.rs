//! The [`Runtime`] trait, through which the node daemon runs containers. `Shims` is the real implementation, and `fake` an in-memory one.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::{broadcast, mpsc};

use crate::spec::{ContainerSpec, ExecSpec, SandboxSpec};
use crate::state::{
    Container, ContainerExit, ContainerState, DiskUsage, Sandbox, Started, Stats, User,
};
use crate::trial::TrialError;

/// How long a command that has timed out may take to be killed and to report its exit code.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// Columns and rows of a terminal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub width: u16,
    pub height: u16,
}

#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error("no container {0}")]
    NoContainer(String),
    #[error("no sandbox for pod {0}")]
    NoSandbox(String),
    #[error("container {0} is not running")]
    NotRunning(String),
    #[error("container {0} already exists")]
    Exists(String),
    /// Something that the container needs is missing, such as its user or its seccomp profile. It has not run, so the start can be
    /// repeated. Upstream reason: `CreateContainerError`.
    #[error("failed to create container: {0}")]
    Create(String),
    /// The container's process could not be started, usually because of a user's mistake such as a missing executable.
    /// Upstream reason: `RunContainerError` / `StartError`.
    #[error("failed to start container {id}: {message}")]
    Start { id: String, message: String },
    #[error("failed to exec in container {id}: {message}")]
    Exec { id: String, message: String },
    #[error("command timed out after {0:?}")]
    Timeout(Duration),
    /// Creating the container timed out. Its process has not run, so the start can be repeated.
    #[error(
        "the container was not created within {0:?}: the node is overloaded, or a disk or hook does not respond"
    )]
    StartTimeout(Duration),
    #[error("{what}: {source}")]
    Io {
        what: String,
        #[source]
        source: std::io::Error,
    },
    #[error("{0}")]
    Refused(String),
}

impl RuntimeError {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> RuntimeError {
        let what = what.into();
        move |source| RuntimeError::Io { what, source }
    }
}

pub type Input = Box<dyn AsyncWrite + Send + Unpin>;
pub type Output = Box<dyn AsyncRead + Send + Unpin>;
pub type ExitCode = Pin<Box<dyn Future<Output = Result<i32, RuntimeError>> + Send>>;

/// The streams of an exec or an attach. With a terminal, all output comes on `stdout`. Dropping `exit` kills an exec'd process with
/// SIGKILL, but does not affect an attached container.
pub struct Session {
    /// The process's stdin. Dropping it closes the stream.
    pub stdin: Option<Input>,
    pub stdout: Option<Output>,
    pub stderr: Option<Output>,
    /// Resizes the terminal. It is `None` if there is no terminal.
    pub resize: Option<mpsc::Sender<Size>>,
    /// The process's exit code (128 + signal when killed).
    pub exit: ExitCode,
    /// Kills an exec'd process, as dropping `exit` does, but lets `exit` report the result.
    pub kill: Option<Box<dyn FnOnce() + Send>>,
}

/// The result of a short command, such as a probe or a hook. `output` is stdout followed by stderr, truncated at a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecOutput {
    pub code: i32,
    pub output: Vec<u8>,
}

#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Creates a pod's namespaces, `/dev/shm` and cgroup. Returns the existing sandbox if there is one.
    async fn create_sandbox(&self, spec: SandboxSpec) -> Result<Sandbox, RuntimeError>;
    /// Undoes `create_sandbox`, and succeeds if there is no sandbox. All its containers must have been removed.
    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError>;
    async fn sandboxes(&self) -> Result<Vec<Sandbox>, RuntimeError>;
    /// The sandbox of one pod, if it exists.
    async fn sandbox_of(&self, pod_uid: &str) -> Result<Option<Sandbox>, RuntimeError> {
        let mut all = self.sandboxes().await?.into_iter();
        Ok(all.find(|sandbox| sandbox.spec.pod_uid == pod_uid))
    }

    /// Creates and starts a container. Returns once its process runs.
    async fn start(&self, spec: ContainerSpec) -> Result<Started, RuntimeError>;
    async fn state(&self, id: &str) -> Result<ContainerState, RuntimeError>;
    /// All containers that have not been removed, whether running or exited.
    async fn list(&self) -> Result<Vec<Container>, RuntimeError>;
    /// One container, if it exists.
    async fn container(&self, id: &str) -> Result<Option<Container>, RuntimeError> {
        let mut all = self.list().await?.into_iter();
        Ok(all.find(|container| container.id() == id))
    }
    /// Sends a signal to the container's first process. Succeeds if the process has exited.
    async fn signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError>;
    /// Kills the container, unmounts it, and deletes its writable layer, but not its logs. Succeeds if there is no such container.
    async fn remove(&self, id: &str) -> Result<(), RuntimeError>;

    /// Deletes the writable layers of all exited containers. Their state stays known.
    async fn prune(&self) -> Result<(), RuntimeError> {
        Ok(())
    }

    /// Runs a throwaway container without an image, to check that this machine can start
    /// containers. With `root_only`, the check only mounts a root file system and writes a file.
    async fn trial(&self, _root_only: bool) -> Result<(), TrialError> {
        Ok(())
    }

    /// The user and groups that a container runs or ran as. They are unknown after a reboot.
    async fn user(&self, _id: &str) -> Option<User> {
        None
    }

    /// The container's OCI `config.json`. Unknown after a reboot.
    async fn bundle(&self, _id: &str) -> Option<Vec<u8>> {
        None
    }

    async fn exec(&self, id: &str, spec: ExecSpec) -> Result<Session, RuntimeError>;
    /// Attaches to the streams of the container's first process. Earlier output is not replayed.
    async fn attach(&self, id: &str, stdin: bool) -> Result<Session, RuntimeError>;

    async fn stats(&self, id: &str) -> Result<Stats, RuntimeError>;
    /// Measures the disk usage of the container's writable layer.
    async fn written(&self, id: &str) -> Result<DiskUsage, RuntimeError>;
    async fn pod_stats(&self, pod_uid: &str) -> Result<Stats, RuntimeError>;
    /// Changes limits of a running container in place.
    async fn update(&self, id: &str, resources: crate::spec::Resources)
    -> Result<(), RuntimeError>;
    /// Changes the CPU and memory of a pod's own cgroup in place.
    async fn update_sandbox(
        &self,
        pod_uid: &str,
        resources: crate::spec::Resources,
    ) -> Result<(), RuntimeError>;

    /// Subscribes to notifications of container exits. A receiver that lags must list the containers again.
    fn exits(&self) -> broadcast::Receiver<ContainerExit>;

    /// Runs a command until it exits or `timeout` expires, keeping at most `limit` bytes of output.
    async fn exec_sync(
        &self,
        id: &str,
        args: Vec<String>,
        timeout: Duration,
        limit: usize,
    ) -> Result<ExecOutput, RuntimeError> {
        let spec = ExecSpec {
            args,
            stdout: true,
            stderr: true,
            kill_children: true,
            ..ExecSpec::default()
        };
        // One timer covers both starting the command and running it.
        let mut expired = std::pin::pin!(tokio::time::sleep(timeout));
        let session = tokio::select! {
            biased;
            session = self.exec(id, spec) => session?,
            () = &mut expired => return Err(RuntimeError::Timeout(timeout)),
        };
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        let mut exit = session.exit;
        let mut code = None;
        // Collect the output and the exit code, until all are complete or the timer expires.
        let run = async {
            tokio::join!(
                read_up_to(session.stdout, limit, &mut output),
                read_up_to(session.stderr, limit, &mut errors),
                async { code = Some(exit.as_mut().await) }
            );
        };
        tokio::select! {
            biased;
            () = run => {}
            () = expired => {}
        }
        // A missing exit code need not be a timeout: the command may have exited while a child
        // holds its output open. So kill them all. As in the kubelet, the command's exit code then
        // counts, unless it comes from this SIGKILL.
        if code.is_none()
            && let Some(kill) = session.kill
        {
            kill();
            let exited_by_itself = |result: &Result<i32, RuntimeError>| {
                result
                    .as_ref()
                    .is_ok_and(|code| *code != 128 + libc::SIGKILL)
            };
            let after_kill = tokio::time::timeout(KILL_TIMEOUT, exit).await;
            code = after_kill.ok().filter(exited_by_itself);
        }
        output.extend_from_slice(&errors);
        output.truncate(limit);
        match code {
            Some(Ok(code)) => Ok(ExecOutput { code, output }),
            Some(Err(error)) => Err(error),
            None => Err(RuntimeError::Timeout(timeout)),
        }
    }
}

/// Reads the stream to its end, and keeps the first `limit` bytes.
async fn read_up_to(stream: Option<Output>, limit: usize, into: &mut Vec<u8>) {
    let Some(mut stream) = stream else { return };
    let mut buffer = [0u8; 4096];
    while let Ok(n) = stream.read(&mut buffer).await {
        if n == 0 {
            return;
        }
        let room = limit.saturating_sub(into.len());
        into.extend_from_slice(&buffer[..n.min(room)]);
    }
}
