//! A record of every request: who asked for what, and what became of it. One `audit.k8s.io/v1` Event a line, at the level that
//! the [`policy`] gives it. Without a policy that is Metadata: bodies are never recorded, so no secret can be.
//!
//! Follows `apiserver/pkg/audit` and its log backend. A [`AuditContext`] goes with a request; however the request ends, also with the
//! client gone or the handler in panic, the trail ends in a record. Records wait in a bounded queue for the thread that writes
//! them ([`file`]); where that cannot keep up, requests wait a moment for it, and what is lost then is counted.

mod bodies;
mod event;
pub(crate) mod file;
pub(crate) mod policy;
pub(crate) mod spawn;

use crate::connection::body::{self, Body};
use crate::connection::holder::Holder;
use crate::connection::peer::Peer;
use crate::request::context::RequestContext;
use bodies::{Captured, Truncated};
use caravel_auth::UserInfo;
use caravel_exporter::prometheus::{IntCounter, IntCounterVec, Opts};
use caravel_exporter::warnings::Warning;
use caravel_exporter::{MetricsError, Registry};
use caravel_host::shares::{Permit, Pool};
use event::Event;
pub(crate) use event::Outcome;
use http::{Request, Response};
use policy::{AuditPolicy, Level, Stage, Verdict};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Records that wait for the disk.
pub(crate) const QUEUE: usize = 4_096;
/// Bytes of request and response bodies in those records.
const QUEUED_BODIES: usize = 32 << 20;
/// How long a request waits for a place in the queue before its record is lost.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long the end of the server waits for the last records.
const FLUSH: Duration = Duration::from_secs(2);

/// Where records go (`--audit-log-path` and its companions).
#[derive(Clone, Debug)]
pub struct AuditLog {
    /// The file; its directory must be there.
    pub path: PathBuf,
    /// A file that would grow beyond this is put aside first, bytes.
    pub max_bytes: u64,
    /// So many files that were put aside are kept.
    pub backups: usize,
    /// Without one, every request is recorded at level Metadata.
    pub policy: Option<Arc<AuditPolicy>>,
}

impl AuditLog {
    /// Sets the policy from the text of a policy file.
    pub fn set_policy(&mut self, text: &str) -> Result<(), String> {
        self.policy = Some(Arc::new(AuditPolicy::parse(text)?));
        Ok(())
    }
}

/// A message to the thread that writes the log.
pub(crate) enum Job {
    /// A record, and the room that its bodies take in the queue.
    Line(Vec<u8>, Vec<Permit<Holder>>),
    /// Answered when everything before it is with the kernel.
    Flush(oneshot::Sender<()>),
}

/// The queue of records. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Log {
    jobs: mpsc::Sender<Job>,
    policy: Option<Arc<AuditPolicy>>,
    /// A revoked permit's record is still written, so that another user's bodies are never dropped for a larger holder's.
    room: Pool<Holder>,
    events: IntCounter,
    errors: IntCounter,
}

impl Log {
    pub(crate) fn writer_ended(&self) -> impl Future<Output = ()> + use<> {
        let jobs = self.jobs.clone();
        async move { jobs.closed().await }
    }

    /// The queue, its other end, and the counter of what could not be written.
    pub(crate) fn new(
        registry: &Registry,
        policy: Option<Arc<AuditPolicy>>,
    ) -> Result<(Self, mpsc::Receiver<Job>, IntCounter), MetricsError> {
        let bad = MetricsError::Register;
        let events = IntCounter::new(
            "apiserver_audit_event_total",
            "Counter of audit events generated and sent to the audit backend.",
        )
        .map_err(bad)?;
        let errors = IntCounterVec::new(
            Opts::new(
                "apiserver_audit_error_total",
                "Counter of audit events that failed to be audited properly. Plugin identifies the plugin affected by the error.",
            ),
            &["plugin"],
        )
        .map_err(bad)?;
        registry.register(events.clone())?;
        registry.register(errors.clone())?;
        let errors = errors.with_label_values(&["log"]);
        let (jobs, queue) = mpsc::channel(QUEUE);
        let log = Self {
            jobs,
            policy,
            room: Pool::new(QUEUED_BODIES),
            events,
            errors: errors.clone(),
        };
        Ok((log, queue, errors))
    }

    async fn write(&self, line: Job) {
        self.events.inc();
        match self.jobs.try_send(line) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(job)) => {
                if self.jobs.send_timeout(job, PATIENCE).await.is_err() {
                    self.errors.inc();
                }
            }
            Err(mpsc::error::TrySendError::Closed(_)) => self.errors.inc(),
        }
    }

    /// For those who cannot wait: a drop.
    fn write_now(&self, line: Job) {
        self.events.inc();
        if self.jobs.try_send(line).is_err() {
            self.errors.inc();
        }
    }

    /// Waits until what was recorded so far is with the kernel, for a moment.
    pub(crate) async fn flush(&self) {
        let (done, written) = oneshot::channel();
        let flushed = async {
            if self.jobs.send(Job::Flush(done)).await.is_ok() {
                let _ = written.await;
            }
        };
        if tokio::time::timeout(FLUSH, flushed).await.is_err() {
            tracing::warn!("the last audit records were not written in time");
        }
    }
}

/// The audit event of one request. If it is dropped early, it records that the request did not complete.
pub(crate) struct AuditContext(Option<Box<Open>>);

struct Open {
    log: Log,
    event: Event,
    verdict: Verdict,
    holder: Holder,
    request: Option<Captured>,
    response: Option<Captured>,
}

impl Open {
    fn decide(&mut self, user: Option<&UserInfo>, context: &RequestContext) {
        if let Some(policy) = &self.log.policy {
            self.verdict = policy.verdict(user, &context.info);
            self.event.level = self.verdict.level;
        }
    }

    /// Whether the bodies of this level are recorded. Those of streams and of paths that are not resources never are.
    fn copies(&self, level: Level, context: &RequestContext) -> bool {
        self.verdict.level >= level && context.info.is_resource && !context.is_long_running()
    }

    /// The record of a stage, unless the policy omits it. It loses its bodies when too many wait for the disk.
    fn record(&mut self, stage: Stage) -> Option<Job> {
        if !self.verdict.records(stage) {
            return None;
        }
        let mut room = Vec::new();
        let [request, response] = [self.request.take(), self.response.take()].map(|body| {
            let json = body?.json(self.verdict.omit_managed_fields).transpose()?;
            let queued = json.and_then(|json| {
                let permit = self.log.room.take(self.holder.clone(), json.get().len());
                room.push(permit.map_err(|_| Truncated)?);
                Ok(json)
            });
            queued.map_err(|Truncated| self.event.truncated()).ok()
        });
        (self.event.request_object, self.event.response_object) = (request, response);
        Some(Job::Line(self.event.line(stage), room))
    }

    async fn write(&mut self, stage: Stage) {
        if let Some(record) = self.record(stage) {
            self.log.write(record).await;
        }
    }

    /// For a request that gets one record in all, which omitting ResponseStarted must not hide.
    async fn write_started(&mut self) {
        let stage = match self.verdict.records(Stage::ResponseStarted) {
            true => Stage::ResponseStarted,
            false => Stage::ResponseComplete,
        };
        self.write(stage).await;
    }
}

impl AuditContext {
    pub(crate) fn begin(
        log: Option<&Log>,
        context: &RequestContext,
        request: &Request<Body>,
    ) -> Self {
        Self(log.map(|log| {
            let peer = request.extensions().get::<Peer>();
            let address = peer.and_then(|peer| peer.address);
            let id = context.audit.to_str().unwrap_or_default();
            let mut event = Event::begin(id, request.uri(), request.headers(), address);
            event.about(&context.info);
            let mut open = Box::new(Open {
                log: log.clone(),
                event,
                verdict: Verdict::DEFAULT,
                holder: Holder::Server,
                request: None,
                response: None,
            });
            open.decide(None, context);
            open
        }))
    }

    /// What a create's object is called.
    pub(crate) fn created(&mut self, name: &str) {
        if let Some(open) = &mut self.0 {
            open.event.created(name);
        }
    }

    /// The user is known, and with it the policy's rule. Impersonation does not change the rule.
    pub(crate) async fn authenticated(&mut self, context: &RequestContext) {
        if let Some(open) = &mut self.0 {
            open.event.user(&context.user);
            open.holder = context.holder();
            open.decide(Some(&context.user), context);
            open.write(Stage::RequestReceived).await;
        }
    }

    pub(crate) fn copy_request(&mut self, context: &RequestContext, request: &mut Request<Body>) {
        if let Some(open) = self
            .0
            .as_mut()
            .filter(|it| it.copies(Level::Request, context))
        {
            open.request = Some(Captured::of_request(request));
        }
    }

    pub(crate) async fn copy_response(
        &mut self,
        context: &RequestContext,
        response: &mut Response<Body>,
        outcome: &Outcome,
    ) {
        if let Some(open) = &mut self.0
            && open.copies(Level::RequestResponse, context)
        {
            // The client may disconnect during the copy.
            open.event.outcome(response.status().as_u16(), outcome);
            open.response = Some(Box::pin(Captured::of_response(response)).await);
        }
    }

    /// Whom they speak for.
    pub(crate) fn impersonates(&mut self, user: &UserInfo) {
        if let Some(open) = &mut self.0 {
            open.event.impersonates(user);
        }
    }

    /// Whether they may, and why.
    pub(crate) fn decided(&mut self, allowed: bool, reason: &str) {
        if let Some(open) = &mut self.0 {
            open.event.decided(allowed, reason);
        }
    }

    pub(crate) fn annotate(&mut self, key: String, value: String) {
        if let Some(open) = &mut self.0 {
            open.event.annotations.entry(key.into()).or_insert(value);
        }
    }

    /// The request has its answer. A long one is recorded now and at its end, others now.
    pub(crate) async fn answered(
        mut self,
        response: Response<Body>,
        outcome: Outcome,
        long: bool,
    ) -> Response<Body> {
        let Some(mut open) = self.0.take() else {
            return response;
        };
        open.event.outcome(response.status().as_u16(), &outcome);
        if !long || !response.status().is_success() && response.status().as_u16() != 101 {
            let stage = match outcome {
                Outcome::Panicked => Stage::Panic,
                _ => Stage::ResponseComplete,
            };
            open.write(stage).await;
            return response;
        }
        if response.status().as_u16() == 101 {
            // The tunnel is no body of this answer; its end is not seen here.
            open.write_started().await;
            return response;
        }
        open.write(Stage::ResponseStarted).await;
        let trail = AuditContext(Some(open));
        // A long answer: its end ends the trail.
        response.map(|answer| body::keeping(answer, trail))
    }
}

impl AuditContext {
    /// The request is let in, and how it ends is not seen here: a tunnel, a call.
    pub(crate) async fn began(mut self) {
        if let Some(mut open) = self.0.take() {
            open.event.outcome(200, &Outcome::Answered);
            open.write_started().await;
        }
    }
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        if let Some(mut open) = self.0.take()
            && let Some(record) = open.record(Stage::ResponseComplete)
        {
            open.log.write_now(record);
        }
    }
}

/// The thread's other end, made with the server and run until it goes.
pub(crate) fn open<E: From<caravel_exporter::MetricsError>>(
    log: &AuditLog,
    registry: &Registry,
    unwritable: impl FnOnce(std::io::Error) -> E,
) -> Result<(Log, Writer), E> {
    let file = file::Rotating::open(log).map_err(unwritable)?;
    let (log, queue, errors) = Log::new(registry, log.policy.clone())?;
    Ok((
        log,
        Writer {
            queue,
            file,
            errors,
            warning: None,
        },
    ))
}

/// Writes what comes, until all senders are gone. Blocks: it wants a thread of its own.
pub(crate) struct Writer {
    queue: mpsc::Receiver<Job>,
    file: file::Rotating,
    errors: IntCounter,
    warning: Option<Warning>,
}

impl Writer {
    pub(crate) fn run(mut self) {
        let mut batch = Vec::new();
        while self.queue.blocking_recv_many(&mut batch, 256) > 0 {
            let mut flushed = Vec::new();
            let failures = self.errors.get();
            for job in batch.drain(..) {
                match job {
                    Job::Line(line, _room) => self.write(&line),
                    Job::Flush(done) => flushed.push(done),
                }
            }
            self.flush();
            self.warning.take_if(|_| self.errors.get() == failures);
            for done in flushed {
                let _ = done.send(());
            }
        }
    }

    fn write(&mut self, line: &[u8]) {
        if let Err(error) = self.file.write(line) {
            self.errors.inc();
            tracing::error!(%error, path = %self.file.path().display(), "write an audit record");
            self.warn(&error);
        }
    }

    fn flush(&mut self) {
        if let Err(error) = self.file.flush() {
            self.errors.inc();
            tracing::error!(%error, path = %self.file.path().display(), "write audit records");
            self.warn(&error);
        }
    }

    fn warn(&mut self, error: &std::io::Error) {
        let message = format!(
            "the audit log {} cannot be written: {error}",
            self.file.path().display()
        );
        self.warning = Some(Warning::problem(
            message,
            "free space there, or change audit-log-path",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_users_queued_audit_bodies_do_not_truncate_anothers() {
        let store = caravel_store::Store::memory().await.unwrap();
        let (log, _queue, _) = Log::new(&Registry::new(), None).unwrap();
        let record = async |user: &str| {
            let json = format!(r#"{{"text":"{}"}}"#, "x".repeat(250_000));
            let request =
                Request::post("/api/v1/namespaces").header("content-type", "application/json");
            let mut request = request.body(body::full(json)).unwrap();
            let mut context = RequestContext::new(&store, &request);
            context.user = UserInfo::new(user, &[]);
            let mut trail = AuditContext::begin(Some(&log), &context, &request);
            trail.authenticated(&context).await;
            let mut open = trail.0.take().unwrap();
            open.request = Some(Captured::of_request(&mut request));
            body::read(request.into_body()).await.unwrap();
            let record = open.record(Stage::ResponseComplete);
            open.event.request_object.is_some().then_some(record)
        };
        let mut queued = Vec::new();
        while let Some(record) = record("greedy").await {
            queued.push(record);
        }
        assert_eq!(queued.len(), QUEUED_BODIES / 250_011);
        assert!(record("other").await.is_some());
    }
}
