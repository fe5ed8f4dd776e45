//! Validates probes, lifecycle hooks and their handlers.
//!
//! Follows `validateProbe`, `validateHandler` and `validateLifecycle` of
//! `pkg/apis/core/validation`.

use k8s_openapi::api::core::v1::{
    ExecAction, HTTPGetAction, Lifecycle, Probe, SleepAction, TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

/// The type of a container's probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProbeType {
    Liveness,
    Readiness,
    Startup,
}

/// Validates a probe. `grace_seconds` is the pod's `terminationGracePeriodSeconds`, and `at` is the
/// field path for errors.
pub fn validate(
    errors: &mut ErrorList,
    probe: &Probe,
    probe_type: ProbeType,
    grace_seconds: Option<i64>,
    at: &FieldPath,
) {
    let handler = Handler {
        exec: probe.exec.as_ref(),
        http_get: probe.http_get.as_ref(),
        tcp_socket: probe.tcp_socket.as_ref(),
        grpc: probe.grpc.as_ref().map(|action| action.port),
        sleep: None,
    };
    handler.validate(errors, grace_seconds, at);
    for (name, value) in [
        ("initialDelaySeconds", probe.initial_delay_seconds),
        ("timeoutSeconds", probe.timeout_seconds),
        ("periodSeconds", probe.period_seconds),
        ("successThreshold", probe.success_threshold),
        ("failureThreshold", probe.failure_threshold),
    ] {
        errors.not_negative(&at.child(name), i64::from(value.unwrap_or(0)));
    }
    let grace_at = at.child("terminationGracePeriodSeconds");
    if let Some(seconds) = probe.termination_grace_period_seconds {
        if seconds <= 0 {
            errors.invalid(&grace_at, seconds, "must be greater than 0");
        }
        if probe_type == ProbeType::Readiness {
            errors.invalid(&grace_at, seconds, "must not be set for readinessProbes");
        }
    }
    let successes = probe.success_threshold.unwrap_or(0);
    if probe_type != ProbeType::Readiness && successes != 1 {
        errors.invalid(&at.child("successThreshold"), successes, "must be 1");
    }
}

pub fn validate_lifecycle(
    errors: &mut ErrorList,
    lifecycle: &Lifecycle,
    grace_seconds: Option<i64>,
    at: &FieldPath,
) {
    for (name, handler) in [
        ("postStart", &lifecycle.post_start),
        ("preStop", &lifecycle.pre_stop),
    ] {
        if let Some(handler) = handler {
            let handler = Handler {
                exec: handler.exec.as_ref(),
                http_get: handler.http_get.as_ref(),
                tcp_socket: handler.tcp_socket.as_ref(),
                grpc: None,
                sleep: handler.sleep.as_ref(),
            };
            handler.validate(errors, grace_seconds, &at.child(name));
        }
    }
}

/// The action of a probe or a lifecycle hook.
struct Handler<'a> {
    exec: Option<&'a ExecAction>,
    http_get: Option<&'a HTTPGetAction>,
    tcp_socket: Option<&'a TCPSocketAction>,
    /// The port of a gRPC action.
    grpc: Option<i32>,
    sleep: Option<&'a SleepAction>,
}

impl Handler<'_> {
    fn validate(&self, errors: &mut ErrorList, grace_seconds: Option<i64>, at: &FieldPath) {
        let mut set_actions = [
            ("exec", self.exec.is_some()),
            ("httpGet", self.http_get.is_some()),
            ("tcpSocket", self.tcp_socket.is_some()),
            ("grpc", self.grpc.is_some()),
            ("sleep", self.sleep.is_some()),
        ]
        .into_iter()
        .filter_map(|(name, is_set)| is_set.then_some(name));
        match set_actions.next() {
            None => errors.required(at, "must specify a handler type"),
            Some("exec") => {
                if self
                    .exec
                    .and_then(|action| action.command.as_ref())
                    .is_none_or(Vec::is_empty)
                {
                    errors.required(&at.child("exec").child("command"), "");
                }
            }
            Some("httpGet") => {
                if let Some(action) = self.http_get {
                    http_get(errors, action, &at.child("httpGet"));
                }
            }
            Some("tcpSocket") => {
                if let Some(action) = self.tcp_socket {
                    port(errors, &action.port, &at.child("tcpSocket").child("port"));
                }
            }
            Some("grpc") => {
                let port = self.grpc.unwrap_or_default();
                errors.report_number_problems(
                    &at.child("grpc").child("port"),
                    i64::from(port),
                    names::port_number(port),
                );
            }
            // The only remaining action is `sleep`.
            Some(_) => {
                let seconds = self.sleep.map_or(0, |action| action.seconds);
                if let Some(grace_seconds) = grace_seconds
                    && !(0..=grace_seconds).contains(&seconds)
                {
                    let detail = format!(
                        "must be non-negative and less than terminationGracePeriodSeconds ({grace_seconds})"
                    );
                    errors.invalid(&at.child("sleep"), seconds, detail);
                }
            }
        }
        for extra in set_actions {
            errors.forbidden(&at.child(extra), "may not specify more than 1 handler type");
        }
    }
}

fn http_get(errors: &mut ErrorList, action: &HTTPGetAction, at: &FieldPath) {
    if non_empty(&action.path).is_none() {
        errors.required(&at.child("path"), "");
    }
    port(errors, &action.port, &at.child("port"));
    match action.scheme.as_deref() {
        Some("HTTP" | "HTTPS") => {}
        other => errors.not_supported(
            &at.child("scheme"),
            other.unwrap_or_default(),
            &["HTTP", "HTTPS"],
        ),
    }
    for header in action.http_headers.iter().flatten() {
        errors.report_problems(
            &at.child("httpHeaders"),
            &header.name,
            names::header_name(&header.name),
        );
    }
}

/// Validates a port number or port name.
pub fn port(errors: &mut ErrorList, port: &IntOrString, at: &FieldPath) {
    match port {
        IntOrString::Int(number) => {
            errors.report_number_problems(at, i64::from(*number), names::port_number(*number))
        }
        IntOrString::String(name) => errors.report_problems(at, name, names::port_name(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn invalid_probes_are_reported_with_their_field_path() {
        // `want` is the error message, in which `p` is the probe's path. `[]` means that there is
        // no error.
        for (probe_type, given, want) in [
            (
                ProbeType::Liveness,
                json!({"exec": {"command": ["x"]}, "successThreshold": 1}),
                "[]",
            ),
            (
                ProbeType::Liveness,
                json!({"successThreshold": 1}),
                "p: Required value: must specify a handler type",
            ),
            (
                ProbeType::Liveness,
                json!({"exec": {"command": ["x"]}, "successThreshold": 2}),
                "p.successThreshold: Invalid value: 2: must be 1",
            ),
            (
                ProbeType::Readiness,
                json!({"exec": {"command": ["x"]}, "successThreshold": 2}),
                "[]",
            ),
            (
                ProbeType::Readiness,
                json!({"exec": {}}),
                "p.exec.command: Required value",
            ),
            (
                ProbeType::Readiness,
                json!({"exec": {"command": ["x"]}, "tcpSocket": {"port": 1}}),
                "p.tcpSocket: Forbidden: may not specify more than 1 handler type",
            ),
            (
                ProbeType::Readiness,
                json!({"httpGet": {"path": "/", "port": 0, "scheme": "HTTP"}}),
                "p.httpGet.port: Invalid value: 0: must be between 1 and 65535, inclusive",
            ),
            (
                ProbeType::Readiness,
                json!({"httpGet": {"path": "/", "port": "web", "scheme": "FTP"}}),
                "p.httpGet.scheme: Unsupported value: \"FTP\": supported values: \"HTTP\", \"HTTPS\"",
            ),
            (
                ProbeType::Readiness,
                json!({"tcpSocket": {"port": 80}, "periodSeconds": -1}),
                "p.periodSeconds: Invalid value: -1: must be greater than or equal to 0",
            ),
        ] {
            let probe: Probe = serde_json::from_value(given.clone()).unwrap();
            let mut errors = ErrorList::new();
            validate(
                &mut errors,
                &probe,
                probe_type,
                Some(30),
                &FieldPath::Root.child("p"),
            );
            assert_eq!(errors.into_errors().message(), want, "{given}");
        }
    }
}
