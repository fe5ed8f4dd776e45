//! Launches the container in a short-lived child, the *launcher*, so that the long-lived shim that
//! supervises the container keeps none of the memory or namespaces that a launch needs.
//!
//! The shim is a subreaper, so the container becomes the shim's child when the launcher exits.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};

use nix::sys::signal::Signal;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, fork};

use super::launch::{Failure, Launched, Streams};
use crate::host::{allocator, fds};

/// The first byte of an error message tells the kind of [`Failure`].
const CREATE_FAILURE: char = 'c';
const START_FAILURE: char = 's';

/// Runs `launch` in a forked child, and returns its result.
pub fn in_child(launch: impl FnOnce() -> Result<Launched, Failure>) -> Result<Launched, Failure> {
    let failed = |error: io::Error| format!("failed to run the launcher: {error}");
    let (ours, theirs) = fds::message_pair().map_err(failed)?;
    // SAFETY: this process has one thread.
    match unsafe { fork() }.map_err(|errno| failed(errno.into()))? {
        ForkResult::Child => {
            // The daemon kills a shim that takes too long, and the launcher must die with the shim.
            let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
            // With the shim's allocator settings, a launch would cause many page faults.
            allocator::keep_freed_pages();
            let sent = send(&theirs, &launch());
            // SAFETY: ends the child without running its parent's destructors.
            unsafe { libc::_exit(i32::from(sent.is_err())) }
        }
        ForkResult::Parent { child } => {
            // Wait for the child, not for the socket to close, because a container that was never started holds a copy of the socket.
            let status = waitpid(child, None).map_err(|errno| failed(errno.into()))?;
            fds::set_nonblocking(&ours).map_err(failed)?;
            let message = fds::receive(&ours);
            let (payload, streams) =
                message.map_err(|_| format!("the launcher exited without a report: {status:?}"))?;
            decode(&payload, streams)
        }
    }
}

/// Sends the description of the container's process with its stream descriptors, or an error
/// message without descriptors.
fn send(socket: &OwnedFd, result: &Result<Launched, Failure>) -> io::Result<()> {
    match result {
        Ok(Launched { process, streams }) => {
            let all = [
                &streams.terminal,
                &streams.stdout,
                &streams.stderr,
                &streams.stdin,
            ];
            let descriptors: Vec<RawFd> =
                all.into_iter().flatten().map(|fd| fd.as_raw_fd()).collect();
            fds::send(socket, &serde_json::to_vec(process)?, &descriptors)
        }
        Err(failure) => {
            let text = match failure {
                Failure::Create(message) => format!("{CREATE_FAILURE}{message}"),
                Failure::Start(message) => format!("{START_FAILURE}{message}"),
            };
            fds::send(
                socket,
                &text.as_bytes()[..text.len().min(fds::MAX_PAYLOAD)],
                &[],
            )
        }
    }
}

fn decode(payload: &[u8], descriptors: Vec<OwnedFd>) -> Result<Launched, Failure> {
    let mut descriptors = descriptors.into_iter();
    // A failure has no descriptors, a container with a terminal has one, and any other has more.
    let streams = match descriptors.len() {
        0 => {
            let text = String::from_utf8_lossy(payload);
            return Err(match text.strip_prefix(CREATE_FAILURE) {
                Some(message) => Failure::Create(message.to_owned()),
                None => text.strip_prefix(START_FAILURE).unwrap_or(&text).into(),
            });
        }
        1 => Streams {
            terminal: descriptors.next(),
            ..Streams::default()
        },
        _ => Streams {
            stdout: descriptors.next(),
            stderr: descriptors.next(),
            stdin: descriptors.next(),
            terminal: None,
        },
    };
    let process = serde_json::from_slice(payload).map_err(|error| error.to_string())?;
    Ok(Launched { process, streams })
}
