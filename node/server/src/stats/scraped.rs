//! `/metrics/pods`: the pods' custom metrics, for the autoscaler on the control plane's leader. The
//! kubelet has no such endpoint.

use caravel_scrape::wire::SeriesRequest;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use prost::Message;

use crate::message::{Body, RequestBody, respond, text};
use crate::state::State;

/// This is enough for two thousand metric names, together with the selectors of the rules that
/// define custom metrics.
const MAX_REQUEST_BYTES: usize = 1024 * 1024;

#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error(transparent)]
    Read(caravel_supervisor::BoxError),
    #[error(transparent)]
    Decode(prost::DecodeError),
}

pub(crate) async fn serve(state: &State, request: Request<RequestBody>) -> Response<Body> {
    encode(match decode::<SeriesRequest>(request).await {
        Ok(request) => Ok(state.recorder.series(&request).await),
        Err(error) => Err(error),
    })
}

/// `/metrics/changes`: the leader's long poll for changes in load.
pub(crate) async fn changes(state: &State, request: Request<RequestBody>) -> Response<Body> {
    encode(match decode(request).await {
        Ok(poll) => Ok(state.recorder.reports.poll(poll).await),
        Err(error) => Err(error),
    })
}

async fn decode<T: Message + Default>(request: Request<RequestBody>) -> Result<T, BodyError> {
    let body = Limited::new(request.into_body(), MAX_REQUEST_BYTES)
        .collect()
        .await;
    let body = body.map_err(BodyError::Read)?;
    T::decode(body.to_bytes()).map_err(BodyError::Decode)
}

fn encode(result: Result<impl Message, BodyError>) -> Response<Body> {
    match result {
        Ok(message) => respond(
            StatusCode::OK,
            "application/protobuf",
            message.encode_to_vec(),
        ),
        Err(error) => text(StatusCode::BAD_REQUEST, &error.to_string()),
    }
}
