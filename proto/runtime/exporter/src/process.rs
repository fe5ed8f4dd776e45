//! The standard `process_*` metrics, read from `/proc/self`. They are omitted if `/proc` is not
//! readable.

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{Counter, Gauge};

/// The tick rate of `/proc/self/stat` is 100 on every Linux that Caravel supports.
const TICKS_PER_SECOND: f64 = 100.0;

// These are the numbers of fields of `/proc/self/stat`, as in proc(5).
const FIRST_AFTER_COMMAND: usize = 3;
const UTIME: usize = 14;
const STIME: usize = 15;
const STARTTIME: usize = 22;
const VSIZE: usize = 23;

pub(crate) fn families() -> Vec<MetricFamily> {
    let mut out = Vec::new();
    let Ok(stat) = std::fs::read_to_string("/proc/self/stat") else {
        return out;
    };
    // The command name in parentheses may hold spaces: fields are counted after its end.
    let Some((_, rest)) = stat.rsplit_once(')') else {
        return out;
    };
    let fields: Vec<f64> = rest
        .split_whitespace()
        .map(|field| field.parse().unwrap_or(0.0))
        .collect();
    let field = |number: usize| {
        fields
            .get(number - FIRST_AFTER_COMMAND)
            .copied()
            .unwrap_or(0.0)
    };
    if let Ok(counter) = Counter::new(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
    ) {
        counter.inc_by((field(UTIME) + field(STIME)) / TICKS_PER_SECOND);
        out.extend(counter.collect());
    }
    let mut add_gauge = |name: &str, help: &str, value: f64| {
        if let Ok(gauge) = Gauge::new(name, help) {
            gauge.set(value);
            out.extend(gauge.collect());
        }
    };
    if let Some(bytes) = resident_bytes() {
        add_gauge(
            "process_resident_memory_bytes",
            "Resident memory size in bytes.",
            bytes,
        );
    }
    add_gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        field(VSIZE),
    );
    if let Some(boot) = boot_time() {
        add_gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            boot + field(STARTTIME) / TICKS_PER_SECOND,
        );
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        #[allow(clippy::cast_precision_loss)]
        add_gauge(
            "process_open_fds",
            "Number of open file descriptors.",
            files.count() as f64,
        );
    }
    out
}

/// Reads the resident memory from `/proc/self/status`. `/proc/self/stat` has it too, but in pages,
/// whose size differs between kernels.
fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: f64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes * 1024.0)
}

fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .trim()
        .parse()
        .ok()
}
