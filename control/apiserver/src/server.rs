//! The API server as other crates see it: its entry points and its background loops. `assembly` builds it.
//!
//! The modules that handle requests do not refer to [`ApiServer`]. Each module has its own struct
//! that holds its dependencies.

pub mod assembly;
pub mod config;
pub mod offline;

use crate::authentication::refresh;
use crate::authorization;
use crate::connection::body::Body;
use crate::filters::stack::Stack;
use crate::forwarding::aggregation::availability::{self, Checker};
use crate::quota::datastore_quota::DatastoreQuota;
use crate::request::offload;
use crate::transport::grpc::{self, Grpc};
use crate::transport::housekeeping::Housekeeping;
use crate::transport::internal::{Internal, Loopback};
use crate::transport::listener;
use caravel_auth::{Attributes, Authority, UserInfo};
use caravel_store::{Epoch, Store};
use caravel_tunnel::Dialer;
use futures::future::BoxFuture;
use http::{Request, Response};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The API server.
pub struct ApiServer {
    /// The chain of request filters, and the router behind them.
    pub(crate) stack: Arc<Stack>,
    pub(crate) grpc: Grpc,
    /// The parts of the server that in-process clients use.
    pub(crate) loopback: Arc<Loopback>,
    pub(crate) housekeeping: Housekeeping,
    pub(crate) availability: Arc<Checker>,
    /// The cluster's CAs and signing keys.
    pub(crate) authority: Arc<Authority>,
    /// Cancelled at shutdown, which ends the watches.
    pub(crate) shutting_down: CancellationToken,
    pub datastore_quota: Arc<DatastoreQuota>,
}

impl ApiServer {
    /// Serves until `shutdown`. Watches then end at once, and other requests get a short grace period.
    ///
    /// # Errors
    /// Fails if the dedicated thread for Lease renewals cannot be started. Also fails if the task
    /// that paces responses, or the audit log's writer, has ended.
    pub async fn serve(
        self: &Arc<Self>,
        listener: TcpListener,
        tls: Arc<rustls::ServerConfig>,
        shutdown: CancellationToken,
    ) -> std::io::Result<()> {
        let server = listener::Server {
            handler: Box::new(self.clone()),
            authority: self.authority.clone(),
            outbox: self.housekeeping.outbox.clone(),
            wrong_clocks: self.housekeeping.wrong_clocks.clone(),
            audit: self.stack.audit.clone(),
            shutting_down: self.shutting_down.clone(),
        };
        listener::serve(Arc::new(server), listener, tls, shutdown).await
    }

    /// Aborts the responses that clients stopped reading, and expires cached state. Never returns.
    pub async fn run_housekeeping(self: Arc<Self>) {
        self.housekeeping.run().await;
    }

    /// Checks the availability of aggregated APIs. Never returns.
    pub fn check_api_services(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { availability::follow(&self.availability).await })
    }

    /// Keeps reloading the OIDC providers' keys and the authentication config. Returns if neither
    /// is configured.
    pub fn refresh_oidc(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let sign_in = &self.stack.sign_in;
            refresh::run(&sign_in.authentication, &sign_in.outbound).await;
        })
    }

    /// Runs one request through the whole handler chain. An error becomes a response with a Status.
    ///
    /// The future is boxed, because the compiler gives up on futures that are nested this deep.
    pub fn handle<'a>(
        self: &'a Arc<Self>,
        mut request: Request<Body>,
    ) -> BoxFuture<'a, Response<Body>> {
        if !grpc::is_grpc(&request) {
            return self.stack.handle(request);
        }
        // The gRPC services in `Config::grpc` are built before the server and cannot hold it, so
        // they get it from the request's extensions.
        request.extensions_mut().insert(self.clone());
        // Within `offload::scope`, a large request can move its work off the async workers.
        Box::pin(offload::scope(grpc::call(&self.grpc, request)))
    }

    /// An in-process client that acts as `user`. `epoch` is a leader's term: if it is given, the
    /// client's writes are refused once another server has become the leader.
    #[must_use]
    pub fn internal(self: &Arc<Self>, user: UserInfo, epoch: Option<Epoch>) -> Internal {
        Internal::new(self.loopback.clone(), user, epoch)
    }

    /// Whether a request with these attributes is authorized, as a SubjectAccessReview would decide.
    #[must_use]
    pub fn allows(&self, attributes: &Attributes<'_>) -> bool {
        authorization::decide(self.store(), attributes).is_allowed()
    }

    /// SHA-256 of the cluster's CA certificate, in hex: what a join token pins.
    #[must_use]
    pub fn ca_hash(&self) -> String {
        self.authority.ca_hash()
    }

    /// The dialer that opens every connection from this server to a node.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.loopback.nodes.dialer
    }

    /// The store behind this server.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.stack.store
    }
}

impl listener::Handler for Arc<ApiServer> {
    fn handle(&self, request: Request<Body>) -> BoxFuture<'_, Response<Body>> {
        ApiServer::handle(self, request)
    }
}
