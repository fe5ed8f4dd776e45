//! An HTTPS webhook on loopback. The path of a request chooses its behaviour.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use caravel_apiserver::{Body, BoxError, full_body};
use caravel_auth::certificate::{Ca, Profile};
use futures::StreamExt;
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

#[derive(Default)]
pub struct WebhookServer {
    port: u16,
    ca: String,
    pub connections: AtomicUsize,
    /// While set, every response is a 500.
    pub broken: AtomicBool,
    /// While set, every response takes more than a second, so that the API's timestamps, which have
    /// whole seconds, differ before and after a call.
    pub slow: AtomicBool,
    requests: Mutex<Vec<Value>>,
}

impl WebhookServer {
    pub async fn start() -> Arc<Self> {
        let ca = Ca::create("webhooks", caravel_host::clock::machine()).unwrap();
        let profile = Profile::Server {
            name: "webhook".into(),
            group: None,
            dns: Vec::new(),
            ips: vec![[127, 0, 0, 1].into()],
        };
        let issued = ca
            .issue(
                &profile,
                caravel_host::clock::machine(),
                Duration::from_secs(3600),
            )
            .unwrap();
        let tls = tokio_rustls::TlsAcceptor::from(
            caravel_auth::tls::server_config(&issued.cert_pem, &issued.key_pem).unwrap(),
        );
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Arc::new(Self {
            port: listener.local_addr().unwrap().port(),
            ca: STANDARD.encode(ca.cert_pem()),
            ..Self::default()
        });
        let shared = server.clone();
        caravel_host::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, server) = (tls.clone(), shared.clone());
                server.connections.fetch_add(1, Ordering::SeqCst);
                caravel_host::spawn(async move {
                    let Ok(stream) = tls.accept(stream).await else {
                        return;
                    };
                    assert!(stream.get_ref().1.peer_certificates().is_none());
                    let service =
                        hyper::service::service_fn(move |request| server.clone().respond(request));
                    let http = hyper::server::conn::http1::Builder::new();
                    let _ = http
                        .serve_connection(hyper_util::rt::TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        server
    }

    pub fn client_config(&self, path: &str) -> Value {
        json!({"url": format!("https://127.0.0.1:{}/{path}", self.port), "caBundle": self.ca})
    }

    /// Removes and returns the `request` of each review that has arrived since the last call.
    pub fn take_requests(&self) -> Vec<Value> {
        std::mem::take(&mut self.requests.lock())
    }

    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, BoxError> {
        let path = request.uri().path()[1..].to_owned();
        let review: Value =
            serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
        let request = &review["request"];
        self.requests.lock().push(request.clone());
        if self.slow.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(1100)).await;
        }
        let patch = |operations: Value| json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(operations.to_string())});
        let add =
            |path: &str, value: Value| patch(json!([{"op": "add", "path": path, "value": value}]));
        let mut response = match path.as_str() {
            _ if self.broken.load(Ordering::SeqCst) => {
                return Ok(Response::builder().status(500).body(full_body("down"))?);
            }
            "allow" => json!({"allowed": true}),
            "annotate" => json!({"allowed": true, "auditAnnotations": {"seen": "yes"}}),
            "deny" => {
                json!({"allowed": false, "warnings": ["careful"], "status": {"code": 403, "message": "no"}})
            }
            // Records how many keys the ConfigMap has at the time of this call.
            "count" => add(
                "/data/count",
                request["object"]["data"]
                    .as_object()
                    .unwrap()
                    .len()
                    .to_string()
                    .into(),
            ),
            "add" => add("/data/added", "yes".into()),
            "sidecar" => add(
                "/spec/containers/-",
                json!({"name": "sidecar", "image": "b"}),
            ),
            "status" => add("/status", json!({"phase": "Running"})),
            "replicas" => add("/spec/replicas", 7.into()),
            "move" => add("/metadata/namespace", "other".into()),
            "port" => add("/port", "443".into()),
            "missing-path" => add("/no/such/path", 1.into()),
            "wrong-type" => add("/data", 1.into()),
            "not-a-patch" => patch(json!({"a": 1})),
            "wrong-uid" => json!({"allowed": true, "uid": "other"}),
            "convert" => converted(request),
            "garbage" => return Ok(Response::new(full_body("<html>"))),
            "huge" => {
                let chunks = futures::stream::repeat(Bytes::from(vec![b' '; 1 << 20])).take(100);
                let body =
                    StreamBody::new(chunks.map(|chunk| Ok::<_, BoxError>(Frame::data(chunk))));
                return Ok(Response::new(body.boxed_unsync()));
            }
            // Any other path never gets a response.
            _ => std::future::pending().await,
        };
        if response["uid"].is_null() {
            response["uid"] = request["uid"].clone();
        }
        let review = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
        Ok(Response::new(full_body(review.to_string())))
    }
}

/// The response to a ConversionReview. `address: "a:1"` in v1 is `host: a, port: "1"` in v2.
fn converted(request: &Value) -> Value {
    let objects = request["objects"].as_array().unwrap().iter().map(|old| {
        let mut new = json!({"apiVersion": request["desiredAPIVersion"], "kind": old["kind"], "metadata": old["metadata"]});
        match old["address"].as_str().and_then(|address| address.split_once(':')) {
            Some((host, port)) => (new["host"], new["port"]) = (host.into(), port.into()),
            None => new["address"] = format!("{}:{}", old["host"].as_str().unwrap(), old["port"].as_str().unwrap()).into(),
        }
        new
    });
    json!({"result": {"status": "Success"}, "convertedObjects": objects.collect::<Vec<_>>()})
}
