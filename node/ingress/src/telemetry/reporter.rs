//! Reports the Ingress proxy's load to the node's daemon, for autoscaling (ADR 62). The daemon
//! connects to a Unix socket and waits for one report, which comes after `LOAD_PERIOD` at the
//! latest. The report is sent at once when requests wait for a Service that is scaled to zero, when
//! traffic rises sharply, or when a pod becomes *busy*, which means that it has had open requests
//! for a second.
//!
//! The load of a Service port is sampled once per `TICK`, but only while the port has had recent
//! requests. An idle proxy therefore samples nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use caravel_api::ObjectName;
use caravel_ingress_rules::traffic::{self, LOAD_PERIOD, LOAD_SOCKET};
use caravel_scrape::changes::MAX_ITEMS;
use caravel_scrape::rise::{Detector, REMEMBERED_TICKS, TICK};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

use crate::telemetry::busy::{OpenRequests, busy_pods};
use crate::telemetry::load::{Load, Loads};

/// The smallest rises that are reported: in the requests per tick, and in the requests in flight.
const REQUESTS_MARGIN: f64 = 2.5;
const OPEN_MARGIN: f64 = 1.5;

/// A Service port that is being sampled.
struct Sampled {
    /// The port's counters, which the requests update.
    load: Arc<Load>,
    /// Detects a sharp rise in the requests per tick.
    requests: Detector,
    /// Detects a sharp rise in the requests in flight.
    open: Detector,
    idle_ticks: usize,
    was_in_use: bool,
}

impl Sampled {
    /// Whether to report the Service as in use, which keeps it from being scaled to zero. A Service
    /// that can scale to zero is in use for as long as it is sampled.
    ///
    /// Sampling outlasts the last request by more than the interval between two metrics scrapes.
    /// The autoscaler therefore sees that request before it scales the Service to zero. If it saw
    /// the request only afterwards, it would scale the Service up again.
    fn is_in_use(&self) -> bool {
        self.load.pods.borrow().scales_to_zero
    }

    /// Returns whether to keep sampling the port, and otherwise marks it as not sampled. A request
    /// that arrives at the same moment is not lost: either this function sees the request, or the
    /// request sees that `is_sampled` is false and registers the port again.
    fn keep_or_retire(&self) -> bool {
        if self.idle_ticks < REMEMBERED_TICKS {
            return true;
        }
        self.load.is_sampled.store(false, SeqCst);
        self.load.requests.load(SeqCst) > 0 && !self.load.is_sampled.swap(true, SeqCst)
    }
}

#[derive(Default)]
struct Reporter {
    sampled: Vec<Sampled>,
    /// The Services whose traffic has risen sharply since the last report.
    risen: BTreeSet<ObjectName>,
    /// Each worker thread's open requests, by pod.
    requests: Vec<OpenRequests>,
    /// The busy pods of the last report. A pod that becomes idle does not trigger a new report.
    reported_busy: BTreeSet<IpAddr>,
    /// Whether a report should be sent at once.
    has_news: bool,
}

impl Reporter {
    /// Starts to sample the ports that were idle and now have a request.
    fn start_sampling(&mut self, loads: &Loads) {
        self.has_news |= loads.has_new_waiter.swap(false, SeqCst);
        let started = std::mem::take(&mut *loads.newly_active_ports.lock());
        self.sampled.extend(started.into_iter().map(|load| Sampled {
            load,
            requests: Detector::default(),
            open: Detector::default(),
            idle_ticks: 0,
            was_in_use: false,
        }));
    }

    fn tick(&mut self) {
        for sampled in &mut self.sampled {
            let (requests, open) = (
                sampled.load.requests.swap(0, SeqCst),
                sampled.load.open.load(SeqCst),
            );
            sampled.idle_ticks = if requests + open == 0 {
                sampled.idle_ticks + 1
            } else {
                0
            };
            let rate = sampled.requests.observe(requests as f64, REQUESTS_MARGIN);
            let concurrency = sampled.open.observe(open as f64, OPEN_MARGIN);
            if rate.or(concurrency).is_some() && self.risen.len() < MAX_ITEMS {
                self.has_news |= self.risen.insert(sampled.load.service.clone());
            }
            let is_in_use = sampled.is_in_use();
            self.has_news |= is_in_use && !sampled.was_in_use;
            sampled.was_in_use = is_in_use;
        }
        self.sampled.retain(Sampled::keep_or_retire);
        let busy = busy_pods(&self.requests);
        self.has_news |= busy.iter().any(|pod| !self.reported_busy.contains(pod));
    }

    fn report(&self) -> traffic::Load {
        let mut services = BTreeMap::<&ObjectName, bool>::new();
        for sampled in self.sampled.iter().filter(|sampled| sampled.is_in_use()) {
            *services.entry(&sampled.load.service).or_default() |=
                sampled.load.waiting.load(SeqCst) > 0;
        }
        // Interleave the namespaces, so that each is represented if the list is truncated.
        let mut counts = BTreeMap::<&str, usize>::new();
        let mut ranked = Vec::from_iter(services.into_iter().map(|(name, is_waiting)| {
            let rank = counts.entry(&name.namespace).or_default();
            *rank += 1;
            (*rank, (name.clone(), is_waiting))
        }));
        ranked.sort_by_key(|(rank, _)| *rank);
        traffic::Load {
            in_use: Vec::from_iter(
                ranked
                    .into_iter()
                    .take(MAX_ITEMS)
                    .map(|(_, service)| service),
            ),
            risen: Vec::from_iter(self.risen.iter().cloned()),
            busy: busy_pods(&self.requests),
        }
    }

    async fn send(&mut self, mut stream: UnixStream) {
        let report = self.report();
        let json = serde_json::to_vec(&report).unwrap_or_default();
        if let Ok(Ok(())) = timeout(TICK, stream.write_all(&json)).await {
            (self.risen, self.has_news) = (BTreeSet::new(), false);
            self.reported_busy = BTreeSet::from_iter(report.busy);
        }
    }
}

/// Serves the Unix socket for load reports. A new proxy process that replaces this one takes over
/// the socket's path. Never returns.
pub(crate) async fn serve(run_dir: PathBuf, loads: Arc<Loads>, requests: Vec<OpenRequests>) {
    let listener = crate::telemetry::traffic::bind(&run_dir.join(LOAD_SOCKET)).await;
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reporter = Reporter {
        requests,
        ..Reporter::default()
    };
    let (mut daemon, mut due) = (None, Instant::now());
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => (daemon, due) = (Some(stream), Instant::now() + LOAD_PERIOD),
                Err(_) => sleep(TICK).await,
            },
            () = loads.changed.notified() => reporter.start_sampling(&loads),
            _ = ticks.tick(), if !reporter.sampled.is_empty() => reporter.tick(),
            () = sleep_until(due), if daemon.is_some() => reporter.has_news = true,
        }
        if let Some(stream) = daemon.take_if(|_| reporter.has_news) {
            reporter.send(stream).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_in_use_while_a_request_is_open_and_an_idle_one_is_not_sampled() {
        let (loads, mut reporter) = (Loads::default(), Reporter::default());
        let [sleeper, plain] =
            ["sleeper", "plain"].map(|name| Load::of(&ObjectName::new("a", name)));
        // Only `sleeper` can scale to zero. In `in_use`, the flag says whether a request is
        // waiting.
        sleeper.set_pods(true, &[]);
        let (request, waiting) = (loads.open(&sleeper), loads.wait(&sleeper, 1));
        (0..10).for_each(|_| drop(loads.open(&plain)));
        reporter.start_sampling(&loads);
        assert!(reporter.has_news);
        assert_eq!(reporter.report().in_use, [(sleeper.service.clone(), true)]);
        drop(waiting);
        (0..100).for_each(|_| reporter.tick());
        let report = reporter.report();
        assert_eq!(report.in_use, [(sleeper.service.clone(), false)]);
        assert_eq!(report.risen, std::slice::from_ref(&plain.service));
        drop(request);
        (0..REMEMBERED_TICKS).for_each(|_| reporter.tick());
        assert_eq!(reporter.report().in_use, []);
        assert!(reporter.sampled.is_empty());
        drop(loads.open(&sleeper));
        reporter.start_sampling(&loads);
        assert_eq!(reporter.report().in_use.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_long_requests_triggers_one_report() {
        let mut reporter = Reporter::default();
        let pod = IpAddr::from([192, 0, 2, 1]);
        reporter.requests = vec![OpenRequests::default(), OpenRequests::default()];
        let [first, second] = [0, 1].map(|worker| reporter.requests[worker].begin(pod));
        reporter.tick();
        assert!(!reporter.has_news);
        sleep(TICK * 2).await;
        drop(first);
        reporter.tick();
        assert!(reporter.has_news);
        let (stream, _daemon) = UnixStream::pair().unwrap();
        stream.writable().await.unwrap();
        reporter.send(stream).await;
        reporter.tick();
        assert_eq!(
            (reporter.has_news, reporter.report().busy),
            (false, vec![pod])
        );
        drop(second);
        assert!(reporter.report().busy.is_empty());
    }
}
