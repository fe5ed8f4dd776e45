//! Measures the CPU time that processes spend in user space and in the kernel, including the time
//! of threads that have exited.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

#[derive(Clone, clap::Args)]
pub struct ControlPlane {
    /// A process of the control plane; the CPU times of all are added
    #[arg(long = "pid")]
    pids: Vec<u32>,
    /// How long the control plane may still work on writes after it has responded
    #[arg(long, default_value_t = 0)]
    settle_seconds: u64,
}

impl ControlPlane {
    pub async fn wait_for_background_work(&self) {
        tokio::time::sleep(Duration::from_secs(self.settle_seconds)).await;
    }

    pub fn start_cpu_meter(&self) -> Result<Meter<'_>> {
        Ok(Meter {
            control_plane: self,
            server: time(&self.pids)?,
            client: time(&[std::process::id()])?,
        })
    }
}

/// The CPU times at the start of a workload. `server` is the control plane, and `client` is this
/// process.
pub struct Meter<'a> {
    control_plane: &'a ControlPlane,
    server: CpuTime,
    client: CpuTime,
}

impl Meter<'_> {
    /// Returns the CPU time used since the start, in microseconds per operation. `kernel_us` is
    /// part of `server_us`.
    pub fn per_operation(&self, operations: usize) -> Result<Value> {
        let now = self.control_plane.start_cpu_meter()?;
        // Round to hundredths of a microsecond, of which a second has 1e8.
        let each = |used: Duration| (used.as_secs_f64() * 1e8 / operations as f64).round() / 100.0;
        Ok(json!({
            "server_us": each(now.server.total.saturating_sub(self.server.total)),
            "kernel_us": each(now.server.kernel.saturating_sub(self.server.kernel)),
            "client_us": each(now.client.total.saturating_sub(self.client.total)),
        }))
    }
}

#[derive(Clone, Copy, Default)]
pub struct CpuTime {
    pub total: Duration,
    kernel: Duration,
}

pub fn time(pids: &[u32]) -> Result<CpuTime> {
    let mut sum = CpuTime::default();
    for pid in pids {
        let path = format!("/proc/{pid}/stat");
        let stat = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        let (user, kernel) = ticks(&stat).with_context(|| format!("parsing {path}"))?;
        sum.total += TICK * (user + kernel);
        sum.kernel += TICK * kernel;
    }
    Ok(sum)
}

/// Parses `utime` and `stime` from `/proc/PID/stat`. They are the 12th and 13th fields after the
/// command name, which is in parentheses.
fn ticks(stat: &str) -> Option<(u32, u32)> {
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_name_may_contain_spaces_and_parentheses() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 90 0 0 0 12 34 56 78 20 0";
        assert_eq!(super::ticks(stat), Some((12, 34)));
        assert_eq!(super::ticks("7 (a) S 1"), None);
    }
}
