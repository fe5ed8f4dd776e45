//! The arguments of `caravel logs`, and a node's flags for log retention.

use std::time::Duration;

use caravel_api::Quantity;
use caravel_log_search::{DEFAULT_LINES, MAX_LINES, Workload};
use jiff::{Timestamp, Zoned, civil};

use super::{AdminArgs, duration};

#[derive(clap::Args, Debug)]
pub struct LogsArgs {
    /// A pod's name, or a workload such as deployment/web, job/migrate or cronjob/backup. It need not exist any more. Default: all
    /// pods of the namespace.
    #[arg(value_name = "TARGET", value_parser = target)]
    pub target: Option<Target>,
    /// Namespace to search. Default: that of the kubeconfig's context.
    #[arg(long, short, value_parser = namespace)]
    pub namespace: Option<String>,
    /// Search all namespaces, regardless of --namespace.
    #[arg(long, short = 'A')]
    pub all_namespaces: bool,
    /// Keep printing new lines, including those of new pods, until interrupted.
    #[arg(long, short, conflicts_with = "until")]
    pub follow: bool,
    /// Only pods with these labels, such as app=web.
    #[arg(long, short = 'l')]
    pub selector: Option<String>,
    /// Only this container.
    #[arg(long, short)]
    pub container: Option<String>,
    /// Only the logs on this node.
    #[arg(long)]
    pub node: Option<String>,
    /// Start of the time range: how long ago, such as 30m or 2d, a date such as 2026-01-02, or a time such as 2026-01-02T15:04:05Z.
    /// Without a zone, it is local time.
    #[arg(long, value_name = "DURATION|TIME", value_parser = time)]
    pub since: Option<Timestamp>,
    /// End of the time range, written like --since.
    #[arg(long, value_name = "DURATION|TIME", value_parser = time)]
    pub until: Option<Timestamp>,
    /// Only lines that contain this text.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub grep: Option<String>,
    /// Only lines that match this regular expression (RE2 syntax).
    #[arg(long, short = 'e', conflicts_with = "grep", allow_hyphen_values = true)]
    pub regex: Option<String>,
    /// Match --grep or --regex case-insensitively.
    #[arg(long, short)]
    pub ignore_case: bool,
    /// How many of the newest matching lines to print, at most 10000.
    #[arg(long, value_name = "LINES", default_value_t = DEFAULT_LINES as u64, value_parser = clap::value_parser!(u64).range(..=MAX_LINES as u64))]
    pub tail: u64,
    /// Delete the logs that nodes keep of the pod TARGET, instead of searching. It needs `delete` on `nodes/proxy`.
    #[arg(long, requires = "target", conflicts_with_all = ["all_namespaces", "follow", "selector", "container", "since", "until", "grep", "regex"])]
    pub delete: bool,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub output: Format,
    #[command(flatten)]
    pub admin: AdminArgs,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Pod(String),
    /// A workload, written as `KIND/NAME`.
    Workload(String),
}

#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Text,
    Json,
}

#[derive(clap::Args, Debug, Clone)]
pub struct LogRetentionArgs {
    /// Disk space for the logs of deleted pods and of earlier container runs, shared between namespaces. 0 keeps none.
    #[arg(long, env = "CARAVEL_LOG_RETENTION_SIZE", value_name = "QUANTITY", default_value = "256Mi", value_parser = size)]
    log_retention_size: u64,
    /// How long those logs are kept after the pod or the container was deleted. 0 keeps none.
    #[arg(long, env = "CARAVEL_LOG_RETENTION_AGE", value_name = "DURATION", default_value = "3d", value_parser = duration::parse)]
    log_retention_age: Duration,
}

impl LogRetentionArgs {
    pub fn retention(&self) -> caravel_agent::Retention {
        caravel_agent::Retention {
            max_bytes: self.log_retention_size,
            max_age: self.log_retention_age,
        }
    }
}

fn target(text: &str) -> Result<Target, String> {
    let name = match text.split_once('/') {
        None => text,
        Some(("pod" | "pods" | "po", name)) => name,
        Some(_) => {
            text.parse::<Workload>()
                .map_err(|error| error.to_string())?;
            return Ok(Target::Workload(text.to_owned()));
        }
    };
    if !caravel_api::names::dns_subdomain(name).is_empty() {
        return Err("is not a valid name for a pod".to_owned());
    }
    Ok(Target::Pod(name.to_owned()))
}

fn namespace(text: &str) -> Result<String, &'static str> {
    if !caravel_api::names::dns_label(text).is_empty() {
        return Err("is not a valid name for a namespace");
    }
    Ok(text.to_owned())
}

fn time(text: &str) -> Result<Timestamp, &'static str> {
    let now = caravel_host::clock::machine_now().to_zoned(jiff::tz::TimeZone::system());
    time_at(text, &now).ok_or("expected a duration such as 30m or 2d, a date such as 2026-01-02, or a time such as 2026-01-02T15:04:05Z")
}

fn time_at(text: &str, now: &Zoned) -> Option<Timestamp> {
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Some(timestamp);
    }
    if let Ok(ago) = duration::parse(text)
        && let Ok(timestamp) = now.timestamp().checked_sub(ago)
    {
        return Some(timestamp);
    }
    let local = text.parse::<civil::DateTime>().ok()?;
    now.time_zone().to_timestamp(local).ok()
}

fn size(text: &str) -> Result<u64, &'static str> {
    let quantity = Quantity::parse(text).ok();
    let bytes = quantity.and_then(|quantity| u64::try_from(quantity.value()).ok());
    bytes
        .filter(|bytes| *bytes == 0 || *bytes >= 1 << 20)
        .ok_or("expected 0, or a size of at least 1Mi")
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_without_a_zone_are_local() {
        let now = "2026-01-05T12:00+02:00[+02:00]".parse().unwrap();
        for (text, expected) in [
            ("2h", Some("2026-01-05T08:00:00Z")),
            ("2026-01-02", Some("2026-01-01T22:00:00Z")),
            ("2026-01-02 15:04", Some("2026-01-02T13:04:00Z")),
            ("2026-01-02T15:04:05Z", Some("2026-01-02T15:04:05Z")),
            ("2026-02-30", None),
        ] {
            let time = super::time_at(text, &now).map(|time| time.to_string());
            assert_eq!(time.as_deref(), expected, "{text}");
        }
    }
}
