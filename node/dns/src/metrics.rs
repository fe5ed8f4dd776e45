//! The DNS server's metrics. They have CoreDNS's names, labels and buckets, so that dashboards and
//! alerts for CoreDNS work.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use caravel_exporter::prometheus::core::Collector;
use caravel_exporter::prometheus::{
    self, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec, Opts,
};
use caravel_exporter::{MetricsError, Registry};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

use crate::message::{Request, Transport};

#[rustfmt::skip] // a table
const SIZE_BUCKETS: [f64; 14] = [0., 100., 200., 300., 400., 511., 1023., 2047., 4095., 8291., 16e3, 32e3, 48e3, 64e3];
/// The constant labels that CoreDNS puts on its server, cache and proxy metrics.
const SERVER_LABELS: &[(&str, &str)] = &[("server", "dns://:53"), ("zone", "."), ("view", "")];
const CACHE_LABELS: &[(&str, &str)] = &[("server", "dns://:53"), ("zones", "."), ("view", "")];
const PROXY_LABELS: &[(&str, &str)] = &[("proxy_name", "forward")];

pub(crate) struct Metrics {
    registry: Registry,
    requests: IntCounterVec,
    dnssec_requests: IntCounter,
    request_size: HistogramVec,
    duration: HistogramVec,
    responses: IntCounterVec,
    response_size: HistogramVec,
    cache_entries: IntGaugeVec,
    cache_requests: IntCounter,
    cache_hits: IntCounterVec,
    cache_misses: IntCounter,
    forward_duration: HistogramVec,
    failed_checks: IntCounterVec,
    pub all_down: IntCounter,
    pub rejects: IntCounter,
}

fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: prometheus::Result<C>,
) -> Result<C, MetricsError> {
    let collector = collector.map_err(MetricsError::Register)?;
    registry.register(collector.clone())?;
    Ok(collector)
}

fn opts(name: &str, help: &str, constant: &[(&str, &str)]) -> Opts {
    let named = Opts::new(name, help).namespace("coredns");
    (constant.iter()).fold(named, |opts, (label, value)| {
        opts.const_label(*label, *value)
    })
}

impl Metrics {
    #[rustfmt::skip] // a table
    pub fn new() -> Result<Self, MetricsError> {
        let registry = Registry::new();
        let counter = |opts| register(&registry, IntCounter::with_opts(opts));
        let counters = |opts, labels: &[&str]| register(&registry, IntCounterVec::new(opts, labels));
        let gauges = |opts, labels: &[&str]| register(&registry, IntGaugeVec::new(opts, labels));
        let histograms = |opts: Opts, labels: &[&str], buckets: &[f64]| {
            register(&registry, HistogramVec::new(HistogramOpts::from(opts).buckets(buckets.to_vec()), labels))
        };
        let time_buckets: Vec<f64> = (0..16).map(|power| 0.00025 * f64::from(1 << power)).collect();
        let version = concat!("caravel-", env!("CARGO_PKG_VERSION"));
        gauges(opts("build_info", "The version of the DNS server.", &[]), &["version"])?.with_label_values(&[version]).set(1);
        Ok(Self {
            requests: counters(opts("dns_requests_total", "Queries by protocol, IP family and type.", SERVER_LABELS), &["proto", "family", "type"])?,
            dnssec_requests: counter(opts("dns_do_requests_total", "Queries with the DO bit.", SERVER_LABELS))?,
            request_size: histograms(opts("dns_request_size_bytes", "Size of queries.", SERVER_LABELS), &["proto"], &SIZE_BUCKETS)?,
            duration: histograms(opts("dns_request_duration_seconds", "Time from query to response.", SERVER_LABELS), &[], &time_buckets)?,
            responses: counters(opts("dns_responses_total", "Responses by code and origin.", SERVER_LABELS), &["rcode", "plugin"])?,
            response_size: histograms(opts("dns_response_size_bytes", "Size of responses.", SERVER_LABELS), &["proto"], &SIZE_BUCKETS)?,
            cache_entries: gauges(opts("cache_entries", "Entries in the cache.", CACHE_LABELS), &["type"])?,
            cache_requests: counter(opts("cache_requests_total", "Lookups in the cache.", CACHE_LABELS))?,
            cache_hits: counters(opts("cache_hits_total", "Lookups that found an entry.", CACHE_LABELS), &["type"])?,
            cache_misses: counter(opts("cache_misses_total", "Lookups that found no entry.", CACHE_LABELS))?,
            forward_duration: histograms(opts("proxy_request_duration_seconds", "Response time of upstream nameservers.", PROXY_LABELS), &["to", "rcode"], &time_buckets)?,
            failed_checks: counters(opts("proxy_healthcheck_failures_total", "Failed health checks of upstream nameservers.", PROXY_LABELS), &["to"])?,
            all_down: counter(opts("forward_healthcheck_broken_total", "Queries for which every nameserver was down.", &[]))?,
            rejects: counter(opts("forward_max_concurrent_rejects_total", "Queries refused because too many were waiting.", &[]))?,
            registry: registry.clone(),
        })
    }

    pub fn received(&self, request: &Request, client: IpAddr) {
        let proto = proto(request);
        // CoreDNS labels the IP family with its IANA number.
        let family = if client.to_canonical().is_ipv4() {
            "1"
        } else {
            "2"
        };
        self.requests
            .with_label_values(&[proto, family, type_label(request.kind())])
            .inc();
        self.request_size
            .with_label_values(&[proto])
            .observe(request.size as f64);
        if request.is_dnssec_ok() {
            self.dnssec_requests.inc();
        }
    }

    /// Records a response. `plugin` names the CoreDNS plugin that would have produced it.
    pub fn responded(
        &self,
        request: &Request,
        (code, size, plugin): (ResponseCode, usize, &str),
        took: Duration,
    ) {
        self.responses
            .with_label_values(&[rcode(code), plugin])
            .inc();
        self.response_size
            .with_label_values(&[proto(request)])
            .observe(size as f64);
        self.duration
            .with_label_values::<&str>(&[])
            .observe(took.as_secs_f64());
    }

    /// Records a cache lookup. `hit` is the kind of the entry that was found, `success` or
    /// `denial`. It is `None` for a miss.
    pub fn cache_lookup(&self, hit: Option<&str>) {
        self.cache_requests.inc();
        match hit {
            Some(kind) => self.cache_hits.with_label_values(&[kind]).inc(),
            None => self.cache_misses.inc(),
        }
    }

    pub fn forwarded(&self, to: SocketAddr, code: ResponseCode, took: Duration) {
        let to = to.to_string();
        let series = self
            .forward_duration
            .with_label_values(&[to.as_str(), rcode(code)]);
        series.observe(took.as_secs_f64());
    }

    /// Records a failed health check of an upstream nameserver.
    pub fn check_failed(&self, to: SocketAddr) {
        self.failed_checks
            .with_label_values(&[to.to_string().as_str()])
            .inc();
    }

    /// Renders the metrics. `cached` counts the cache's entries of one kind.
    pub fn text(&self, cached: impl Fn(&str) -> usize) -> Result<Vec<u8>, MetricsError> {
        for kind in ["success", "denial"] {
            self.cache_entries
                .with_label_values(&[kind])
                .set(cached(kind) as i64);
            // Create the series, so that it is exported before the first hit.
            self.cache_hits.with_label_values(&[kind]).inc_by(0);
        }
        self.registry.text()
    }
}

fn proto(request: &Request) -> &'static str {
    match request.transport {
        Transport::Udp => "udp",
        Transport::Tcp => "tcp",
    }
}

/// Returns a query's `type` label. To limit the number of series that clients can create, only the
/// common record types get their own.
fn type_label(record_type: Option<RecordType>) -> &'static str {
    use RecordType::{A, AAAA, ANY, CNAME, DNSKEY, DS, HTTPS, MX, NS, PTR, SOA, SRV, TXT};
    match record_type {
        Some(
            common @ (A | AAAA | ANY | CNAME | DNSKEY | DS | HTTPS | MX | NS | PTR | SOA | SRV
            | TXT),
        ) => common.into(),
        _ => "other",
    }
}

fn rcode(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::FormErr => "FORMERR",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::NotImp => "NOTIMP",
        ResponseCode::Refused => "REFUSED",
        _ => "other",
    }
}
