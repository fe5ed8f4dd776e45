//! The API client of the simulated cluster's administrator. Its requests cross the simulated
//! network, and pass through a server's whole handler chain, except authentication.

use std::sync::Arc;
use std::time::Duration;

use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use futures::FutureExt as _;
use http::{Method, StatusCode, header};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use crate::cluster::world::World;
use crate::host::HostId;
use crate::invariants::objects::{NAMESPACE, Object};
use crate::workload::apps::resource_type;

const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    pub path: String,
    body: Value,
}

impl Request {
    /// `name` is empty for a collection, and may end in a subresource, as in `web-0/eviction`.
    pub fn new(method: Method, kind: &str, name: &str, body: Value) -> Self {
        let resource = resource_type(kind);
        let root = if resource.group.is_empty() {
            "api"
        } else {
            "apis"
        };
        let mut parts: Vec<&str> = vec![root, &resource.group, &resource.version];
        if resource.is_namespaced() {
            parts.extend(["namespaces", NAMESPACE]);
        }
        parts.push(&resource.plural);
        parts.push(name);
        let parts = parts.into_iter().filter(|part| !part.is_empty());
        let path = parts.flat_map(|part| ["/", part]).collect();
        Self { method, path, body }
    }

    pub fn create(object: &Object) -> Self {
        Self::new(Method::POST, object.kind(), "", Value::clone(object))
    }

    pub fn patch(kind: &str, name: &str, patch: Value) -> Self {
        Self::new(Method::PATCH, kind, name, patch)
    }

    pub fn delete(object: &Object, propagation: &str) -> Self {
        let options =
            json!({ "propagationPolicy": propagation, "preconditions": { "uid": object.uid() } });
        Self::new(Method::DELETE, object.kind(), object.name(), options)
    }

    /// Runs the request on a server. Returns `None` if the server failed, so that the caller
    /// tries another server. A 400 or a 422 is a bug in the simulation, and panics.
    async fn handle(self, api: Arc<ApiServer>) -> Option<StatusCode> {
        let content_type = match self.method {
            Method::PATCH => "application/strategic-merge-patch+json",
            _ => "application/json",
        };
        let request = http::Request::builder()
            .method(&self.method)
            .uri(&self.path)
            .header(header::CONTENT_TYPE, content_type)
            .extension(UserInfo::new(
                "admin",
                &["system:masters", "system:authenticated"],
            ))
            .body(full_body(self.body.to_string()))
            .expect("the path is valid");
        let response = api.handle(request).boxed().await;
        let status = response.status();
        let body = response.into_body().collect().await.ok()?.to_bytes();
        assert!(status != 422 && status != 400, "{self:?}: {body:?}");
        (!status.is_server_error()).then_some(status)
    }
}

#[derive(Clone)]
pub struct Client {
    pub world: World,
    /// The number of servers.
    servers: u64,
    /// The ID of the server that is tried first.
    server: u64,
}

impl Client {
    pub fn new(world: World, servers: u64) -> Self {
        let server = rand::random_range(1..=servers);
        Self {
            world,
            servers,
            server,
        }
    }

    /// Tries one server after another, until one accepts or refuses the request.
    pub async fn send(&mut self, request: Request) -> StatusCode {
        loop {
            let (world, server, request) = (self.world.clone(), self.server, request.clone());
            let handler = Box::pin(async move {
                let api = world.lock().apis.get(&server).cloned()?;
                request.handle(api).await
            });
            let response = self
                .world
                .call(HostId::User, HostId::Server(server), TIMEOUT, handler);
            // There is no status after a timeout, or if the server is down or has failed.
            if let Some(status) = response.await.flatten() {
                return status;
            }
            self.server = server % self.servers + 1;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}
