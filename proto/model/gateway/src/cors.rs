//! Cross-origin resource sharing: the response to a preflight request, and the headers of other responses.

use http::Method;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

const DEFAULT_MAX_AGE: u32 = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Cors {
    pub allow_origins: Vec<String>,
    pub allow_credentials: bool,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    /// How long a preflight response may be cached, in seconds.
    pub max_age: Option<u32>,
    /// Whether to follow ingress-nginx instead of the Gateway API. A wildcard in an allowed origin
    /// then matches exactly one DNS label, and an allowed origin `*` is returned literally rather
    /// than replaced by the request's origin.
    #[serde(skip)]
    pub one_label: bool,
}

pub fn is_preflight(method: &Method, request: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && request.contains_key(header::ORIGIN)
        && request.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Splits an origin into its scheme and its host. The host keeps its port, unless that is the
/// scheme's default.
fn split_origin(origin: &str) -> Option<(&str, &str)> {
    let (scheme, host) = origin.split_once("://")?;
    let default_port = if scheme == "https" { ":443" } else { ":80" };
    Some((scheme, host.strip_suffix(default_port).unwrap_or(host)))
}

impl Cors {
    /// Whether an entry of `allow_origins` matches. The entry `*` matches any origin. Any other
    /// entry must match in scheme, host and port, and its host may have a wildcard.
    pub fn allows(&self, origin: &str) -> bool {
        let matches = |allowed: &String| match (split_origin(allowed), split_origin(origin)) {
            (Some((scheme, pattern)), Some((origin_scheme, host))) => {
                let dots = |name: &str| name.matches('.').count();
                scheme == origin_scheme
                    && crate::hostname::matches(pattern, host)
                    && (!self.one_label || dots(pattern) == dots(host))
            }
            _ => allowed == "*",
        };
        self.allow_origins.iter().any(matches)
    }

    /// The headers for the response to a request. An origin that is not allowed gets only `Vary`.
    pub fn headers(&self, method: &Method, request: &HeaderMap) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::VARY, HeaderValue::from_static("Origin"));
        let any = HeaderValue::from_static("*");
        // `one_label` selects ingress-nginx's behaviour, in which `*` is returned literally.
        let returns_literal_star = self.one_label && self.allow_origins == ["*"];
        let origin = if returns_literal_star {
            Some(&any)
        } else {
            request.get(header::ORIGIN)
        };
        let Some(origin) =
            origin.filter(|value| value.to_str().is_ok_and(|text| self.allows(text)))
        else {
            return headers;
        };
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        if self.allow_credentials {
            let yes = HeaderValue::from_static("true");
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, yes);
        }
        // `*` must not be sent for methods or headers, because browsers take it literally in a
        // request with credentials. The response repeats the preflight's header `requested`
        // instead.
        let mut add_list = |name: HeaderName, values: &[String], requested: Option<HeaderName>| {
            let value = match requested {
                Some(requested) if values.iter().any(|allowed| allowed == "*") => {
                    request.get(requested).cloned()
                }
                _ if values.is_empty() => None,
                _ => HeaderValue::try_from(values.join(", ")).ok(),
            };
            if let Some(value) = value {
                headers.insert(name, value);
            }
        };
        add_list(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            &self.expose_headers,
            None,
        );
        if is_preflight(method, request) {
            let requested = Some(header::ACCESS_CONTROL_REQUEST_METHOD);
            add_list(
                header::ACCESS_CONTROL_ALLOW_METHODS,
                &self.allow_methods,
                requested,
            );
            let requested = Some(header::ACCESS_CONTROL_REQUEST_HEADERS);
            add_list(
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                &self.allow_headers,
                requested,
            );
            let seconds = self.max_age.unwrap_or(DEFAULT_MAX_AGE);
            headers.insert(header::ACCESS_CONTROL_MAX_AGE, seconds.into());
        }
        headers
    }
}

/// Adds the CORS headers to a response, replacing the backend's own, which may allow more.
pub fn apply(cors: HeaderMap, response: &mut HeaderMap) {
    response.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
    response.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
    for (name, value) in &cors {
        if name == header::VARY {
            response.append(name, value.clone());
        } else {
            response.insert(name, value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_must_match_in_scheme_host_and_port() {
        for (allowed, origin, expected) in [
            ("*", "https://a.test", true),
            ("https://a.test:443", "https://a.test", true),
            ("https://*.a.test", "https://b.c.a.test", true),
            ("https://*.a.test", "https://evil-a.test", false),
            ("https://a.test", "http://a.test", false),
            ("https://a.test", "https://a.test:8443", false),
            ("https://a.test", "null", false),
        ] {
            let cors = Cors {
                allow_origins: vec![allowed.to_owned()],
                ..Cors::default()
            };
            let request = HeaderMap::from_iter([(header::ORIGIN, origin.parse().unwrap())]);
            let mut response = HeaderMap::new();
            response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, "*".parse().unwrap());
            apply(cors.headers(&Method::GET, &request), &mut response);
            let found = response.get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
            assert_eq!(found.is_some(), expected, "{allowed} {origin}");
        }
    }
}
