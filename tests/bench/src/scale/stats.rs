//! The counters and latencies of all simulated nodes, and the resource use of a process.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::figures::summary;

pub static STATS: LazyLock<Stats> = LazyLock::new(Stats::default);
/// Failures that are printed in each phase.
const PRINTED: usize = 3;

#[derive(Clone, Copy, PartialEq)]
pub enum Class {
    Lease,
    /// One page of a list, until its headers.
    Page,
    Other,
}

#[derive(Default)]
pub struct Counter(AtomicUsize);

/// Counts as one until it is dropped.
pub struct Held(&'static Counter);

impl Counter {
    pub fn add(&self, count: usize) {
        self.0.fetch_add(count, Relaxed);
    }

    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    pub fn hold(&'static self) -> Held {
        self.add(1);
        Held(self)
    }

    fn take(&self) -> usize {
        self.0.swap(0, Relaxed)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

#[derive(Default)]
pub struct Stats {
    latencies: Mutex<[Vec<Duration>; 3]>,
    failures: Counter,
    pub retries: Counter,
    pub bytes: Counter,
    /// Messages of the feed.
    pub batches: Counter,
    /// Watches and feeds that failed, or could not be opened.
    pub interruptions: Counter,
    // The following last across phases.
    pub connections: Counter,
    pub watches: Counter,
    pub pod_watches: Counter,
    pub running: Counter,
}

impl Stats {
    pub fn record(&self, class: Class, latency: Duration) {
        self.latencies.lock()[class as usize].push(latency);
    }

    pub fn fail(&self, error: &anyhow::Error) {
        if self.failures.0.fetch_add(1, Relaxed) < PRINTED {
            eprintln!("{error:#}");
        }
    }
}

/// Prints a line of JSON for each phase.
pub struct Phases {
    server: u32,
    begun: Instant,
    cpu: [f64; 2],
}

impl Phases {
    pub fn new(server: u32) -> Result<Self> {
        Ok(Self {
            server,
            begun: Instant::now(),
            cpu: [cpu_seconds(server)?, cpu_seconds(std::process::id())?],
        })
    }

    pub fn end(&mut self, name: &str, mut figures: Value) -> Result<()> {
        let before = std::mem::replace(self, Self::new(self.server)?);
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
            "rss_mib": status_mib(self.server, "VmRSS:")?,
            "peak_mib": status_mib(self.server, "VmHWM:")?,
            "server_cpu_s": (self.cpu[0] - before.cpu[0]).round(),
            "simulator_cpu_s": (self.cpu[1] - before.cpu[1]).round(),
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
