//! Resolves a query: from local names, from the cache, or from the upstream nameservers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Record;
use parking_lot::{Mutex, RwLock};

use crate::cache::{Cache, Entry};
use crate::flights::Flights;
use crate::forward::Forwarder;
use crate::lookup::{Lookup, View};
use crate::message::{Question, Reply, Request, Transport};
use crate::metrics::Metrics;
use crate::quota::{Permit, Quota};

/// The most queries that may wait for a nameserver, in total and per client. The total is
/// Kubernetes' default for CoreDNS's `max_concurrent`.
const MAX_WAITING: usize = 1000;
const MAX_WAITING_PER_CLIENT: usize = 400;

pub(crate) struct Resolver {
    /// The names that this server answers itself.
    pub view: RwLock<View>,
    pub forwarder: Forwarder,
    pub metrics: Arc<Metrics>,
    /// The node's nameservers, used unless the ConfigMap configures others.
    nameservers: RwLock<Vec<SocketAddr>>,
    cache: Mutex<Cache>,
    /// The number of times that the cache has been flushed.
    flushes: AtomicU64,
    /// The upstream queries in progress, which clients with an equal question and transport share.
    flights: Flights,
    /// Limits the number of queries that wait for a nameserver.
    waiting: Quota,
}

/// The result of [`Resolver::begin`].
pub(crate) enum Progress {
    /// The packet is too short or is not a query, so it gets no response.
    Ignored,
    Answered(Vec<u8>),
    /// The query must be forwarded, by passing it to [`Resolver::finish`].
    Waiting(Box<Waiting>),
}

pub(crate) struct Waiting {
    exchange: Exchange,
    /// The local CNAME records that led to `question`.
    aliases: Vec<Record>,
    question: Question,
    permit: Permit,
}

/// A client's request, with what the metrics need to know about it.
struct Exchange {
    request: Request,
    client: IpAddr,
    start: Instant,
}

impl Resolver {
    pub fn new(view: View, metrics: Metrics) -> Self {
        let metrics = Arc::new(metrics);
        Self {
            view: RwLock::new(view),
            forwarder: Forwarder::new(metrics.clone()),
            metrics,
            nameservers: RwLock::default(),
            cache: Mutex::default(),
            flushes: AtomicU64::new(0),
            flights: Flights::default(),
            waiting: Quota::new(MAX_WAITING, MAX_WAITING_PER_CLIENT),
        }
    }

    pub fn set_nameservers(&self, nameservers: Vec<SocketAddr>) {
        *self.nameservers.write() = nameservers;
        self.flush();
    }

    pub fn flush(&self) {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        *self.cache.lock() = Cache::default();
    }

    /// Counts the unexpired cache entries of one `kind`, which is `success` or `denial`.
    pub fn cached(&self, kind: &str) -> usize {
        self.cache.lock().count(kind, Instant::now())
    }

    /// Answers from local data or from the cache if it can. It never waits.
    pub fn begin(&self, bytes: &[u8], client: IpAddr, transport: Transport) -> Progress {
        let start = Instant::now();
        let Some(request) = Request::parse(bytes, transport) else {
            return Progress::Ignored;
        };
        let lookup = match request.question() {
            Ok(question) => self.view.read().lookup(question),
            Err(code) => Lookup::Local(Reply::empty(code)),
        };
        let exchange = Exchange {
            request,
            client,
            start,
        };
        let (aliases, question) = match lookup {
            Lookup::Local(reply) => {
                return Progress::Answered(self.respond(&exchange, reply, "kubernetes"));
            }
            Lookup::Forward { aliases, question } => (aliases, question),
        };
        let cached = self.cache.lock().get(&question, start);
        self.metrics
            .cache_lookup(cached.as_deref().map(Entry::kind));
        if let Some(entry) = cached {
            let reply = prepend_aliases(aliases, entry.reply(start));
            return Progress::Answered(self.respond(&exchange, reply, "cache"));
        }
        let Some(permit) = self.waiting.acquire(client) else {
            self.metrics.rejects.inc();
            let refusal = Reply::empty(ResponseCode::Refused);
            return Progress::Answered(self.respond(&exchange, refusal, "forward"));
        };
        Progress::Waiting(Box::new(Waiting {
            exchange,
            aliases,
            question,
            permit,
        }))
    }

    /// Forwards the query, and returns the response within the forwarder's deadline.
    pub async fn finish(&self, waiting: Box<Waiting>) -> Vec<u8> {
        let question = &waiting.question;
        let Exchange {
            request, client, ..
        } = &waiting.exchange;
        let transport = request.transport;
        let fetched = self.flights.join(
            question,
            transport,
            self.fetch(question, *client, transport),
        );
        // The permit is revoked if the quota is full and another client needs a permit. This
        // client's query is then refused. If other clients wait for the same upstream query, one of
        // them takes it over.
        let entry = tokio::select! {
            entry = fetched => entry,
            () = waiting.permit.revoked() => {
                self.metrics.rejects.inc();
                let refusal = Reply::empty(ResponseCode::Refused);
                return self.respond(&waiting.exchange, refusal, "forward");
            }
        };
        let reply = match entry {
            Some(entry) => prepend_aliases(waiting.aliases.clone(), entry.reply(Instant::now())),
            // No nameserver responded. Leave out the local CNAMEs, because a response with only
            // CNAMEs would mean that the name has no address.
            None => Reply::empty(ResponseCode::ServFail),
        };
        self.respond(&waiting.exchange, reply, "forward")
    }

    async fn fetch(
        &self,
        question: &Question,
        client: IpAddr,
        transport: Transport,
    ) -> Option<Arc<Entry>> {
        // Read the count first, so that any later change of the nameservers shows as a new flush.
        let flushes_before = self.flushes.load(Ordering::SeqCst);
        let settings = self.view.read().settings.clone();
        let nameservers = match settings.nameservers(&question.text()) {
            Some(configured) => configured.to_vec(),
            None => self.nameservers.read().clone(),
        };
        let received = self
            .forwarder
            .forward(question, &nameservers, transport)
            .await;
        let entry = received.map(|(reply, size)| Arc::new(Entry::new(reply, size, Instant::now())));
        if let Some(entry) = &entry {
            let mut cache = self.cache.lock();
            // After a flush, the answer may be from a nameserver that is no longer configured.
            if self.flushes.load(Ordering::SeqCst) == flushes_before {
                cache.insert(client, question.clone(), entry.clone());
            }
        }
        entry
    }

    /// Encodes the response and records its metrics. `plugin` is a metric label: the name of the
    /// CoreDNS plugin that would have answered.
    fn respond(&self, exchange: &Exchange, reply: Reply, plugin: &str) -> Vec<u8> {
        let code = reply.code;
        let response = exchange.request.respond(reply);
        self.metrics.received(&exchange.request, exchange.client);
        let sent = (code, response.len(), plugin);
        self.metrics
            .responded(&exchange.request, sent, exchange.start.elapsed());
        response
    }
}

fn prepend_aliases(aliases: Vec<Record>, mut reply: Reply) -> Reply {
    // DNSSEC has not validated the local aliases.
    if !aliases.is_empty() {
        reply.authentic = false;
    }
    reply.answers.splice(0..0, aliases);
    reply
}
