//! Attaches to a container: connects to the socket of its shim (its supervising process), and
//! presents that connection as stdin, stdout and stderr. `Shims` is the container runtime that runs
//! one shim for each container.

use std::io;

use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

use super::Shims;
use super::background::{self, RelayEnds};
use crate::disk::paths::{self, read_json};
use crate::host::socket_path::SocketPath;
use crate::runtime::{Input, RuntimeError, Session};
use crate::shim::protocol;
use crate::spec::ContainerSpec;

/// The bytes that are buffered between the shim and a caller that does not read.
const BUFFER: usize = 64 * 1024;

impl Shims {
    pub(super) async fn attach_session(
        &self,
        id: &str,
        wants_stdin: bool,
    ) -> Result<Session, RuntimeError> {
        let dir = self.directory(id)?;
        let spec: Option<ContainerSpec> = read_json(&dir.join(paths::SPEC))
            .map_err(RuntimeError::io(format!("reading container {id}")))?;
        let spec = spec.ok_or_else(|| RuntimeError::NoContainer(id.to_owned()))?;
        let connect = async {
            let path = SocketPath::of(&dir.join(paths::SOCKET))?;
            UnixStream::connect(&path).await
        };
        let mut socket = connect.await.map_err(|source| match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                RuntimeError::NotRunning(id.to_owned())
            }
            _ => RuntimeError::Io {
                what: format!("connecting to the shim of container {id}"),
                source,
            },
        })?;
        let has_stdin = wants_stdin && spec.stdin;
        socket
            .write_all(&protocol::frame(protocol::ATTACH, &[u8::from(has_stdin)]))
            .await
            .map_err(RuntimeError::io("attaching"))?;
        // A background task relays between the socket and these pipes. It gets the `*_end` halves.
        let (input, input_end) = tokio::io::duplex(BUFFER);
        let (stdout, stdout_end) = tokio::io::duplex(BUFFER);
        let (stderr, stderr_end) = tokio::io::duplex(BUFFER);
        let (resize, sizes) = mpsc::channel(4);
        let (exit, exit_code) = oneshot::channel();
        background::spawn_relay(
            socket,
            RelayEnds {
                stdin: has_stdin.then_some(input_end),
                // Without `stdinOnce`, or with a terminal, the container's stdin stays open. The
                // end of the client's input then only detaches the client.
                detaches_on_eof: has_stdin && (!spec.stdin_once || spec.tty),
                resize: sizes,
                stdout: stdout_end,
                stderr: stderr_end,
                exit,
            },
        );
        Ok(Session {
            kill: None,
            stdin: has_stdin.then(|| Box::new(input) as Input),
            stdout: Some(Box::new(stdout)),
            stderr: if spec.tty {
                None
            } else {
                Some(Box::new(stderr))
            },
            resize: spec.tty.then_some(resize),
            exit: Box::pin(async move {
                exit_code.await.unwrap_or_else(|_| {
                    Err(RuntimeError::Refused("the attached session ended".into()))
                })
            }),
        })
    }
}
