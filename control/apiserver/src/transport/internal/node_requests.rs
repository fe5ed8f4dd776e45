//! Sends requests from the leader's controllers to a node's HTTPS API.
//!
//! [`Internal`] is the in-process API client that the controllers use. Its field `loopback.nodes`
//! looks up the nodes' addresses and connects to them.

use crate::connection::body::Body;
use crate::outbound::kubelet;
use crate::outbound::nodes::is_stock_kubelet;
use crate::transport::internal::Internal;
use caravel_api::ApiError;
use http::{Request, Response, header, request};
use http_body_util::BodyExt;
use hyper::body::Incoming;

impl Internal {
    /// Sends a POST to a node on behalf of the server itself. The `Impersonate-User` header lets
    /// the node distinguish this request from a user's, because the node proxy never forwards that
    /// header. The request and response bodies are streamed.
    pub async fn post_to_node(
        &self,
        name: &str,
        path: &str,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let request = Request::post(path).header("impersonate-user", "system:apiserver");
        let response = self.send_to_node(name, request, body).await?;
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }

    /// Sends a request, unless this server has lost leadership. The store refuses the writes of a
    /// former leader, but a node would still carry out a former leader's requests.
    pub(super) async fn send_to_node(
        &self,
        name: &str,
        request: request::Builder,
        body: Body,
    ) -> Result<Response<Incoming>, ApiError> {
        if self.has_lost_leadership() {
            return Err(ApiError::unavailable(
                "this server is not the leader of a quorum",
            ));
        }
        if is_stock_kubelet(&self.loopback.nodes.store.snapshot(), name) {
            return Err(ApiError::bad_request(format!(
                "node {name} is a stock kubelet, which lacks Caravel's built-in storage: use a Caravel node, or a CSI driver"
            )));
        }
        let endpoint = self.loopback.nodes.address(name)?;
        let host = caravel_net::host_port(&endpoint.host, endpoint.port);
        let request = request.header(header::HOST, host).body(body);
        let request = request.map_err(ApiError::internal)?;
        kubelet::send(&self.loopback.nodes.dialer, &endpoint, request)
            .await
            .map_err(|error| self.loopback.nodes.unreachable(name, &error))
    }
}
