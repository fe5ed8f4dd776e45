//! `/volumeJobs`: runs a volume's backup, its restore, or one step of its move to another node (ADR
//! 92). The control plane's leader sends these jobs. Only a server may call this path: permission
//! for `nodes/proxy` is not enough.
//!
//! The request's body is the job as a line of JSON, followed by a tar archive if the job imports a
//! volume. The response is a [`Report`] on each line, or the archive if the job exports a volume.
//! Each job runs on a thread, and a task copies the request's archive to that thread. The job and
//! the task are cancelled when the response is dropped.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use caravel_backup::job::{Job, MAX_LINE, Outcome, Report, Work};
use caravel_node_backup::{Control, JobError, Node};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::task::AbortOnDropHandle;

use crate::auth::identity::Caller;
use crate::endpoints::upgrade::delegating_user;
use crate::message::{Body, RequestBody, text};
use crate::state::State;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How often progress is reported. The reports also tell the leader that this node is alive.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Cancels a job when dropped.
struct CancelOnDrop(Arc<Control>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

pub(crate) async fn serve(
    state: &Arc<State>,
    caller: &Caller,
    request: Request<RequestBody>,
) -> Response<Body> {
    // Only a control plane server may call. Such a server is in `system:masters`, and names in a
    // header the user on whose behalf it calls.
    if delegating_user(caller, request.headers()).is_none() {
        return text(StatusCode::FORBIDDEN, "only a server may use this path");
    }
    match start(state, request.into_body()).await {
        Ok(chunks) => Response::new(StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync()),
        Err(error) => text(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}

/// Resumes the pods that were left paused when the daemon last stopped.
pub(crate) async fn recover(state: Arc<State>) {
    caravel_host::blocking(|| state.volume_jobs.recover(&node(&state)));
}

fn node(state: &State) -> Node {
    Node {
        data_dir: state.paths.data.clone(),
        kubelet_dir: state.paths.kubelet.clone(),
        run_dir: state.paths.run.clone(),
        cgroup_parent: state.paths.cgroup_parent.clone(),
        disk_reserve: state.paths.disk_reserve.clone(),
        pods: state.pods.clone(),
    }
}

/// Reads the job from the request's first line, starts it, and returns the response's body. The
/// archive passes through a pipe, whose direction depends on the job:
///
/// ```text
/// export      job's thread -> pipe -> response
/// any other   request -> `feeder` task -> pipe -> job's thread -> reports -> response
/// ```
async fn start(
    state: &Arc<State>,
    body: RequestBody,
) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    let mut body = StreamReader::new(body.map_err(io::Error::other).into_data_stream());
    let mut line = Vec::new();
    timeout(
        REQUEST_TIMEOUT,
        (&mut body)
            .take(MAX_LINE as u64)
            .read_until(b'\n', &mut line),
    )
    .await??;
    let job: Job = serde_json::from_slice(&line)?;
    // The leader dials a node by its address, which may now belong to another node: this one.
    if job.node != state.node {
        return Err(io::Error::other(format!(
            "its address belongs to the node {}",
            state.node
        )));
    }
    let (reader, writer) = io::pipe()?;
    if matches!(job.work, Work::Export) {
        let archive =
            ReaderStream::with_capacity(pipe::Receiver::from_owned_fd(reader.into())?, 1 << 16);
        let running = spawn(state, job, writer.into())?;
        // The closure keeps `running` alive, so that the job is not cancelled until the response is
        // dropped.
        return Ok(archive.inspect(move |_| _ = &running).boxed());
    }
    let mut writer = pipe::Sender::from_owned_fd(writer.into())?;
    let (guard, receiver) = spawn(state, job, reader.into())?;
    let feeder = AbortOnDropHandle::new(caravel_host::spawn(async move {
        let _ = tokio::io::copy_buf(&mut body, &mut writer).await;
        drop(writer);
        // Drain the rest of the body. Closing a connection with unread data resets it, and the
        // job's result would be lost.
        tokio::io::copy_buf(&mut body, &mut tokio::io::sink()).await
    }));
    let reporter = Reporter {
        guard,
        final_reports: Some(receiver),
        feeder,
    };
    Ok(stream::unfold(reporter, Reporter::next_chunk).boxed())
}

/// Produces the response of a job that is not an export. Dropping it cancels the job and `feeder`.
struct Reporter {
    guard: CancelOnDrop,
    /// This is `None` once the final reports have been sent.
    final_reports: Option<oneshot::Receiver<Vec<Report>>>,
    feeder: AbortOnDropHandle<io::Result<u64>>,
}

impl Reporter {
    /// Returns either a progress report or the job's final reports, as lines of JSON. Returns
    /// `None` at the end of the response.
    async fn next_chunk(mut self) -> Option<(io::Result<Bytes>, Self)> {
        let Some(receiver) = &mut self.final_reports else {
            // Let `feeder` drain the request before the response ends.
            let _ = timeout(REQUEST_TIMEOUT, self.feeder).await;
            return None;
        };
        let received = timeout(REPORT_INTERVAL, receiver).await;
        let reports = match received {
            Ok(Ok(reports)) => {
                self.final_reports = None;
                reports
            }
            Ok(Err(_cancelled)) => return None,
            Err(_still_running) => vec![Report::Progress(self.guard.0.progress())],
        };
        let mut lines = String::new();
        for report in reports {
            lines += &(serde_json::to_string(&report).ok()? + "\n");
        }
        Some((Ok(lines.into()), self))
    }
}

/// Starts the job's thread. Returns the guard that cancels the job, and the receiver of the job's
/// final reports. A cancelled job reports no result, so the leader retries it.
fn spawn(
    state: &Arc<State>,
    job: Job,
    archive: OwnedFd,
) -> io::Result<(CancelOnDrop, oneshot::Receiver<Vec<Report>>)> {
    let control = Arc::<Control>::default();
    let guard = CancelOnDrop(control.clone());
    let (sender, receiver) = oneshot::channel();
    let state = state.clone();
    caravel_host::spawn_thread("volume-job", move || {
        let result = state
            .volume_jobs
            .run(&node(&state), &job, archive, &control);
        match &result {
            Ok(_) => {}
            Err(JobError::Cancelled) => return,
            Err(error) => {
                tracing::warn!(volume = job.volume.name, %error, "a backup, restore or move failed");
            }
        }
        let _ = sender.send(final_reports(result, job.work.expects_checks()));
    })?;
    Ok((guard, receiver))
}

/// Builds the final reports of a job. `expects_checks` is false if the leader may be of release
/// 0.5.0, which does not know that backup repositories are checked for damage. Such a leader cannot
/// parse `Report::Damaged` or `Outcome::Current`, so the first is omitted and the second is sent as
/// `Outcome::Unchanged`.
fn final_reports(result: Result<Outcome, JobError>, expects_checks: bool) -> Vec<Report> {
    match result {
        Ok(Outcome::Current { backup, .. }) if !expects_checks => {
            vec![Report::Done(Outcome::Unchanged(backup))]
        }
        Ok(outcome) => vec![Report::Done(outcome)],
        Err(error) if expects_checks && error.is_damage() => {
            vec![Report::Damaged, Report::Failed(error.to_string())]
        }
        Err(error) => vec![Report::Failed(error.to_string())],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::Fixture;

    #[test]
    fn an_old_leader_gets_only_the_reports_that_it_can_parse() {
        let current = || {
            let backup = r#"{"id": "", "volume": "", "time": "2027-01-01T00:00:00Z", "bytes": 0, "pauseMs": 0}"#;
            Ok(Outcome::Current {
                backup: serde_json::from_str(backup).unwrap(),
                warning: None,
            })
        };
        for (result, expects_checks, expected) in [
            (current(), true, "[Done(Current"),
            (current(), false, "[Done(Unchanged"),
            (Err(JobError::Incomplete), true, "[Damaged, Failed"),
            (Err(JobError::Incomplete), false, "[Failed"),
            (Err(JobError::InUse), true, "[Failed"),
        ] {
            let reports = format!("{:?}", final_reports(result, expects_checks));
            assert!(reports.starts_with(expected), "{reports}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_gets_the_configured_disk_reserve() {
        let fixture = Fixture::start(&[]).await;
        let reserve = node(&fixture.state).disk_reserve;
        assert!(Arc::ptr_eq(&reserve, &fixture.state.paths.disk_reserve));
    }
}
