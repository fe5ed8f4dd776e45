//! Validates a webhook's `clientConfig`, for admission and for CRD conversion. Follows
//! `apiserver/pkg/util/webhook/validation.go`.

use k8s_openapi::api::admissionregistration::v1::{ServiceReference, WebhookClientConfig};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1 as apiextensions;

use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

/// The versions of AdmissionReview and of ConversionReview that the server sends.
pub const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// Converts the `clientConfig` of a CRD, which has the same fields in a different Rust type.
pub fn of_conversion(config: &apiextensions::WebhookClientConfig) -> WebhookClientConfig {
    WebhookClientConfig {
        ca_bundle: config.ca_bundle.clone(),
        url: config.url.clone(),
        service: config.service.clone().map(|service| ServiceReference {
            name: service.name,
            namespace: service.namespace,
            path: service.path,
            port: service.port,
        }),
    }
}

pub(crate) fn validate(errors: &mut ErrorList, config: &WebhookClientConfig, at: &FieldPath) {
    match (&config.url, &config.service) {
        (Some(text), None) => validate_url(errors, text, &at.child("url")),
        (None, Some(reference)) => validate_service(errors, reference, &at.child("service")),
        _ => errors.required(at, "exactly one of url or service is required"),
    }
}

fn validate_url(errors: &mut ErrorList, text: &str, at: &FieldPath) {
    const FORM: &str = "; desired format: https://host[/path]";
    let url = match url::Url::parse(text) {
        Ok(url) => url,
        Err(error) => {
            return errors.required(at, format!("url must be a valid URL: {error}{FORM}"));
        }
    };
    if url.scheme() != "https" {
        errors.invalid(
            at,
            url.scheme(),
            format!("'https' is the only allowed URL scheme{FORM}"),
        );
    }
    // The `url` crate finds the host `a` in `https:a` and `https:///a`, but Go finds none.
    let has_host = url.has_host() && text.contains("://") && !text.contains(":///");
    if !has_host {
        errors.invalid(at, "", format!("host must be specified{FORM}"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        errors.invalid(
            at,
            url.username(),
            "user information is not permitted in the URL",
        );
    }
    for (part, name) in [
        (url.fragment(), "fragments"),
        (url.query(), "query parameters"),
    ] {
        if let Some(part) = part.filter(|part| !part.is_empty()) {
            errors.invalid(at, part, format!("{name} are not permitted in the URL"));
        }
    }
}

fn validate_service(errors: &mut ErrorList, service: &ServiceReference, at: &FieldPath) {
    for (field, value) in [("name", &service.name), ("namespace", &service.namespace)] {
        if value.is_empty() {
            errors.required(&at.child(field), "");
        }
    }
    if let Some(port) = service.port.filter(|port| !(1..=65535).contains(port)) {
        let range = names::inclusive_range(1, 65535);
        errors.invalid(
            &at.child("port"),
            port,
            format!("port is not valid: {range}"),
        );
    }
    if let Some(path) = &service.path {
        validate_path(errors, path, &at.child("path"));
    }
}

fn validate_path(errors: &mut ErrorList, path: &str, at: &FieldPath) {
    if matches!(path, "" | "/") {
        return;
    }
    let Some(rest) = path.strip_prefix('/') else {
        return errors.invalid(at, path, "must start with a '/'");
    };
    let segments = rest.strip_suffix('/').unwrap_or(rest).split('/');
    for (index, segment) in segments.enumerate() {
        if segment.is_empty() {
            errors.invalid(at, path, format!("segment[{index}] may not be empty"));
            continue;
        }
        for fault in names::dns_subdomain(segment) {
            errors.invalid(at, path, format!("segment[{index}]: {fault}"));
        }
    }
}

pub(crate) fn review_versions(errors: &mut ErrorList, versions: &[String], at: &FieldPath) {
    let known = REVIEW_VERSIONS.join(", ");
    if versions.is_empty() {
        return errors.required(at, format!("must specify one of {known}"));
    }
    let mut seen = std::collections::BTreeSet::new();
    for (index, version) in versions.iter().enumerate() {
        if !seen.insert(version.as_str()) {
            errors.invalid(&at.index(index), version.as_str(), "duplicate version");
        }
        errors.report_problems(&at.index(index), version, names::dns_1035_label(version));
    }
    if !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        errors.invalid(
            at,
            versions,
            format!("must include at least one of {known}"),
        );
    }
}
