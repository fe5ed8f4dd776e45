//! The node's fencing flags. A *fenced* pod has opted in to run only while its node can renew its
//! Lease, so that the cluster can safely start a replacement on another node.

use clap::Args;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args, Debug, Clone)]
pub struct FencingArgs {
    /// How long pods with the annotation `caravel.io/fencing: lease` keep running when this node cannot renew its Lease. From 5s to 10m.
    #[arg(long, env = "CARAVEL_FENCING_LEASE", value_name = "DURATION", default_value = "15s", value_parser = |text: &str| seconds(text, 5..=600))]
    fencing_lease: Duration,
    /// How much longer than --fencing-lease the cluster waits before it replaces those pods. From 5s to 5m.
    #[arg(long, env = "CARAVEL_FENCING_MARGIN", value_name = "DURATION", default_value = "5s", value_parser = |text: &str| seconds(text, 5..=300))]
    fencing_margin: Duration,
    /// Watchdog device, such as /dev/watchdog, that resets this machine if it cannot stop those pods. The cluster also waits for its timeout.
    #[arg(long, env = "CARAVEL_FENCING_WATCHDOG", value_name = "PATH", value_parser = |text: &str| std::path::absolute(text))]
    fencing_watchdog: Option<PathBuf>,
}

impl FencingArgs {
    pub fn into_settings(self) -> caravel_fencing::Settings {
        caravel_fencing::Settings {
            lease: self.fencing_lease,
            margin: self.fencing_margin,
            watchdog: self.fencing_watchdog,
        }
    }
}

fn seconds(text: &str, range: RangeInclusive<u64>) -> Result<Duration, String> {
    let seconds = crate::cli::duration::seconds(text).map_err(|error| error.to_string())?;
    if !range.contains(&seconds) {
        return Err(format!(
            "must be from {}s to {}s",
            range.start(),
            range.end()
        ));
    }
    Ok(Duration::from_secs(seconds))
}
