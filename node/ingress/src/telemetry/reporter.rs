//! Reports the Ingress proxy's load to the node's daemon, for autoscaling (ADR 62). The daemon
//! connects to a Unix socket, and gets one report within `LOAD_PERIOD`, or at once if:
//!
//! - requests wait for a Service that is scaled to zero,
//! - a Service comes into use,
//! - traffic rises sharply, or
//! - a pod becomes *busy*, which means that it has had open requests for a second.
//!
//! A Service port is sampled once per `TICK`, but only while it has had recent requests. An idle
//! proxy therefore samples nothing. A Service is *in use* if it can scale to zero, and one of its
//! ports is being sampled. Reporting it keeps it from being scaled to zero.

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
const RATE_MARGIN: f64 = 2.5;
const CONCURRENCY_MARGIN: f64 = 1.5;

/// Serves the Unix socket for load reports. A new proxy process that replaces this one takes over
/// the socket's path. Never returns.
pub(crate) async fn serve(run_dir: PathBuf, loads: Arc<Loads>, open_by_worker: Vec<OpenRequests>) {
    let listener = crate::telemetry::traffic::bind(&run_dir.join(LOAD_SOCKET)).await;
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reporter = Reporter {
        open_by_worker,
        ..Reporter::default()
    };
    // `waiting_daemon` is the connection that waits for a report, if there is one.
    let mut waiting_daemon = None;
    let mut report_deadline = Instant::now();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    waiting_daemon = Some(stream);
                    report_deadline = Instant::now() + LOAD_PERIOD;
                }
                Err(_) => sleep(TICK).await,
            },
            () = loads.changed.notified() => reporter.start_sampling(&loads),
            _ = ticks.tick(), if !reporter.ports.is_empty() => reporter.tick(),
            () = sleep_until(report_deadline), if waiting_daemon.is_some() => reporter.must_report = true,
        }
        if reporter.must_report
            && let Some(stream) = waiting_daemon.take()
        {
            reporter.send(stream).await;
        }
    }
}

#[derive(Default)]
struct Reporter {
    /// The Service ports that have had recent requests.
    ports: Vec<SampledPort>,
    /// The Services whose traffic has risen sharply since the last report.
    risen: BTreeSet<ObjectName>,
    /// Each worker thread's open requests, by pod.
    open_by_worker: Vec<OpenRequests>,
    /// The busy pods of the last report. A pod that becomes idle does not trigger a new report.
    reported_busy: BTreeSet<IpAddr>,
    /// Whether a report should be sent at once.
    must_report: bool,
}

impl Reporter {
    /// Starts to sample the ports that were idle and now have a request.
    fn start_sampling(&mut self, loads: &Loads) {
        self.must_report |= loads.has_new_waiter.swap(false, SeqCst);
        let started = std::mem::take(&mut *loads.newly_active_ports.lock());
        self.ports
            .extend(started.into_iter().map(|load| SampledPort {
                load,
                rate_detector: Detector::default(),
                concurrency_detector: Detector::default(),
                idle_ticks: 0,
                could_scale_to_zero: false,
            }));
    }

    /// Samples each port, and sets `must_report` if the daemon must learn of a change at once.
    fn tick(&mut self) {
        for port in &mut self.ports {
            let has_risen = port.sample_and_detect_rise();
            if has_risen && self.risen.len() < MAX_ITEMS {
                let is_first_rise = self.risen.insert(port.load.service.clone());
                self.must_report |= is_first_rise;
            }
            let can_scale_to_zero = port.can_scale_to_zero();
            // Report at once if the Service has just come into use.
            self.must_report |= can_scale_to_zero && !port.could_scale_to_zero;
            port.could_scale_to_zero = can_scale_to_zero;
        }
        self.ports.retain(SampledPort::keep_or_retire);
        let busy = busy_pods(&self.open_by_worker);
        self.must_report |= busy.iter().any(|pod| !self.reported_busy.contains(pod));
    }

    fn report(&self) -> traffic::Load {
        // Map each Service that is in use to whether a request waits for any of its ports.
        let mut services = BTreeMap::<&ObjectName, bool>::new();
        for port in self.ports.iter().filter(|port| port.can_scale_to_zero()) {
            let is_waiting = services.entry(&port.load.service).or_default();
            *is_waiting |= port.load.waiting.load(SeqCst) > 0;
        }
        // Interleave the namespaces, so that each is represented if the list is truncated. For
        // example, `a/x, a/y, b/z` get the ranks 1, 2, 1, and are sorted as `a/x, b/z, a/y`.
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
            busy: busy_pods(&self.open_by_worker),
        }
    }

    async fn send(&mut self, mut stream: UnixStream) {
        let report = self.report();
        let json = serde_json::to_vec(&report).unwrap_or_default();
        if let Ok(Ok(())) = timeout(TICK, stream.write_all(&json)).await {
            self.risen.clear();
            self.must_report = false;
            self.reported_busy = BTreeSet::from_iter(report.busy);
        }
    }
}

/// A Service port that is being sampled.
struct SampledPort {
    /// The port's counters, which the requests update.
    load: Arc<Load>,
    /// Detects a sharp rise in the requests per tick.
    rate_detector: Detector,
    /// Detects a sharp rise in the requests in flight.
    concurrency_detector: Detector,
    /// The number of consecutive ticks without a new or an open request.
    idle_ticks: usize,
    /// The result of `can_scale_to_zero` at the previous tick, or false before the first tick.
    could_scale_to_zero: bool,
}

impl SampledPort {
    /// Takes one sample, and returns whether the port's traffic has risen sharply.
    fn sample_and_detect_rise(&mut self) -> bool {
        let new_requests = self.load.requests.swap(0, SeqCst);
        let open_requests = self.load.open.load(SeqCst);
        if new_requests + open_requests == 0 {
            self.idle_ticks += 1;
        } else {
            self.idle_ticks = 0;
        }
        let rate_rise = self.rate_detector.observe(new_requests as f64, RATE_MARGIN);
        let concurrency_rise = self
            .concurrency_detector
            .observe(open_requests as f64, CONCURRENCY_MARGIN);
        rate_rise.is_some() || concurrency_rise.is_some()
    }

    /// Whether the port's Service can scale to zero.
    fn can_scale_to_zero(&self) -> bool {
        self.load.pods.borrow().scales_to_zero
    }

    /// Returns whether to keep sampling the port. If not, it clears `is_sampled`, so that the next
    /// request sets that flag again and adds the port to `Loads::newly_active_ports`.
    ///
    /// A port stays sampled for longer than one metrics scrape interval after its last request.
    /// Otherwise a late scrape could show that request, and scale the Service up from zero again.
    fn keep_or_retire(&self) -> bool {
        if self.idle_ticks < REMEMBERED_TICKS {
            return true;
        }
        self.load.is_sampled.store(false, SeqCst);
        // A request may race with the line above. One that came before the flag was cleared has not
        // added the port to `newly_active_ports`, so this entry must be kept.
        let has_new_request = self.load.requests.load(SeqCst) > 0;
        if !has_new_request {
            return false;
        }
        // A request that came after the flag was cleared has set it again, and has added the port
        // to `newly_active_ports`. This entry would then be a duplicate.
        let was_registered_again = self.load.is_sampled.swap(true, SeqCst);
        !was_registered_again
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
        // `set_pods` lets `sleeper` scale to zero, and gives it no pods. In `in_use`, the flag says
        // whether a request is waiting.
        sleeper.set_pods(true, &[]);
        let (request, waiting) = (loads.open(&sleeper), loads.wait(&sleeper, 1));
        (0..10).for_each(|_| drop(loads.open(&plain)));
        reporter.start_sampling(&loads);
        assert!(reporter.must_report);
        assert_eq!(reporter.report().in_use, [(sleeper.service.clone(), true)]);
        drop(waiting);
        // The open request keeps `sleeper` in use for any time. The burst of `plain` counts as a
        // rise.
        (0..100).for_each(|_| reporter.tick());
        let report = reporter.report();
        assert_eq!(report.in_use, [(sleeper.service.clone(), false)]);
        assert_eq!(report.risen, std::slice::from_ref(&plain.service));
        // Without requests, sampling stops after `REMEMBERED_TICKS`.
        drop(request);
        (0..REMEMBERED_TICKS).for_each(|_| reporter.tick());
        assert_eq!(reporter.report().in_use, []);
        assert!(reporter.ports.is_empty());
        // A new request starts it again.
        drop(loads.open(&sleeper));
        reporter.start_sampling(&loads);
        assert_eq!(reporter.report().in_use.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_long_requests_triggers_one_report() {
        let mut reporter = Reporter::default();
        let pod = IpAddr::from([192, 0, 2, 1]);
        reporter.open_by_worker = vec![OpenRequests::default(), OpenRequests::default()];
        let [first, second] = [0, 1].map(|worker| reporter.open_by_worker[worker].begin(pod));
        reporter.tick();
        assert!(!reporter.must_report);
        // The second worker's request has now been open long enough to make the pod busy.
        sleep(TICK * 2).await;
        drop(first);
        reporter.tick();
        assert!(reporter.must_report);
        // Once the pod has been reported, it stays busy but causes no further report.
        let (stream, _daemon) = UnixStream::pair().unwrap();
        stream.writable().await.unwrap();
        reporter.send(stream).await;
        reporter.tick();
        assert_eq!(
            (reporter.must_report, reporter.report().busy),
            (false, vec![pod])
        );
        drop(second);
        assert!(reporter.report().busy.is_empty());
    }
}
