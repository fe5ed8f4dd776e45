//! The audit log. Each line is an `audit.k8s.io/v1` Event, at the level that the [`policy`] selects
//! for the request. Without a policy the level is Metadata, which records no bodies and therefore
//! no secrets.
//!
//! Follows `apiserver/pkg/audit` and its log backend. An [`AuditContext`] accompanies each request,
//! and writes a *record*, which is one line of the log. It does so even if the client disconnects
//! or the handler panics. Records wait in a bounded queue for the thread that writes them
//! ([`file`]). If the queue is full, a request waits briefly; after that its record is dropped and
//! counted.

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
use policy::{AuditPolicy, AuditPolicyError, Level, Stage, Verdict};
use serde_json::value::RawValue;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The most records that wait to be written.
pub(crate) const MAX_QUEUED_RECORDS: usize = 4_096;
/// The most bytes of request and response bodies in all queued records.
const MAX_QUEUED_BODY_BYTES: usize = 32 << 20;
/// How long a request waits for space in the queue before its record is dropped.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shutdown waits for the last records to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of the audit log (`--audit-log-path` and the related flags).
#[derive(Clone, Debug)]
pub struct AuditLog {
    /// The log file. Its directory must exist.
    pub path: PathBuf,
    /// The file is rotated before it would exceed this many bytes.
    pub max_bytes: u64,
    /// The number of rotated files that are kept.
    pub backups: usize,
    /// The audit policy. Without one, every request is recorded at level Metadata.
    pub policy: Option<Arc<AuditPolicy>>,
}

impl AuditLog {
    /// Sets the policy from the text of a policy file.
    pub fn set_policy(&mut self, text: &str) -> Result<(), AuditPolicyError> {
        self.policy = Some(Arc::new(AuditPolicy::parse(text)?));
        Ok(())
    }
}

/// A message to the thread that writes the log.
pub(crate) enum Job {
    /// A serialized record, and permits that count its bodies against `MAX_QUEUED_BODY_BYTES`
    /// until the record is written.
    Line(Vec<u8>, Vec<Permit<Holder>>),
    /// Asks the thread to signal on this channel once it has written all earlier records to the
    /// kernel.
    Flush(oneshot::Sender<()>),
}

/// The queue of records. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Log {
    jobs: mpsc::Sender<Job>,
    policy: Option<Arc<AuditPolicy>>,
    /// Limits the bytes of bodies in queued records. When the pool is full, the `Holder` (a user or
    /// namespace) with the most bytes gets no more bodies recorded. The limit is soft: if the pool
    /// revokes a permit in favour of another holder, the queued record still keeps its body.
    body_bytes: Pool<Holder>,
    events: IntCounter,
    errors: IntCounter,
}

impl Log {
    /// Completes when the thread that writes the log has exited.
    pub(crate) fn writer_ended(&self) -> impl Future<Output = ()> + use<> {
        let jobs = self.jobs.clone();
        async move { jobs.closed().await }
    }

    /// Returns the log, the receiving end of its queue, and the counter of records that could not be written.
    pub(crate) fn new(
        registry: &Registry,
        policy: Option<Arc<AuditPolicy>>,
    ) -> Result<(Self, mpsc::Receiver<Job>, IntCounter), MetricsError> {
        let register_error = MetricsError::Register;
        let events = IntCounter::new(
            "apiserver_audit_event_total",
            "Counter of audit events generated and sent to the audit backend.",
        )
        .map_err(register_error)?;
        let errors = IntCounterVec::new(
            Opts::new(
                "apiserver_audit_error_total",
                "Counter of audit events that failed to be audited properly. Plugin identifies the plugin affected by the error.",
            ),
            &["plugin"],
        )
        .map_err(register_error)?;
        registry.register(events.clone())?;
        registry.register(errors.clone())?;
        let errors = errors.with_label_values(&["log"]);
        let (jobs, queue) = mpsc::channel(MAX_QUEUED_RECORDS);
        let log = Self {
            jobs,
            policy,
            body_bytes: Pool::new(MAX_QUEUED_BODY_BYTES),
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
                if self.jobs.send_timeout(job, QUEUE_TIMEOUT).await.is_err() {
                    self.errors.inc();
                }
            }
            Err(mpsc::error::TrySendError::Closed(_)) => self.errors.inc(),
        }
    }

    /// Queues a record without waiting, for use in `Drop`.
    fn write_now(&self, line: Job) {
        self.events.inc();
        if self.jobs.try_send(line).is_err() {
            self.errors.inc();
        }
    }

    /// Waits up to [`FLUSH_TIMEOUT`] until all queued records have been written to the kernel.
    pub(crate) async fn flush(&self) {
        let (done, written) = oneshot::channel();
        let flushed = async {
            if self.jobs.send(Job::Flush(done)).await.is_ok() {
                let _ = written.await;
            }
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, flushed).await.is_err() {
            tracing::warn!("the last audit records were not written in time");
        }
    }
}

/// The audit event of one request. It holds `None` if auditing is disabled. If the context is
/// dropped before the response is ready, it records that the request did not complete.
///
/// The handler chain fills the event in, and these steps write a record, unless the policy omits
/// their stage:
///
/// ```text
/// step             ordinary request  watch             upgraded connection
/// authenticated    RequestReceived   RequestReceived   RequestReceived
/// record_response  ResponseComplete  ResponseStarted   ResponseStarted
/// drop             -                 ResponseComplete  -
/// ```
pub(crate) struct AuditContext(Option<Box<PendingEvent>>);

struct PendingEvent {
    log: Log,
    event: Event,
    /// The policy's decision for this request: the level, and the stages and fields to omit.
    verdict: Verdict,
    holder: Holder,
    /// The copies of the request's and the response's body, if the level records them.
    request: Option<Captured>,
    response: Option<Captured>,
}

impl PendingEvent {
    /// Applies the policy's rule for this user and request.
    fn apply_policy(&mut self, user: Option<&UserInfo>, context: &RequestContext) {
        if let Some(policy) = &self.log.policy {
            self.verdict = policy.verdict(user, &context.info);
            self.event.level = self.verdict.level;
        }
    }

    /// Whether the policy records bodies at `level`: `Request` for the request's body, and
    /// `RequestResponse` for the response's. Long-running and non-resource requests record none.
    fn records_body(&self, level: Level, context: &RequestContext) -> bool {
        self.verdict.level >= level && context.info.is_resource && !context.is_long_running()
    }

    /// Builds the log line of a stage, unless the policy omits that stage. The bodies are left out
    /// if too many bytes of bodies are already queued.
    fn record(&mut self, stage: Stage) -> Option<Job> {
        if !self.verdict.records(stage) {
            return None;
        }
        let mut permits = Vec::new();
        let (request, response) = (self.request.take(), self.response.take());
        self.event.request_object = self.body_json(request, &mut permits);
        self.event.response_object = self.body_json(response, &mut permits);
        Some(Job::Line(self.event.line(stage), permits))
    }

    /// Returns a body as JSON, and adds the permit for its bytes to `permits`.
    ///
    /// A body that was not captured, or is empty, is simply absent from the record. A body that is
    /// too large, is undecodable or gets no permit is left out too, but then the event is annotated
    /// as truncated.
    fn body_json(
        &mut self,
        captured: Option<Captured>,
        permits: &mut Vec<Permit<Holder>>,
    ) -> Option<Box<RawValue>> {
        let json = match captured?.json(self.verdict.omit_managed_fields) {
            Ok(Some(json)) => json,
            Ok(None) => return None,
            Err(Truncated) => {
                self.event.mark_truncated();
                return None;
            }
        };
        let Ok(permit) = self
            .log
            .body_bytes
            .take(self.holder.clone(), json.get().len())
        else {
            self.event.mark_truncated();
            return None;
        };
        permits.push(permit);
        Some(json)
    }

    async fn write(&mut self, stage: Stage) {
        if let Some(record) = self.record(stage) {
            self.log.write(record).await;
        }
    }

    /// Writes the final record of an upgraded connection or a gRPC call, at the stage
    /// ResponseStarted. If the policy omits that stage, the record has the stage ResponseComplete
    /// instead.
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
            let audit_id = context.audit_id.to_str().unwrap_or_default();
            let mut event = Event::begin(audit_id, request.uri(), request.headers(), address);
            event.set_verb_and_object(&context.info);
            let mut pending = Box::new(PendingEvent {
                log: log.clone(),
                event,
                verdict: Verdict::DEFAULT,
                holder: Holder::Server,
                request: None,
                response: None,
            });
            // The user is not known yet. `authenticated` applies the policy again, with the user.
            pending.apply_policy(None, context);
            pending
        }))
    }

    /// Adds the name of the created object to the event.
    pub(crate) fn created(&mut self, name: &str) {
        if let Some(pending) = &mut self.0 {
            pending.event.created(name);
        }
    }

    /// Records the authenticated user, and selects the policy's rule for that user. Impersonation does not change the rule.
    pub(crate) async fn authenticated(&mut self, context: &RequestContext) {
        if let Some(pending) = &mut self.0 {
            pending.event.set_user(&context.user);
            pending.holder = context.holder();
            pending.apply_policy(Some(&context.user), context);
            pending.write(Stage::RequestReceived).await;
        }
    }

    /// Starts to capture the request's body, if the policy records it.
    pub(crate) fn copy_request(&mut self, context: &RequestContext, request: &mut Request<Body>) {
        if let Some(pending) = self
            .0
            .as_mut()
            .filter(|pending| pending.records_body(Level::Request, context))
        {
            pending.request = Some(Captured::of_request(request));
        }
    }

    pub(crate) fn copies_response(&self, context: &RequestContext) -> bool {
        let pending = self.0.as_ref();
        pending.is_some_and(|pending| pending.records_body(Level::RequestResponse, context))
    }

    pub(crate) async fn copy_response(
        &mut self,
        context: &RequestContext,
        response: &mut Response<Body>,
        outcome: &Outcome,
    ) {
        if let Some(pending) = &mut self.0
            && pending.records_body(Level::RequestResponse, context)
        {
            // The status is recorded first, because the client may disconnect during the copy.
            pending
                .event
                .set_outcome(response.status().as_u16(), outcome);
            pending.response = Some(Box::pin(Captured::of_response(response)).await);
        }
    }

    /// Adds the impersonated user to the event.
    pub(crate) fn impersonates(&mut self, user: &UserInfo) {
        if let Some(pending) = &mut self.0 {
            pending.event.impersonates(user);
        }
    }

    /// Adds the authorizer's decision and its reason to the event.
    pub(crate) fn record_decision(&mut self, allowed: bool, reason: &str) {
        if let Some(pending) = &mut self.0 {
            pending.event.record_decision(allowed, reason);
        }
    }

    pub(crate) fn annotate(&mut self, key: String, value: String) {
        if let Some(pending) = &mut self.0 {
            pending.event.annotations.entry(key.into()).or_insert(value);
        }
    }

    /// Records the response. A long-running request, such as a watch, gets a second record when the
    /// response's body ends.
    pub(crate) async fn record_response(
        mut self,
        response: Response<Body>,
        outcome: Outcome,
        is_long_running: bool,
    ) -> Response<Body> {
        let Some(mut pending) = self.0.take() else {
            return response;
        };
        pending
            .event
            .set_outcome(response.status().as_u16(), &outcome);
        let is_upgrade = response.status().as_u16() == 101;
        // A long-running request that has failed is over, like an ordinary request.
        let stays_open = is_long_running && (response.status().is_success() || is_upgrade);
        if !stays_open {
            let stage = match outcome {
                Outcome::Panicked => Stage::Panic,
                _ => Stage::ResponseComplete,
            };
            pending.write(stage).await;
            return response;
        }
        if is_upgrade {
            // An upgraded connection has no response body, so its end cannot be observed here.
            pending.write_started().await;
            return response;
        }
        pending.write(Stage::ResponseStarted).await;
        let audit = AuditContext(Some(pending));
        // Dropping the body drops the context, which writes the final record.
        response.map(|sent| body::with_guard(sent, audit))
    }
}

impl AuditContext {
    /// Records that the server accepted a gRPC call, or a node's request to open a tunnel. There is
    /// no later record, because the end of the call cannot be observed here.
    pub(crate) async fn record_call_start(mut self) {
        if let Some(mut pending) = self.0.take() {
            pending.event.set_outcome(200, &Outcome::Responded);
            pending.write_started().await;
        }
    }
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        if let Some(mut pending) = self.0.take()
            && let Some(record) = pending.record(Stage::ResponseComplete)
        {
            pending.log.write_now(record);
        }
    }
}

/// Opens the log file. Returns the [`Log`] in which requests queue their records, and the
/// [`Writer`] that must be run to drain that queue.
pub(crate) fn open<E: From<caravel_exporter::MetricsError>>(
    settings: &AuditLog,
    registry: &Registry,
    unwritable: impl FnOnce(std::io::Error) -> E,
) -> Result<(Log, Writer), E> {
    let file = file::Rotating::open(settings).map_err(unwritable)?;
    let (log, queue, errors) = Log::new(registry, settings.policy.clone())?;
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

/// Writes queued records until all senders are dropped. It blocks, so it needs a thread of its own.
pub(crate) struct Writer {
    queue: mpsc::Receiver<Job>,
    file: file::Rotating,
    errors: IntCounter,
    /// The warning to the operator that the log cannot be written. It shows until it is dropped.
    warning: Option<Warning>,
}

impl Writer {
    pub(crate) fn run(mut self) {
        let mut batch = Vec::new();
        while self.queue.blocking_recv_many(&mut batch, 256) > 0 {
            let mut flush_requests = Vec::new();
            let errors_before = self.errors.get();
            for job in batch.drain(..) {
                match job {
                    Job::Line(line, _permits) => self.write(&line),
                    Job::Flush(done) => flush_requests.push(done),
                }
            }
            self.flush();
            // Withdraw the warning if the whole batch was written without an error.
            if self.errors.get() == errors_before {
                self.warning = None;
            }
            for done in flush_requests {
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

    /// After one user has filled the pool for bodies, another user's record still has its body.
    #[tokio::test]
    async fn one_users_audit_backlog_does_not_drop_bodies_from_other_users_records() {
        let store = caravel_store::Store::memory().await.unwrap();
        let (log, _queue, _) = Log::new(&Registry::new(), None).unwrap();
        // Returns the record of one request, or `None` if its body was left out.
        let record = async |user: &str| {
            let json = format!(r#"{{"text":"{}"}}"#, "x".repeat(250_000));
            let request =
                Request::post("/api/v1/namespaces").header("content-type", "application/json");
            let mut request = request.body(body::full(json)).unwrap();
            let mut context = RequestContext::new(&store, &request);
            context.user = UserInfo::new(user, &[]);
            let mut audit = AuditContext::begin(Some(&log), &context, &request);
            audit.authenticated(&context).await;
            let mut pending = audit.0.take().unwrap();
            pending.request = Some(Captured::of_request(&mut request));
            body::read(request.into_body()).await.unwrap();
            let record = pending.record(Stage::ResponseComplete);
            pending.event.request_object.is_some().then_some(record)
        };
        let mut queued = Vec::new();
        while let Some(record) = record("greedy").await {
            queued.push(record);
        }
        // Each body has 250,011 bytes, including the JSON around the text.
        assert_eq!(queued.len(), MAX_QUEUED_BODY_BYTES / 250_011);
        assert!(record("other").await.is_some());
    }
}
