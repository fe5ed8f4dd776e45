//! Route filters, which modify a request or its response. Their fields mirror the Gateway API's
//! types.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

use crate::cors::Cors;

/// Headers that routes must not modify, because they frame a message or belong to one connection.
/// A route that set them could smuggle requests onto a shared connection to a backend.
const RESERVED: &[&str] = &[
    "connection",
    "content-length",
    "host",
    "te",
    "transfer-encoding",
    "upgrade",
    "x-caravel-hop",
];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Filter {
    RequestHeaders(Headers),
    ResponseHeaders(Headers),
    Redirect(Redirect),
    Rewrite(Rewrite),
    Cors(Cors),
    /// Copies a fraction of the requests to the route's Service with the index `service`. `share`
    /// is the numerator and the denominator of that fraction.
    Mirror {
        service: usize,
        share: [u32; 2],
    },
    /// Replaces an unsupported filter. Requests fail, because that filter may have restricted
    /// access.
    Unsupported,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Headers {
    pub set: Vec<Header>,
    pub add: Vec<Header>,
    pub remove: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Header {
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Redirect {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub path: Option<NewPath>,
    pub port: Option<u16>,
    pub status_code: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rewrite {
    pub hostname: Option<String>,
    pub path: Option<NewPath>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum NewPath {
    ReplaceFullPath { replace_full_path: String },
    ReplacePrefixMatch { replace_prefix_match: String },
}

/// A request's URL, as the client sees it.
#[derive(Clone, Copy)]
pub struct Url<'a> {
    pub is_tls: bool,
    pub host: &'a str,
    pub port: u16,
    pub path: &'a str,
    pub query: Option<&'a str>,
    /// The length of the prefix that the route has matched.
    pub prefix: usize,
}

/// Why a filter is invalid.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    #[error(transparent)]
    HeaderName(#[from] BadHeaderName),
    #[error("the header {0} cannot be modified")]
    ReservedHeader(String),
    #[error("the value of {0} has control characters")]
    HeaderValue(String),
    #[error("{0:?} is not a percent-encoded absolute path")]
    Path(String),
}

/// A text that is not a valid HTTP header name.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a header name")]
pub struct BadHeaderName(String);

pub(crate) fn header_name(name: &str) -> Result<HeaderName, BadHeaderName> {
    HeaderName::try_from(name).map_err(|_| BadHeaderName(name.to_owned()))
}

impl Filter {
    /// # Errors
    /// A header or path that is invalid, or a header that is reserved.
    pub fn validate(&self) -> Result<(), FilterError> {
        match self {
            Self::RequestHeaders(headers) | Self::ResponseHeaders(headers) => headers.validate(),
            Self::Redirect(Redirect { path, .. }) | Self::Rewrite(Rewrite { path, .. }) => {
                path.as_ref().map_or(Ok(()), NewPath::validate)
            }
            Self::Cors(_) | Self::Mirror { .. } | Self::Unsupported => Ok(()),
        }
    }
}

impl Headers {
    fn validate(&self) -> Result<(), FilterError> {
        let written = || self.set.iter().chain(&self.add);
        for name in written().map(|header| &header.name).chain(&self.remove) {
            if RESERVED.contains(&header_name(name)?.as_str()) {
                return Err(FilterError::ReservedHeader(name.clone()));
            }
        }
        match written().find(|header| HeaderValue::try_from(&header.value).is_err()) {
            Some(header) => Err(FilterError::HeaderValue(header.name.clone())),
            None => Ok(()),
        }
    }

    pub fn apply(&self, headers: &mut HeaderMap) {
        let parse = |header: &Header| {
            let value = HeaderValue::try_from(&header.value).ok()?;
            Some((header_name(&header.name).ok()?, value))
        };
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in self.set.iter().filter_map(parse) {
            headers.insert(name, value);
        }
        for (name, value) in self.add.iter().filter_map(parse) {
            headers.append(name, value);
        }
    }
}

impl NewPath {
    fn text(&self) -> &str {
        match self {
            Self::ReplaceFullPath {
                replace_full_path: text,
            }
            | Self::ReplacePrefixMatch {
                replace_prefix_match: text,
            } => text,
        }
    }

    fn validate(&self) -> Result<(), FilterError> {
        let text = self.text();
        let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"?#\"<>`".contains(&byte);
        if text.is_empty() || text.starts_with('/') && text.bytes().all(is_plain) {
            return Ok(());
        }
        let text = caravel_api::field::abbreviated(text);
        Err(FilterError::Path(text.to_string()))
    }
}

impl Url<'_> {
    /// The request target, which is the path and the query, after replacing the path as `new` says.
    pub fn target(&self, new: Option<&NewPath>) -> String {
        let mut target = match new {
            None => self.path.to_owned(),
            Some(full @ NewPath::ReplaceFullPath { .. }) => full.text().to_owned(),
            Some(prefix) => {
                let rest = self.path.get(self.prefix..).unwrap_or_default();
                [prefix.text().trim_end_matches('/'), rest].concat()
            }
        };
        if target.is_empty() {
            target.push('/');
        }
        target.extend(self.query.into_iter().flat_map(|query| ["?", query]));
        target
    }
}

impl Redirect {
    pub fn location(&self, url: Url<'_>) -> String {
        let request_scheme = if url.is_tls { "https" } else { "http" };
        let scheme = self.scheme.as_deref().unwrap_or(request_scheme);
        let default_port = if scheme == "https" { 443 } else { 80 };
        let port = match self.port {
            Some(port) => port,
            None if self.scheme.is_some() => default_port,
            None => url.port,
        };
        let port_suffix = if port == default_port {
            String::new()
        } else {
            format!(":{port}")
        };
        let host = self.hostname.as_deref().unwrap_or(url.host);
        format!(
            "{scheme}://{host}{port_suffix}{}",
            url.target(self.path.as_ref())
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_redirect_keeps_the_parts_of_the_url_that_it_does_not_set() {
        let prefix =
            |text| json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": text}});
        let full = json!({"path": {"type": "ReplaceFullPath", "replaceFullPath": "/new"}});
        for (redirect, path, expected) in [
            (
                json!({"scheme": "https"}),
                "/old/a",
                "https://a.test/old/a?q",
            ),
            (
                json!({"hostname": "b.test"}),
                "/old",
                "http://b.test:8080/old?q",
            ),
            (json!({"port": 80}), "/old", "http://a.test/old?q"),
            (prefix("/new/"), "/old/a", "http://a.test:8080/new/a?q"),
            (prefix("/"), "/old/a", "http://a.test:8080/a?q"),
            (prefix(""), "/old", "http://a.test:8080/?q"),
            (full, "/old/a", "http://a.test:8080/new?q"),
        ] {
            let url = Url {
                is_tls: false,
                host: "a.test",
                port: 8080,
                path,
                query: Some("q"),
                prefix: "/old".len(),
            };
            assert_eq!(
                from_value::<Redirect>(redirect).unwrap().location(url),
                expected
            );
        }
    }

    #[test]
    fn a_filter_cannot_change_how_a_message_is_framed() {
        let set =
            |name, value| json!({"requestHeaders": {"set": [{"name": name, "value": value}]}});
        let path = |text| json!({"rewrite": {"path": {"type": "ReplaceFullPath", "replaceFullPath": text}}});
        for (filter, is_valid) in [
            (set("X-Team", "a b"), true),
            (set("Content-Length", "0"), false),
            (set("X-Team", "a\r\nb: c"), false),
            (
                json!({"responseHeaders": {"remove": ["Transfer-Encoding"]}}),
                false,
            ),
            (path("/a%20b"), true),
            (path("/a HTTP/1.1"), false),
            (path("@other.test"), false),
        ] {
            let parsed: Filter = from_value(filter.clone()).unwrap();
            assert_eq!(parsed.validate().is_ok(), is_valid, "{filter}");
        }
    }
}
