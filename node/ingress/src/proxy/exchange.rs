//! The context that the proxy's steps share once a request has matched a route.

use std::sync::Arc;

use caravel_ingress_rules::Variables;
use http::request::Parts;
use http::uri::Authority;
use tokio::time::Instant;

use crate::proxy::headers::{self, Client};
use crate::proxy::page::ErrorPage;
use crate::routing::route::Route;
use crate::server::connection::Connection;
use crate::server::informational::Informational;
use crate::source::state::State;

pub(super) const MALFORMED: ErrorPage = ErrorPage::bad_request("the request cannot be forwarded\n");

pub(super) struct RequestContext<'a> {
    pub connection: &'a Arc<Connection>,
    pub state: &'a State,
    /// The queue of 1xx responses for the client.
    pub informational: &'a Informational,
    pub client: Client,
    pub authority: &'a Authority,
    /// The request's host in lower case, without a port.
    pub host: &'a str,
    pub route: &'a Route<'a>,
    pub started: Instant,
}

impl RequestContext<'_> {
    /// The request's values for nginx variables, such as `$host`.
    pub fn request<'a>(&'a self, head: &'a Parts) -> Variables<'a> {
        self.client.request(head, self.authority, self.host)
    }

    pub fn namespace(&self) -> &str {
        &self.route.owner.namespace
    }

    /// Turns `head` into the request to an HTTP/1.1 backend.
    pub fn forward(&self, head: &mut Parts) -> Result<(), ErrorPage> {
        let address = self.connection.address_header(self.client.ip);
        headers::forward(head, self.authority, self.client, address).map_err(|_| MALFORMED)
    }
}
