//! Collects the results of the scale benchmark: the counters and request latencies of all simulated
//! nodes, and the server's CPU and memory usage. They are printed after each phase.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::figures::summary;

pub static STATS: LazyLock<Stats> = LazyLock::new(Stats::default);
const MAX_PRINTED_FAILURES: usize = 3;

/// The classes of requests whose latencies are reported separately.
#[derive(Clone, Copy, PartialEq)]
pub enum Class {
    /// A renewal of a node's Lease.
    Lease,
    /// One page of a list. Its latency is the time until the response's headers arrive.
    ListPage,
    Other,
}

#[derive(Default)]
pub struct Counter(AtomicUsize);

/// A guard that adds one to a counter until the guard is dropped.
pub struct CounterGuard(&'static Counter);

impl Counter {
    pub fn add(&self, count: usize) {
        self.0.fetch_add(count, Relaxed);
    }

    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub fn hold(&'static self) -> CounterGuard {
        self.add(1);
        CounterGuard(self)
    }

    fn take(&self) -> usize {
        self.0.swap(0, Relaxed)
    }
}

impl Drop for CounterGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

#[derive(Default)]
pub struct Stats {
    /// The latencies, indexed by [`Class`].
    latencies: Mutex<[Vec<Duration>; 3]>,
    failures: Counter,
    pub retries: Counter,
    /// The bytes of response bodies that were received.
    pub bytes: Counter,
    /// The messages that were received on the nodes' *feeds*. A feed is one stream of the changes
    /// to Services, EndpointSlices and Nodes.
    pub batches: Counter,
    /// Watches and feeds that failed, or could not be opened.
    pub interruptions: Counter,
    // The counters above are reset after each phase, and those below are not.
    pub connections: Counter,
    pub watches: Counter,
    pub pod_watches: Counter,
    /// The number of pods that have been reported as running.
    pub running: Counter,
}

impl Stats {
    pub fn record(&self, class: Class, latency: Duration) {
        self.latencies.lock()[class as usize].push(latency);
    }

    pub fn fail(&self, error: &anyhow::Error) {
        if self.failures.0.fetch_add(1, Relaxed) < MAX_PRINTED_FAILURES {
            eprintln!("{error:#}");
        }
    }
}

/// Prints a line of JSON for each phase.
pub struct Phases {
    server_pid: u32,
    begun: Instant,
    /// The CPU seconds that the server and this process had used when the phase began.
    server_cpu: f64,
    simulator_cpu: f64,
}

impl Phases {
    pub fn new(server_pid: u32) -> Result<Self> {
        Ok(Self {
            server_pid,
            begun: Instant::now(),
            server_cpu: cpu_seconds(server_pid)?,
            simulator_cpu: cpu_seconds(std::process::id())?,
        })
    }

    /// Prints the phase's own `figures` together with the common ones, and starts the next phase.
    pub fn end(&mut self, name: &str, mut figures: Value) -> Result<()> {
        let before = std::mem::replace(self, Self::new(self.server_pid)?);
        let [lease, page, other] = std::mem::take(&mut *STATS.latencies.lock());
        let common = json!({
            "phase": name,
            "seconds": before.begun.elapsed().as_secs(),
            "all": summary([&lease[..], &page, &other].concat()),
            "lease": summary(lease),
            "page": summary(page),
            "failures": STATS.failures.take(),
            "retries": STATS.retries.take(),
            "received_mib": STATS.bytes.take() >> 20,
            "batches": STATS.batches.take(),
            "interruptions": STATS.interruptions.take(),
            "connections": STATS.connections.get(),
            "watches": STATS.watches.get(),
            "running": STATS.running.get(),
            "rss_mib": status_mib(self.server_pid, "VmRSS:")?,
            "peak_mib": status_mib(self.server_pid, "VmHWM:")?,
            "server_cpu_s": (self.server_cpu - before.server_cpu).round(),
            "simulator_cpu_s": (self.simulator_cpu - before.simulator_cpu).round(),
        });
        for (key, value) in common.as_object().into_iter().flatten() {
            figures[key] = value.clone();
        }
        println!("{figures}");
        Ok(())
    }
}

fn cpu_seconds(pid: u32) -> Result<f64> {
    Ok(crate::cpu::time(&[pid])?.total.as_secs_f64())
}

fn status_mib(pid: u32, key: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kib = line
        .context("the server has exited")?
        .trim_end_matches("kB");
    Ok(kib.trim().parse::<u64>()? >> 10)
}
