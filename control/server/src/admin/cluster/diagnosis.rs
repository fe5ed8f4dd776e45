//! Serves the findings of `caravel doctor`. Diagnoses run one at a time, with the server's admin kubeconfig.

use crate::config::{Check, ServerConfig};
use caravel_client::describe;
use caravel_rpc::cluster::v1::finding::Severity;
use caravel_rpc::cluster::v1::{DiagnoseResponse, Finding};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::Status;

/// How long a result is reused, so that many callers cost no more than one.
const TTL: Duration = Duration::from_secs(2);

pub(super) struct Doctor {
    /// The function that runs the checks. The `caravel` binary supplies it, but a server in a test
    /// might have none.
    check: Option<Check>,
    kubeconfig: PathBuf,
    last: Mutex<Option<(Instant, DiagnoseResponse)>>,
}

impl Doctor {
    pub(super) fn new(config: &ServerConfig) -> Self {
        Self {
            check: config.ui.diagnosis,
            kubeconfig: config.kubeconfig_path(),
            last: Mutex::default(),
        }
    }

    pub(super) async fn diagnose(&self) -> Result<DiagnoseResponse, Status> {
        let Some(check) = self.check else {
            return Err(Status::unimplemented("this server has no doctor"));
        };
        let mut last = self.last.lock().await;
        if let Some((_, response)) = last.as_ref().filter(|(at, _)| at.elapsed() < TTL) {
            return Ok(response.clone());
        }
        let document = check(self.kubeconfig.clone()).await;
        let document = document.map_err(|error| Status::unavailable(describe(&error)))?;
        let diagnosis = response(&document);
        *last = Some((Instant::now(), diagnosis.clone()));
        Ok(diagnosis)
    }
}

/// Converts the document of `caravel doctor -o json`.
fn response(document: &Value) -> DiagnoseResponse {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let items = |name: &str| document[name].as_array().into_iter().flatten();
    let finding = |found: &Value| {
        let severity = Severity::from_str_name(&text(&found["severity"]).to_uppercase());
        Finding {
            severity: severity.unwrap_or(Severity::Unspecified).into(),
            code: text(&found["code"]),
            subject: text(&found["subject"]),
            message: text(&found["message"]),
            remedy: text(&found["remedy"]),
        }
    };
    DiagnoseResponse {
        healthy: document["healthy"] == true,
        findings: items("findings").map(finding).collect(),
        checked: items("checked").map(text).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_finding_keeps_its_severity_and_texts() {
        for (word, severity) in [
            ("problem", Severity::Problem),
            ("warning", Severity::Warning),
            ("notice", Severity::Notice),
        ] {
            let found = json!({"severity": word, "code": "a", "subject": "b", "message": "c", "remedy": "d"});
            let converted = response(&json!({"healthy": true, "findings": [found]}));
            let expected = Finding {
                severity: severity.into(),
                code: "a".into(),
                subject: "b".into(),
                message: "c".into(),
                remedy: "d".into(),
            };
            assert!(converted.healthy);
            assert_eq!(converted.findings, [expected]);
        }
    }
}
