//! `/metrics/pods`: what pods tell of themselves, for the server that leads. Not upstream's: the kubelet does not read pods.

use caravel_scrape::wire::SeriesRequest;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use prost::Message;

use crate::server::{Body, State};

/// Two thousand names and a file of rules.
const MOST: usize = 1024 * 1024;

pub(crate) async fn answer(state: &State, request: Request<Incoming>) -> Response<Body> {
    let body = Limited::new(request.into_body(), MOST).collect().await;
    let ask = body
        .map_err(|error| error.to_string())
        .and_then(|body| SeriesRequest::decode(body.to_bytes()).map_err(|error| error.to_string()));
    match ask {
        Ok(ask) => {
            let answer = state.scraped.answer(&ask).encode_to_vec();
            crate::server::answer(StatusCode::OK, "application/protobuf", answer)
        }
        Err(error) => crate::server::text(StatusCode::BAD_REQUEST, &error),
    }
}
