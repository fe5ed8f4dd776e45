//! Maps a request to its RBAC attributes: a verb, and subresources of the Node. The user needs
//! permission for at least one of the subresources.
//! Upstream: GetRequestAttributes in `pkg/kubelet/server/auth.go`.

use http::{HeaderMap, Method, header};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attributes {
    pub verb: &'static str,
    pub node: String,
    /// The subresources that would allow the request. The most specific comes first, such as `pods`
    /// before `proxy`.
    pub subresources: Vec<&'static str>,
}

/// The subresources for the first segment of a path. Any other path needs `proxy`.
const SUBRESOURCES: &[(&str, &[&str])] = &[
    ("stats", &["stats"]),
    ("metrics", &["metrics"]),
    ("logs", &["log"]),
    ("pods", &["pods", "proxy"]),
    ("runningpods", &["pods", "proxy"]),
    ("healthz", &["healthz", "proxy"]),
    ("configz", &["configz", "proxy"]),
    ("flagz", &["configz"]),
    ("statusz", &["statusz"]),
];

pub(crate) fn of(node: &str, method: &Method, path: &str, headers: &HeaderMap) -> Attributes {
    let verb = match *method {
        // A WebSocket upgrade is a GET but can run a command, so it must not be authorized as a
        // read.
        _ if headers.contains_key(header::UPGRADE) => "create",
        Method::POST | Method::CONNECT => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    };
    let first_segment = path.split('/').find(|part| !part.is_empty());
    let row = SUBRESOURCES
        .iter()
        .find(|(segment, _)| first_segment == Some(*segment));
    let subresources = match row {
        Some((_, names)) => names.to_vec(),
        None => vec!["proxy"],
    };
    Attributes {
        verb,
        node: node.to_owned(),
        subresources,
    }
}

impl Attributes {
    pub fn refusal(&self, user: &str) -> String {
        format!(
            "Forbidden (user={user}, verb={}, resource=nodes, subresource(s)=[{}])",
            self.verb,
            self.subresources.join(" ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subresources() {
        // The expected text is the verb, followed by the subresources.
        for (method, path, is_websocket, expected) in [
            (Method::GET, "/stats/summary", false, "get stats"),
            (Method::GET, "/metrics", false, "get metrics"),
            (Method::GET, "//metrics/cadvisor", false, "get metrics"),
            (Method::GET, "/metricsx", false, "get proxy"),
            (Method::GET, "/logs/x", false, "get log"),
            (Method::GET, "/pods", false, "get pods proxy"),
            (Method::GET, "/healthz/ping", false, "get healthz proxy"),
            (Method::POST, "/exec/a/b/c", false, "create proxy"),
            (Method::GET, "/exec/a/b/c", true, "create proxy"),
        ] {
            let mut headers = HeaderMap::new();
            if is_websocket {
                headers.insert(header::UPGRADE, http::HeaderValue::from_static("websocket"));
            }
            let got = of("n", &method, path, &headers);
            let got = format!("{} {}", got.verb, got.subresources.join(" "));
            assert_eq!(got, expected, "{method} {path}");
        }
        assert_eq!(
            of("n", &Method::GET, "/pods", &HeaderMap::new()).refusal("bob"),
            "Forbidden (user=bob, verb=get, resource=nodes, subresource(s)=[pods proxy])"
        );
    }
}
