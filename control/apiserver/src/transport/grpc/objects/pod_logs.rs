//! Streams a container's log over gRPC. The bytes of `pods/log` are read from the node only as fast
//! as the client reads them. The gRPC `Call` is served by an HTTP GET inside this server.

use crate::transport::grpc::call::Call;
use crate::transport::grpc::url::{Url, flag, resource};
use caravel_rpc::cluster::v1::{StreamPodLogsRequest, StreamPodLogsResponse};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use tonic::Status;

type Logs = BoxStream<'static, Result<StreamPodLogsResponse, Status>>;

pub(super) async fn stream(call: &Call, request: StreamPodLogsRequest) -> Result<Logs, Status> {
    let pods = resource("", "v1", "pods");
    let pod_url = Url::object(Some(&pods), &request.namespace, &request.name, "")?;
    let number = |value: Option<i64>| value.map(|number| number.to_string()).unwrap_or_default();
    // Append `/log` to the path. The word `subresource` is only used in error messages.
    let url = pod_url.segment("subresource", "log")?.query(&[
        ("container", &request.container),
        ("follow", flag(request.follow)),
        ("previous", flag(request.previous)),
        ("timestamps", flag(request.timestamps)),
        ("tailLines", &number(request.tail_lines)),
        ("sinceSeconds", &number(request.since_seconds)),
        ("sinceTime", &request.since_time),
        ("limitBytes", &number(request.limit_bytes)),
    ])?;
    let body = call.open(url).await?.into_body();
    let chunks = body.into_data_stream();
    let chunks = chunks.map_ok(|data| StreamPodLogsResponse { data: data.into() });
    Ok(chunks
        .map_err(|error| Status::unavailable(format!("the log was cut off: {error}")))
        .boxed())
}
