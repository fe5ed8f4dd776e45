//! The audit log. Each line is an `audit.k8s.io/v1` Event, at the level that the [`policy`] selects
//! for the request. Without a policy the level is Metadata, which records no bodies and therefore
//! no secrets.
//!
//! Follows `apiserver/pkg/audit` and its log backend. An [`AuditContext`] accompanies each request,
//! and writes a *record*, which is one line of the log. It does so even if the client disconnects
//! or the handler panics. Records wait in a queue for the thread that writes them ([`file`]).
//!
//! While the queue is full, requests wait before they run, and are refused if that takes too long.
//! The records of a request that runs are always queued, so open requests bound the excess.

mod bodies;
mod event;
pub(crate) mod file;
pub(crate) mod policy;
pub(crate) mod spawn;

use crate::connection::body::{self, Body};
use crate::connection::holder::Holder;
use crate::connection::peer::Peer;
use crate::connection::retry_after::too_many_requests;
use crate::request::context::RequestContext;
use bodies::{Captured, Truncated};
use caravel_api::ApiError;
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
use tokio::sync::{mpsc, oneshot, watch};

/// The queue is full while this many records wait to be written.
pub(crate) const MAX_QUEUED_RECORDS: usize = 4_096;
/// The most bytes of request and response bodies in all queued records.
const MAX_QUEUED_BODY_BYTES: usize = 32 << 20;
/// How long a request waits for space in the queue before it is refused.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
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
    jobs: mpsc::UnboundedSender<Job>,
    /// The number of records in `jobs`.
    queued: watch::Sender<usize>,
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
    ) -> Result<(Self, mpsc::UnboundedReceiver<Job>, IntCounter), MetricsError> {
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
        let (jobs, queue) = mpsc::unbounded_channel();
        let log = Self {
            jobs,
            queued: watch::Sender::new(0),
            policy,
            body_bytes: Pool::new(MAX_QUEUED_BODY_BYTES),
            events,
            errors: errors.clone(),
        };
        Ok((log, queue, errors))
    }

    fn has_room(&self) -> bool {
        *self.queued.borrow() < MAX_QUEUED_RECORDS
    }

    /// Waits up to [`QUEUE_TIMEOUT`] until the queue is not full. Returns whether it has room.
    async fn wait_for_room(&self) -> bool {
        if self.has_room() {
            return true;
        }
        let mut queued = self.queued.subscribe();
        let room = queued.wait_for(|queued| *queued < MAX_QUEUED_RECORDS);
        Box::pin(tokio::time::timeout(QUEUE_TIMEOUT, room))
            .await
            .is_ok()
    }

    /// Queues a record. That of a request which has not run is dropped if the queue is full.
    fn write(&self, line: Job, may_have_run: bool) {
        self.events.inc();
        if !may_have_run && !self.has_room() {
            return self.errors.inc();
        }
        self.queued.send_modify(|queued| *queued += 1);
        if self.jobs.send(line).is_err() {
            self.errors.inc();
        }
    }

    /// Waits up to [`FLUSH_TIMEOUT`] until all queued records have been written to the kernel.
    pub(crate) async fn flush(&self) {
        let (done, written) = oneshot::channel();
        let flushed = async {
            if self.jobs.send(Job::Flush(done)).is_ok() {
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
    /// Whether the queue had room when the request waited for it. It is `None` before that wait.
    had_room: Option<bool>,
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

    /// Waits once for room in the queue, unless the policy records nothing of this request. Returns
    /// whether the request may run.
    async fn wait_for_room(&mut self) -> bool {
        if self.verdict.level != Level::None && self.had_room.is_none() {
            self.had_room = Some(self.log.wait_for_room().await);
        }
        self.had_room != Some(false)
    }

    async fn write(&mut self, stage: Stage) {
        // Only a request that has failed before or in authentication has not waited yet.
        self.wait_for_room().await;
        self.write_now(stage);
    }

    fn write_now(&mut self, stage: Stage) {
        if let Some(record) = self.record(stage) {
            self.log.write(record, self.had_room == Some(true));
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
                had_room: None,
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
    ///
    /// # Errors
    /// 429 if the queue stays full. The request must then not run.
    pub(crate) async fn authenticated(&mut self, context: &RequestContext) -> Result<(), ApiError> {
        if let Some(pending) = &mut self.0 {
            pending.event.set_user(&context.user);
            pending.holder = context.holder();
            pending.apply_policy(Some(&context.user), context);
            if !pending.wait_for_room().await {
                let mut error = too_many_requests(1);
                error.message = "the audit log's disk is too slow to record this request".into();
                return Err(error);
            }
            pending.write_now(Stage::RequestReceived);
        }
        Ok(())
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
    /// Records that a gRPC call has responded without an error. There is no later record, although
    /// a stream may go on.
    pub(crate) async fn record_call_start(mut self) {
        if let Some(mut pending) = self.0.take() {
            pending.event.set_outcome(200, &Outcome::Responded);
            pending.write_started().await;
        }
    }
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        if let Some(mut pending) = self.0.take() {
            pending.write_now(Stage::ResponseComplete);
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
    let queued = log.queued.clone();
    Ok((
        log,
        Writer {
            queue,
            queued,
            file,
            errors,
            warning: None,
        },
    ))
}

/// Writes queued records until all senders are dropped. It blocks, so it needs a thread of its own.
pub(crate) struct Writer {
    queue: mpsc::UnboundedReceiver<Job>,
    queued: watch::Sender<usize>,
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
            let (errors_before, jobs) = (self.errors.get(), batch.len());
            for job in batch.drain(..) {
                match job {
                    Job::Line(line, _permits) => self.write(&line),
                    Job::Flush(done) => flush_requests.push(done),
                }
            }
            self.flush();
            let records = jobs - flush_requests.len();
            self.queued.send_modify(|queued| *queued -= records);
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
mod tests;
