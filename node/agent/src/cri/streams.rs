//! Serves exec, attach and port-forward to CRI clients, over the same streaming protocols as the
//! node's kubelet API.

mod url;

use std::sync::Arc;
use std::time::Duration;

use caravel_cri::{Container, Sandbox};
use caravel_kubelet::cri::{self, StreamUrl};
use caravel_node_server::commands::{self, Work};
use caravel_node_server::forwarding;
use caravel_runtime::runtime::Output;
use caravel_runtime::{ExecSpec, Runtime, RuntimeError, Session};
use caravel_streaming::StreamOptions;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tonic::Status;

use super::inventory;
use url::Urls;

/// `ExecSync` fails if stdout or stderr exceeds this many bytes.
const MAX_OUTPUT: u64 = 4 << 20;
/// The limit on concurrent `ExecSync` calls. Further calls wait.
const MAX_COMMANDS: usize = 8;
/// An attached client is disconnected when it is `ATTACH_BUFFER` bytes behind and reads nothing for `ATTACH_STALL`.
const ATTACH_BUFFER: usize = 256 << 10;
const ATTACH_STALL: Duration = Duration::from_secs(2);

pub(super) struct Streams {
    runtime: Arc<dyn Runtime>,
    urls: Urls,
    commands: Semaphore,
}

fn validate(wanted: StreamOptions) -> Result<StreamOptions, Status> {
    if wanted.tty && wanted.stderr {
        Err(Status::invalid_argument(
            "tty and stderr cannot both be true",
        ))
    } else if !wanted.is_valid() {
        Err(Status::invalid_argument(
            "one of stdin, stdout, or stderr must be set",
        ))
    } else {
        Ok(wanted)
    }
}

fn command(args: Vec<String>) -> Result<Vec<String>, Status> {
    if args.is_empty() {
        return Err(Status::invalid_argument("the command is empty"));
    }
    Ok(args)
}

impl Streams {
    pub fn new(runtime: Arc<dyn Runtime>) -> Self {
        Self {
            runtime,
            urls: Urls::default(),
            commands: Semaphore::new(MAX_COMMANDS),
        }
    }

    pub fn exec(
        &self,
        container: &Container,
        request: cri::ExecRequest,
    ) -> Result<StreamUrl, Status> {
        let wanted = validate(StreamOptions {
            stdin: request.stdin,
            stdout: request.stdout,
            stderr: request.stderr,
            tty: request.tty,
        })?;
        let work = Work::exec(command(request.command)?, wanted);
        self.offer("exec", container, wanted, work)
    }

    pub fn attach(
        &self,
        container: &Container,
        request: &cri::AttachRequest,
    ) -> Result<StreamUrl, Status> {
        let wanted = validate(StreamOptions {
            stdin: request.stdin,
            stdout: request.stdout,
            stderr: request.stderr,
            tty: request.tty,
        })?;
        let work = Work::Attach {
            stdin: wanted.stdin,
            wrap: disconnect_when_stalled,
        };
        self.offer("attach", container, wanted, work)
    }

    /// Returns a single-use URL at which the client opens the stream for `work`.
    fn offer(
        &self,
        verb: &str,
        container: &Container,
        wanted: StreamOptions,
        work: Work,
    ) -> Result<StreamUrl, Status> {
        let runtime = self.runtime.clone();
        let id = container.id().to_owned();
        self.urls.offer(verb, move |request, permit| {
            commands::upgrade(runtime, id, wanted, work, request, permit)
        })
    }

    pub fn port_forward(&self, sandbox: &Sandbox, ports: &[i32]) -> Result<StreamUrl, Status> {
        if ports.len() > 128 || ports.iter().any(|port| !(1..=65_535).contains(port)) {
            return Err(Status::invalid_argument(
                "give at most 128 ports, each from 1 to 65535",
            ));
        }
        let ports = Vec::from_iter(ports.iter().map(i32::to_string));
        let netns = sandbox
            .runtime
            .as_ref()
            .and_then(|runtime| runtime.netns.clone());
        let name = format!("{}_{}", sandbox.name, sandbox.namespace);
        self.urls.offer("portforward", move |request, permit| {
            forwarding::upgrade(netns, name, &ports, request, permit)
        })
    }

    /// Runs a command to completion. The command and its children are killed at the request's
    /// timeout, or when the client cancels the call.
    pub async fn exec_sync(
        &self,
        id: &str,
        request: cri::ExecSyncRequest,
    ) -> Result<cri::ExecSyncResponse, Status> {
        let spec = ExecSpec {
            args: command(request.command)?,
            stdout: true,
            stderr: true,
            kill_children: true,
            ..ExecSpec::default()
        };
        let run = async {
            let _permit = self.commands.acquire().await;
            let session = self.runtime.exec(id, spec).await?;
            let (stdout, stderr, exit) = tokio::join!(
                read_limited(session.stdout),
                read_limited(session.stderr),
                session.exit
            );
            Ok((stdout, stderr, exit?))
        };
        let limit = match u64::try_from(request.timeout_seconds) {
            Ok(seconds @ 1..) => Duration::from_secs(seconds),
            _ => Duration::MAX,
        };
        let result = tokio::time::timeout(limit, run).await;
        let result = result.unwrap_or(Err(RuntimeError::Timeout(limit)));
        let (stdout, stderr, exit_code) = result.map_err(inventory::status)?;
        response(stdout, stderr, exit_code)
    }
}

/// Fails if the output exceeds the limit, because a client could not tell truncated output from complete output.
fn response(
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    exit_code: i32,
) -> Result<cri::ExecSyncResponse, Status> {
    if stdout.len().max(stderr.len()) as u64 > MAX_OUTPUT {
        return Err(Status::resource_exhausted(format!(
            "the command exited with code {exit_code}, but wrote more than {} MiB to stdout or stderr: use Exec",
            MAX_OUTPUT >> 20
        )));
    }
    Ok(cri::ExecSyncResponse {
        stdout,
        stderr,
        exit_code,
    })
}

/// Reads to the end, and keeps at most one byte more than the limit.
async fn read_limited(output: Option<Output>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(mut output) = output {
        let _ = (&mut output)
            .take(MAX_OUTPUT + 1)
            .read_to_end(&mut bytes)
            .await;
        let _ = tokio::io::copy(&mut output, &mut tokio::io::sink()).await;
    }
    bytes
}

/// Makes the session fail if the client stops reading. Otherwise the shim, the process that
/// supervises the container, would wait for this client, and block the container's output for
/// minutes.
fn disconnect_when_stalled(mut session: Session) -> Session {
    let stdout = relay(&mut session.stdout);
    let stderr = relay(&mut session.stderr);
    let exit = session.exit;
    session.exit = Box::pin(async {
        let (exit_code, (), ()) = tokio::try_join!(exit, stdout, stderr)?;
        Ok(exit_code)
    });
    session
}

/// Replaces `output` with the read end of a buffer. The returned future copies the original output into that buffer.
fn relay(output: &mut Option<Output>) -> impl Future<Output = Result<(), RuntimeError>> + use<> {
    let (mut buffer, reader) = tokio::io::duplex(ATTACH_BUFFER);
    let source = output.take();
    *output = source.is_some().then(|| Box::new(reader) as Output);
    async move {
        let Some(mut source) = source else {
            return Ok(());
        };
        let mut chunk = vec![0; 16 << 10];
        while let Ok(length @ 1..) = source.read(&mut chunk).await {
            // Only a timeout matters here. The write itself fails if the client has not requested this stream.
            let written = tokio::time::timeout(ATTACH_STALL, buffer.write_all(&chunk[..length]));
            if written.await.is_err() {
                let why = "detached: the client does not keep up with the container's output";
                return Err(RuntimeError::Refused(why.into()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exec_sync_returns_all_output_or_an_error() {
        let output = |length| read_limited(Some(Box::new(tokio::io::repeat(0).take(length))));
        for (stdout, stderr, expected) in [
            (MAX_OUTPUT, MAX_OUTPUT, Ok(MAX_OUTPUT)),
            (MAX_OUTPUT + 1, 0, Err(tonic::Code::ResourceExhausted)),
            (0, 2 * MAX_OUTPUT, Err(tonic::Code::ResourceExhausted)),
        ] {
            let result = response(output(stdout).await, output(stderr).await, 0);
            let length = result.map(|response| response.stdout.len() as u64);
            assert_eq!(length.map_err(|status| status.code()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_attached_cri_client_that_never_reads_is_cut_off() {
        for is_read in [true, false] {
            let length = 4 * ATTACH_BUFFER as u64;
            let session = disconnect_when_stalled(Session {
                kill: None,
                stdin: None,
                stdout: Some(Box::new(tokio::io::repeat(0).take(length))),
                stderr: None,
                resize: None,
                exit: Box::pin(async { Ok(0) }),
            });
            let mut stdout = session.stdout;
            // An unread stream stays open in `stdout`, as that of a stalled client does.
            let to_read = if is_read { stdout.take() } else { None };
            let (bytes, exit) = tokio::join!(read_limited(to_read), session.exit);
            assert_eq!(exit.is_ok(), is_read);
            assert_eq!(bytes.len() as u64, if is_read { length } else { 0 });
        }
    }
}
