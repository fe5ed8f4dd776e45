//! Validation of Ingresses. Follows `pkg/apis/networking/validation`.

use std::net::IpAddr;

use caravel_api::{FieldErrors, names};
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressLoadBalancerStatus, IngressStatus,
};

use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty, omit_empty};

const PATH_TYPES: &[&str] = &["Exact", "ImplementationSpecific", "Prefix"];
const NOT_AN_ADDRESS: &str = "must be a DNS name, not an IP address";

impl Strategy for Ingress {
    const TRACKS_GENERATION: bool = true;

    /// Clears an empty `host`, as Go's `omitempty` does.
    fn normalise(&mut self) {
        let rules = self.spec.get_or_insert_default().rules.iter_mut().flatten();
        rules.for_each(|rule| omit_empty(&mut rule.host));
    }

    fn prepare_create(&mut self) {
        self.status = Some(IngressStatus {
            load_balancer: Some(IngressLoadBalancerStatus::default()),
        });
    }

    // These methods have the implementation that most kinds share.
    standard_methods!(prepare_update, prepare_status, increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let spec = self.spec.clone().unwrap_or_default();
        let rules = spec.rules.unwrap_or_default();
        match &spec.default_backend {
            Some(default) => validate_backend(&mut errors, default, &at.child("defaultBackend")),
            None if rules.is_empty() => errors
                .invalid_without_value(&at, "either `defaultBackend` or `rules` must be specified"),
            None => {}
        }
        if let Some(class) = &spec.ingress_class_name {
            errors.report_problems(
                &at.child("ingressClassName"),
                class,
                names::dns_subdomain(class),
            );
        }
        for (index, rule) in rules.iter().enumerate() {
            let rules_at = at.child("rules");
            let at = rules_at.index(index);
            if let Some(name) = &rule.host {
                validate_host(&mut errors, name, &at.child("host"));
            }
            let Some(http) = &rule.http else { continue };
            let http_at = at.child("http");
            let at = http_at.child("paths");
            if http.paths.is_empty() {
                errors.required(&at, "");
            }
            for (index, path) in http.paths.iter().enumerate() {
                validate_path(&mut errors, path, &at.index(index));
            }
        }
        for (index, tls) in spec.tls.iter().flatten().enumerate() {
            let tls_at = at.child("tls");
            let at = tls_at.index(index);
            for (index, name) in tls.hosts.iter().flatten().enumerate() {
                errors.report_problems(&at.child("hosts").index(index), name, host_problems(name));
            }
            if let Some(secret) = non_empty(&tls.secret_name) {
                errors.report_problems(
                    &at.child("secretName"),
                    secret,
                    names::dns_subdomain(secret),
                );
            }
        }
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let (mut errors, at) = (
            ErrorList::new(),
            FieldPath::Root.child("status.loadBalancer.ingress"),
        );
        let balancer = self.status.iter().flat_map(|status| &status.load_balancer);
        for (index, entry) in balancer
            .flat_map(|balancer| balancer.ingress.iter().flatten())
            .enumerate()
        {
            if let Some(ip) = non_empty(&entry.ip) {
                errors.report_problems(&at.index(index).child("ip"), ip, names::ip(ip));
            }
            if let Some(name) = non_empty(&entry.hostname) {
                validate_host(&mut errors, name, &at.index(index).child("hostname"));
            }
        }
        errors.into_errors()
    }
}

fn host_problems(name: &str) -> Vec<String> {
    names::dns_subdomain(name.strip_prefix("*.").unwrap_or(name))
}

fn validate_host(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    if name.parse::<IpAddr>().is_ok() {
        errors.invalid(at, name, NOT_AN_ADDRESS);
    }
    errors.report_problems(at, name, host_problems(name));
}

fn validate_path(errors: &mut ErrorList, path: &HTTPIngressPath, at: &FieldPath) {
    let (text, text_at) = (path.path.as_deref().unwrap_or_default(), at.child("path"));
    match path.path_type.as_str() {
        "" => errors.required(&at.child("pathType"), "pathType must be specified"),
        "ImplementationSpecific" if text.is_empty() || text.starts_with('/') => {}
        kind if !PATH_TYPES.contains(&kind) => {
            errors.not_supported(&at.child("pathType"), kind, PATH_TYPES)
        }
        _ if !text.starts_with('/') => errors.invalid(&text_at, text, "must be an absolute path"),
        _ => {
            for part in ["//", "/./", "/../", "%2f", "%2F"]
                .into_iter()
                .filter(|part| text.contains(part))
            {
                errors.invalid(&text_at, text, format!("must not contain '{part}'"));
            }
            for end in ["/..", "/."].into_iter().filter(|end| text.ends_with(end)) {
                errors.invalid(&text_at, text, format!("cannot end with '{end}'"));
            }
        }
    }
    validate_backend(errors, &path.backend, &at.child("backend"));
}

fn validate_backend(errors: &mut ErrorList, backend: &IngressBackend, at: &FieldPath) {
    let service = match (&backend.service, &backend.resource) {
        (Some(_), Some(_)) => {
            return errors.invalid(at, "", "cannot set both resource and service backends");
        }
        (None, None) => return errors.invalid(at, "", "resource or service backend is required"),
        (None, Some(resource)) => {
            for (field, text) in [("kind", &resource.kind), ("name", &resource.name)] {
                if text.is_empty() {
                    errors.required(&at.child("resource").child(field), "");
                }
            }
            return;
        }
        (Some(service), None) => service,
    };
    let service_at = at.child("service");
    match service.name.as_str() {
        "" => errors.required(&service_at.child("name"), ""),
        name => errors.report_problems(&service_at.child("name"), name, names::dns_label(name)),
    }
    let (port, port_at) = (
        service.port.clone().unwrap_or_default(),
        service_at.child("port"),
    );
    match (
        non_empty(&port.name),
        port.number.filter(|number| *number != 0),
    ) {
        (Some(_), Some(_)) => errors.invalid(at, "", "cannot set both port name & port number"),
        (None, None) => errors.required(at, "port name or number is required"),
        (Some(name), None) => {
            errors.report_problems(&port_at.child("name"), name, names::port_name(name))
        }
        (None, Some(number)) => errors.report_number_problems(
            &port_at.child("number"),
            number.into(),
            names::port_number(number),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn errors_name_the_invalid_field() {
        let good = json!({"spec": {"tls": [{"hosts": ["*.example.com"]}], "rules": [{"host": "a.example.com", "http": {"paths": [
            {"path": "/a", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}]}}]}});
        // Each case replaces the text `from` by `to` in the valid Ingress, and gives the path of
        // the expected error.
        for (from, to, expected) in [
            ("/a", "/b", ""),
            ("a.example.com", "10.0.0.1", "spec.rules[0].host"),
            ("*.example", "a.*.example", "spec.tls[0].hosts[0]"),
            ("/a", "a", "spec.rules[0].http.paths[0].path"),
            ("/a", "/a/../b", "spec.rules[0].http.paths[0].path"),
            ("Prefix", "Near", "spec.rules[0].http.paths[0].pathType"),
            ("80", "0", "spec.rules[0].http.paths[0].backend"),
            (
                "80",
                "70000",
                "spec.rules[0].http.paths[0].backend.service.port.number",
            ),
        ] {
            let ingress: Ingress =
                serde_json::from_str(&good.to_string().replace(from, to)).unwrap();
            let paths: String = ingress
                .validate()
                .0
                .into_iter()
                .map(|error| error.path)
                .collect();
            assert_eq!(paths, expected, "{to}");
        }
    }
}
