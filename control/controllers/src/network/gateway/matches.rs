//! Translates the matches of HTTPRoutes and GRPCRoutes into the form that the Gateway's proxies
//! use. A match on a gRPC service and method becomes a match on the path `/service/method`.

use std::collections::HashSet;

use caravel_gateway::config::{Match, Parameter, Path};

use super::spec::{self, Method, TypedValue};

const REGEX: &str = "RegularExpression";

pub fn translate(given: &spec::Match) -> Match {
    let mut translated = Match {
        path: given.path.as_ref().map(path).unwrap_or_default(),
        method: None,
        headers: parameters(&given.headers, str::to_ascii_lowercase),
        query: parameters(&given.query_params, str::to_owned),
    };
    match &given.method {
        None => {}
        Some(Method::Http(method)) => translated.method = Some(method.clone()),
        Some(Method::Grpc {
            r#type,
            service,
            method,
        }) => {
            let is_regex = r#type.as_deref() == Some(REGEX);
            grpc(
                &mut translated,
                is_regex,
                service.as_deref(),
                method.as_deref(),
            );
        }
    }
    translated
}

fn path(given: &TypedValue) -> Path {
    match given.r#type.as_str() {
        "Exact" => Path::Exact(given.value.clone()),
        REGEX => Path::Regex(given.value.clone()),
        _ => Path::Prefix(given.value.trim_end_matches('/').to_owned()),
    }
}

/// Translates header or query matches. If several have the same name, only the first counts.
fn parameters(given: &[TypedValue], normalize: fn(&str) -> String) -> Vec<Parameter> {
    let mut seen = HashSet::new();
    let parameters = given.iter().map(|parameter| Parameter {
        name: normalize(&parameter.name),
        value: parameter.value.clone(),
        is_regex: parameter.r#type == REGEX,
    });
    parameters
        .filter(|parameter| seen.insert(parameter.name.clone()))
        .collect()
}

/// Adds a match on a gRPC service and method to `translated`.
fn grpc(translated: &mut Match, is_regex: bool, service: Option<&str>, method: Option<&str>) {
    match (service, method) {
        _ if is_regex => {
            let [service, method] = [service, method].map(|part| part.unwrap_or("[^/]+"));
            translated.path = Path::Regex(format!("/(?:{service})/(?:{method})"));
        }
        (Some(service), Some(method)) => {
            translated.path = Path::Exact(format!("/{service}/{method}"))
        }
        (Some(service), None) => translated.path = Path::Prefix(format!("/{service}")),
        // A method without a service is matched on the pseudo-header `:path`. If it were translated
        // to a path match, it would take precedence over the matches that name a service.
        (None, Some(method)) => translated.headers.push(Parameter {
            name: ":path".to_owned(),
            value: format!("/[^/]+/{method}"),
            is_regex: true,
        }),
        (None, None) => {}
    }
}
