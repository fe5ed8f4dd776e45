//! Flags for the sources of custom and external metrics. They are named as in prometheus-adapter,
//! except for the flag of the rules file.

use caravel_server::{MetricsConfig, PrometheusConfig};
use clap::Args;
use std::path::PathBuf;

#[derive(Args, Debug, Clone)]
pub struct MetricsArgs {
    /// File of rules that map series to custom and external metrics, in prometheus-adapter's format. Use the same file on all
    /// servers. Default: counters (`_total`) are served as rates, other series unchanged.
    #[arg(long, env = "CARAVEL_METRICS_RULES", value_name = "FILE")]
    pub metrics_rules: Option<PathBuf>,
    /// URL of a Prometheus to query for custom and external metrics, such as http://ADDRESS:9090. Default: nodes scrape their own
    /// pods.
    #[arg(long, env = "CARAVEL_PROMETHEUS_URL", value_name = "URL")]
    pub prometheus_url: Option<String>,
    /// PEM file with the CA that signed Prometheus' certificate. Default: the system's trusted CAs.
    #[arg(
        long,
        env = "CARAVEL_PROMETHEUS_CA_FILE",
        value_name = "FILE",
        requires = "prometheus_url"
    )]
    pub prometheus_ca_file: Option<PathBuf>,
    /// File containing a bearer token for Prometheus.
    #[arg(
        long,
        env = "CARAVEL_PROMETHEUS_TOKEN_FILE",
        value_name = "FILE",
        requires = "prometheus_url"
    )]
    pub prometheus_token_file: Option<PathBuf>,
}

impl MetricsArgs {
    pub fn into_config(self) -> MetricsConfig {
        MetricsConfig {
            rules: self.metrics_rules,
            prometheus: self.prometheus_url.map(|url| PrometheusConfig {
                url,
                ca_file: self.prometheus_ca_file,
                token_file: self.prometheus_token_file,
            }),
        }
    }
}
