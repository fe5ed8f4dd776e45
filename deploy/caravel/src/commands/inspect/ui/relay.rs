//! Relays the browser's requests to the cluster for `caravel ui`, and adds the kubeconfig's
//! credentials. A request must carry the *key*, a random secret that is generated for each run.
//!
//! Other users of the machine and other web sites can connect to the relay's port too. Without the
//! key, they get only the UI's static files.

use super::embedded::FILES;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use caravel_auth::authn::{TOKEN_PROTOCOL, bearer};
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kube::client::Body;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::RwLock;

/// Larger than any request body that the API server accepts.
const MAX_BODY: usize = 4 << 20;
/// The request headers that are forwarded. All others, such as the cookies of other programs on
/// 127.0.0.1, are dropped.
const RELAYED: [&str; 9] = [
    "accept",
    "accept-encoding",
    "content-type",
    "if-none-match",
    "user-agent",
    "connection",
    "upgrade",
    "sec-websocket-key",
    "sec-websocket-version",
];

/// Creates a client from the current contents of the kubeconfig.
type Connect = Box<dyn Fn() -> anyhow::Result<kube::Client> + Send + Sync>;

pub(super) struct Relay {
    connect: Connect,
    client: RwLock<kube::Client>,
    /// The cluster's name, for the UI to show, since the browser sees only a loopback address.
    cluster: String,
    key: String,
    /// A one-time secret that the browser exchanges for the key. The browser is started with the
    /// ticket instead of the key, because any user can read the browser's command line.
    ticket: String,
    is_redeemed: AtomicBool,
}

/// The two ends of a relayed WebSocket.
pub(super) struct Tunnel {
    browser: OnUpgrade,
    server: OnUpgrade,
}

impl Tunnel {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let (browser, server) = tokio::try_join!(self.browser, self.server)?;
        tokio::io::copy_bidirectional(&mut TokioIo::new(browser), &mut TokioIo::new(server))
            .await?;
        Ok(())
    }
}

impl Relay {
    pub(super) fn new(client: kube::Client, connect: Connect, cluster: String) -> Self {
        let secret = || URL_SAFE_NO_PAD.encode(caravel_host::random::value::<[u8; 24]>());
        Self {
            client: RwLock::new(client),
            connect,
            cluster,
            key: secret(),
            ticket: secret(),
            is_redeemed: AtomicBool::new(false),
        }
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    pub(super) fn ticket(&self) -> &str {
        &self.ticket
    }

    pub(super) async fn respond(
        &self,
        request: Request<Incoming>,
    ) -> (Response<Body>, Option<Tunnel>) {
        let (path, token) = (request.uri().path(), token(request.headers()));
        let refused = || {
            let message = "open the link that `caravel ui` printed";
            (failure(StatusCode::UNAUTHORIZED, message), None)
        };
        if path == "/ui/ticket" {
            if !equals_secret(&token, &self.ticket) {
                return refused();
            }
            let was_redeemed = self.is_redeemed.swap(true, Ordering::SeqCst);
            if was_redeemed {
                return refused();
            }
            let key = serde_json::json!({"key": self.key}).to_string();
            return (Response::new(key.into_bytes().into()), None);
        }
        let has_key = equals_secret(&token, &self.key);
        let is_public = request.method() == Method::GET && is_file(path);
        if !has_key && !is_public {
            return refused();
        }
        if path == "/ui/cluster" {
            let name = serde_json::json!({"name": self.cluster}).to_string();
            return (Response::new(name.into_bytes().into()), None);
        }
        self.relay(request).await.unwrap_or_else(|error| {
            let message = format!(
                "`caravel ui` cannot use the cluster (see `caravel doctor`): {}",
                error.root_cause()
            );
            (failure(StatusCode::SERVICE_UNAVAILABLE, &message), None)
        })
    }

    async fn relay(
        &self,
        mut request: Request<Incoming>,
    ) -> anyhow::Result<(Response<Body>, Option<Tunnel>)> {
        let browser = hyper::upgrade::on(&mut request);
        let (head, body) = request.into_parts();
        let target = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut relayed = Request::builder().method(&head.method).uri(target);
        for name in RELAYED {
            if let Some(value) = head.headers.get(name) {
                relayed = relayed.header(name, value);
            }
        }
        // Forward the WebSocket subprotocols, except the subprotocol that carries the key.
        let others: Vec<&str> = protocols(&head.headers)
            .filter(|protocol| !protocol.starts_with(TOKEN_PROTOCOL))
            .collect();
        if !others.is_empty() {
            relayed = relayed.header(header::SEC_WEBSOCKET_PROTOCOL, others.join(", "));
        }
        let body = Limited::new(body, MAX_BODY).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        let relayed = relayed.body(body)?;
        let client = self.client.read().await.clone();
        let mut response = client.send(relayed.clone().map(Body::from)).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            // Reload the kubeconfig: it may have a new token, or a new certificate after a CA
            // rotation.
            let client = (self.connect)()?;
            *self.client.write().await = client.clone();
            response = client.send(relayed.map(Body::from)).await?;
            let is_refused = response.status() == StatusCode::UNAUTHORIZED;
            anyhow::ensure!(
                !is_refused,
                "the cluster refuses the kubeconfig's credentials; they may have expired"
            );
        }
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let tunnel = is_upgraded.then(|| Tunnel {
            browser,
            server: hyper::upgrade::on(&mut response),
        });
        Ok((response, tunnel))
    }
}

fn is_file(path: &str) -> bool {
    let name = path.strip_prefix("/ui/");
    path == "/ui"
        || name.is_some_and(|name| name.is_empty() || FILES.iter().any(|file| file.name == name))
}

fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    lists
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .map(str::trim)
}

/// The bearer token of a request or a WebSocket handshake; empty if there is none.
fn token(headers: &HeaderMap) -> String {
    bearer(headers).ok().flatten().unwrap_or_default()
}

/// Compares in constant time, so that timing does not reveal the secret.
fn equals_secret(given: &str, secret: &str) -> bool {
    let differences = given
        .bytes()
        .zip(secret.bytes())
        .fold(0, |all, (a, b)| all | (a ^ b));
    given.len() == secret.len() && std::hint::black_box(differences) == 0
}

fn failure(code: StatusCode, message: &str) -> Response<Body> {
    let status = serde_json::json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code.as_u16(), "message": message});
    let mut response = Response::new(Body::from(status.to_string().into_bytes()));
    *response.status_mut() = code;
    let json = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_need_no_key() {
        for (path, expected) in [
            ("/ui", true),
            ("/ui/", true),
            ("/ui/app.js", true),
            ("/ui/../api/v1/secrets", false),
            ("/ui/app.js/..", false),
            ("/uix", false),
            ("/api", false),
        ] {
            assert_eq!(is_file(path), expected, "{path}");
        }
    }

    #[test]
    fn the_key_is_sent_as_a_bearer_token_or_a_websocket_subprotocol() {
        for (name, value, expected) in [
            ("authorization", "Bearer key", true),
            ("authorization", "Bearer ke", false),
            ("authorization", "Bearer ", false),
            // `a2V5` is `key` in Base64.
            (
                "sec-websocket-protocol",
                "v5.channel.k8s.io, base64url.bearer.authorization.k8s.io.a2V5",
                true,
            ),
            (
                "sec-websocket-protocol",
                "base64url.bearer.authorization.k8s.io.!",
                false,
            ),
            ("cookie", "key", false),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            assert_eq!(equals_secret(&token(&headers), "key"), expected, "{value}");
        }
    }
}
