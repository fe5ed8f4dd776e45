//! The audit log's flags, named as upstream's `--audit-log-*`. The API server decides which events are recorded.

use anyhow::{Context as _, anyhow};
use caravel_server::AuditLog;
use clap::Args;
use std::path::PathBuf;

#[derive(Args, Debug, Clone)]
pub struct AuditArgs {
    /// Audit log file: one audit.k8s.io/v1 Event per line. Default: no audit log.
    #[arg(long, env = "CARAVEL_AUDIT_LOG_PATH", value_name = "FILE")]
    pub audit_log_path: Option<PathBuf>,
    /// Audit policy file: which requests are recorded, and at which level. Default: every request, without bodies.
    #[arg(long, env = "CARAVEL_AUDIT_POLICY_FILE", value_name = "FILE")]
    pub audit_policy_file: Option<PathBuf>,
    /// Size in megabytes at which the audit log is rotated.
    #[arg(
        long,
        env = "CARAVEL_AUDIT_LOG_MAXSIZE",
        value_name = "MB",
        default_value_t = 100
    )]
    pub audit_log_maxsize: u64,
    /// Number of rotated audit log files to keep.
    #[arg(
        long,
        env = "CARAVEL_AUDIT_LOG_MAXBACKUP",
        value_name = "FILES",
        default_value_t = 10
    )]
    pub audit_log_maxbackup: usize,
}

impl AuditArgs {
    /// Returns the audit log's settings, or `None` if `--audit-log-path` is not set.
    pub fn into_log(self) -> anyhow::Result<Option<AuditLog>> {
        let mut log = self.audit_log_path.map(|path| AuditLog {
            path,
            max_bytes: self.audit_log_maxsize.max(1) << 20,
            backups: self.audit_log_maxbackup,
            policy: None,
        });
        if let Some(path) = &self.audit_policy_file {
            let log = log.as_mut();
            let log = log.context("--audit-policy-file needs --audit-log-path")?;
            let text = caravel_yaml::read_file(path).map_err(|error| error.to_string());
            text.and_then(|text| log.set_policy(&text).map_err(|error| error.to_string()))
                .map_err(|why| anyhow!("load the audit policy {}: {why}", path.display()))?;
        }
        Ok(log)
    }
}
