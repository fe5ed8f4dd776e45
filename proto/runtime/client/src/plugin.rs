//! Runs a kubeconfig's exec plugin as client-go does (`plugin/pkg/client/auth/exec`). Errors never
//! quote the plugin's arguments or output, which may be secret.
//!
//! The implementation in `kube` is not used, because it hides a non-interactive plugin's prompts,
//! does not check for a terminal, and ignores a plugin that returns no credentials.

use crate::error::ConnectError;
use http::HeaderValue;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::config::{ExecConfig, ExecInteractiveMode};
use serde::Deserialize;
use serde_json::json;
use std::io::IsTerminal as _;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

/// A token is replaced this long before it expires, so that it is still valid when a request arrives.
const EXPIRY_MARGIN_SECONDS: i64 = 10;

#[derive(Deserialize)]
struct ExecCredential {
    status: Option<Status>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    token: Option<String>,
    client_certificate_data: Option<String>,
    client_key_data: Option<String>,
    expiration_timestamp: Option<Time>,
}

struct Credentials {
    authorization: Option<HeaderValue>,
    certificate: Option<(String, String)>,
    expires: Option<Timestamp>,
}

pub(crate) struct Plugin {
    exec: ExecConfig,
    current: Mutex<Credentials>,
}

impl Plugin {
    /// Blocks while the plugin runs.
    pub fn run(exec: ExecConfig) -> Result<Self, ConnectError> {
        let current = Mutex::new(credentials(&exec)?);
        Ok(Self { exec, current })
    }

    /// The client certificate and its key, as PEM.
    pub fn certificate(&self) -> Option<(String, String)> {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.certificate.clone()
    }

    /// Returns the value of the `Authorization` header. If the token has expired, the plugin is run
    /// again first. If that run fails, the old token is returned, so the request is never
    /// anonymous.
    pub fn authorization(&self) -> Option<HeaderValue> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let soon = caravel_host::clock::machine_now().as_second() + EXPIRY_MARGIN_SECONDS;
        let is_expired = current.expires.is_some_and(|at| at.as_second() <= soon);
        if is_expired && current.authorization.is_some() {
            match caravel_host::blocking(|| credentials(&self.exec)) {
                Ok(new) if new.authorization.is_some() => *current = new,
                Ok(_) => tracing::warn!("the exec plugin returned no new token"),
                Err(error) => tracing::warn!("{error}"),
            }
        }
        current.authorization.clone()
    }
}

fn credentials(exec: &ExecConfig) -> Result<Credentials, ConnectError> {
    let parsed = execute(exec).and_then(|output| parse(&output).map_err(String::from));
    parsed.map_err(|cause| ConnectError::Plugin {
        command: exec.command.clone().unwrap_or_default(),
        // Put the cause on one line.
        cause: Vec::from_iter(cause.split_whitespace()).join(" "),
    })
}

/// Returns the plugin's standard output.
fn execute(exec: &ExecConfig) -> Result<String, String> {
    let has_terminal = std::io::stdin().is_terminal();
    let interactive = is_interactive(exec.interactive_mode.as_ref(), has_terminal)?;
    let mut spec = json!({"interactive": interactive});
    if exec.provide_cluster_info {
        spec["cluster"] = json!(exec.cluster);
    }
    let info = json!({"kind": "ExecCredential", "apiVersion": exec.api_version, "spec": spec});
    let variables = exec.env.iter().flatten();
    let mut command = Command::new(exec.command.as_ref().ok_or("it has no command")?);
    command
        .args(exec.args.iter().flatten())
        .envs(variables.filter_map(|variable| variable.get("name").zip(variable.get("value"))))
        .env("KUBERNETES_EXEC_INFO", info.to_string())
        .stderr(Stdio::inherit());
    if interactive {
        command.stdin(Stdio::inherit());
    }
    let hint = exec.install_hint.as_deref().unwrap_or_default();
    let output = command
        .output()
        .map_err(|error| format!("{error}. {hint}"))?;
    if !output.status.success() {
        return Err(output.status.to_string());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn is_interactive(
    mode: Option<&ExecInteractiveMode>,
    has_terminal: bool,
) -> Result<bool, &'static str> {
    match mode {
        Some(ExecInteractiveMode::Never) => Ok(false),
        Some(ExecInteractiveMode::Always) if !has_terminal => {
            Err("its interactiveMode is Always, but standard input is not a terminal")
        }
        _ => Ok(has_terminal),
    }
}

fn parse(output: &str) -> Result<Credentials, &'static str> {
    let credential: ExecCredential = serde_json::from_str(output)
        .or_else(|_| caravel_yaml::from_str(output))
        .map_err(|_| "its output is not an ExecCredential")?;
    let status = credential.status.unwrap_or_default();
    let given = |field: Option<String>| field.filter(|text| !text.is_empty());
    let token = given(status.token);
    let cert = given(status.client_certificate_data);
    let certificate = match (cert, given(status.client_key_data)) {
        (Some(cert), Some(key)) => Some((cert, key)),
        (None, None) if token.is_some() => None,
        (None, None) => return Err("it returned neither a token nor a certificate"),
        (Some(_), None) => return Err("it returned a certificate without a key"),
        (None, Some(_)) => return Err("it returned a key without a certificate"),
    };
    let mut authorization = token
        .map(|token| HeaderValue::try_from(format!("Bearer {token}")))
        .transpose()
        .map_err(|_| "its token contains a control character")?;
    if let Some(header) = &mut authorization {
        header.set_sensitive(true);
    }
    Ok(Credentials {
        authorization,
        certificate,
        expires: status.expiration_timestamp.map(|time| time.0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Plugin {
        let exec = json!({"command": "sh", "args": ["-c", script], "interactiveMode": "Never"});
        Plugin::run(serde_json::from_value(exec).unwrap()).unwrap()
    }

    #[test]
    fn a_plugin_is_interactive_only_with_a_terminal() {
        use ExecInteractiveMode::{Always, IfAvailable, Never};
        for (mode, has_terminal, expected) in [
            (None, true, Some(true)),
            (None, false, Some(false)),
            (Some(IfAvailable), false, Some(false)),
            (Some(Never), true, Some(false)),
            (Some(Always), true, Some(true)),
            (Some(Always), false, None),
        ] {
            let found = is_interactive(mode.as_ref(), has_terminal).ok();
            assert_eq!(found, expected, "{mode:?} {has_terminal}");
        }
    }

    #[test]
    fn a_plugin_that_is_not_interactive_shares_our_stderr() {
        shell(r#"[ /proc/$$/fd/2 -ef /proc/$PPID/fd/2 ] && echo '{"status": {"token": "t"}}'"#);
    }

    #[test]
    fn only_an_expired_token_is_replaced() {
        for (year, is_replaced) in [(2000, true), (9000, false)] {
            // The token is the shell's PID, so it differs in each run.
            let status =
                json!({"token": "'$$'", "expirationTimestamp": format!("{year}-01-01T00:00:00Z")});
            let plugin = shell(&format!("echo '{}'", json!({"status": status})));
            let first = plugin.authorization().unwrap();
            assert_eq!(plugin.authorization().unwrap() != first, is_replaced);
        }
    }
}
