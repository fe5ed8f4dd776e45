//! Sends the leader's own requests to a node's port.

use crate::connection::body::Body;
use crate::internal::Internal;
use crate::outbound::kubelet;
use crate::outbound::nodes::is_stock_kubelet;
use caravel_api::ApiError;
use http::{Request, Response, header, request};
use http_body_util::BodyExt;
use hyper::body::Incoming;

impl Internal {
    /// Posts to a node as the server itself, with a header that the node proxy never passes on. Both bodies are streamed.
    ///
    /// # Errors
    /// The node does not exist or cannot be reached, or this server is no longer the leader.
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

    /// A deposed leader's commits are refused, but nothing stops its effects on a node. So leadership is checked before sending.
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
