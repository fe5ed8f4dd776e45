//! Tests that a node's Lease is renewed while all of the server's worker threads are blocked.
//!
//! After a node has renewed its Lease, the server moves the node's connection to a dedicated
//! thread. Any other request moves the connection back to the workers.

use std::time::Duration;

use caravel_apiserver::{Body, full_body};
use caravel_host::DedicatedThread;
use http::Request;
use http_body_util::BodyExt;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;

use crate::support::ask::as_admin;
use crate::support::served::{ListeningServer, served_on};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

enum Node {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

impl Node {
    async fn connect(served: &ListeningServer, protocol: &str) -> Self {
        let identity = served
            .authority
            .issue_client("system:node:a", Some("system:nodes"));
        let stream = served.connect_as(identity.ok(), protocol.as_bytes()).await;
        let stream = TokioIo::new(stream);
        if protocol == "h2" {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream)
                .await
                .unwrap();
            caravel_host::spawn(connection);
            Self::Http2(sender)
        } else {
            let (sender, connection) = http1::handshake(stream).await.unwrap();
            caravel_host::spawn(connection);
            Self::Http1(sender)
        }
    }

    async fn request(&mut self, method: &str) -> u16 {
        // A connection gets the dedicated thread only if its requests are at least 200 ms apart.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let patch = json!({"spec": {"holderIdentity": "a"}}).to_string();
        let request = Request::builder()
            .method(method)
            .uri(format!("https://localhost{LEASES}/a"))
            .header("content-type", "application/merge-patch+json")
            .body(full_body(patch))
            .unwrap();
        let response = async {
            match self {
                Self::Http1(sender) => sender.send_request(request).await,
                Self::Http2(sender) => sender.send_request(request).await,
            }
        };
        let response = tokio::time::timeout(Duration::from_secs(60), response).await;
        let response = response
            .expect("the request timed out waiting for a worker")
            .unwrap();
        let status = response.status().as_u16();
        response.into_body().collect().await.unwrap();
        status
    }
}

#[tokio::test]
async fn a_lease_is_renewed_while_all_workers_are_blocked() {
    // This single thread is the server's only worker. It is not the server's thread for Leases.
    let workers = DedicatedThread::start("worker").unwrap();
    let served = served_on(workers.handle()).await;
    for (path, api_version, kind, name) in [
        ("/api/v1/namespaces", "v1", "Namespace", "kube-node-lease"),
        (LEASES, "coordination.k8s.io/v1", "Lease", "a"),
    ] {
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}});
        let (status, body) = as_admin(&served.api, "POST", path, &object.to_string()).await;
        assert_eq!(status, 201, "{body}");
    }
    for protocol in ["http/1.1", "h2"] {
        let mut node = Node::connect(&served, protocol).await;
        // The first PATCH moves the connection to the dedicated thread, and the GET moves it back.
        // The second round shows that it can move again.
        for _ in 0..2 {
            assert_eq!(node.request("PATCH").await, 200, "{protocol}");
            // Block the worker until `release` is dropped.
            let (release, released) = std::sync::mpsc::channel::<()>();
            let blocked = workers.run(async move { released.recv() });
            assert_eq!(node.request("PATCH").await, 200, "{protocol}");
            let mut get = Box::pin(node.request("GET"));
            let early = tokio::time::timeout(Duration::from_millis(500), &mut get).await;
            assert!(
                early.is_err(),
                "{protocol}: a GET ran on the thread for Leases"
            );
            drop((release, blocked));
            assert_eq!(get.await, 200, "{protocol}");
        }
    }
}
