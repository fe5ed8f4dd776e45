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
    encode(match decode::<SeriesRequest>(request).await {
        Ok(ask) => Ok(state.scraped.answer(&ask).await),
        Err(error) => Err(error),
    })
}

/// `/metrics/changes`, a long poll.
pub(crate) async fn changes(state: &State, request: Request<Incoming>) -> Response<Body> {
    encode(match decode(request).await {
        Ok(poll) => Ok(state.scraped.reports.poll(poll).await),
        Err(error) => Err(error),
    })
}

async fn decode<T: Message + Default>(request: Request<Incoming>) -> Result<T, String> {
    let body = Limited::new(request.into_body(), MOST).collect().await;
    let body = body.map_err(|error| error.to_string())?;
    T::decode(body.to_bytes()).map_err(|error| error.to_string())
}

fn encode(result: Result<impl Message, String>) -> Response<Body> {
    match result {
        Ok(it) => crate::server::answer(StatusCode::OK, "application/protobuf", it.encode_to_vec()),
        Err(error) => crate::server::text(StatusCode::BAD_REQUEST, &error),
    }
}
