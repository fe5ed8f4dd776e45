//! The Objects service: the cluster's objects over gRPC. Each call becomes the equivalent HTTP
//! request and passes through the whole filter stack, so both protocols share authorization,
//! admission and audit.
//!
//! This module makes no access decision. It passes on the call's credentials and impersonation
//! headers.

use super::call::{
    Call, StreamedResponse, code, dry_run, flag, object_path, path, whole, with_query,
};
use super::{pod_logs, scale, usage};
use crate::connection::body::Body;
use crate::encoding::list::{GRPC, with_type};
use crate::encoding::respond::{self, status_message};
use bytes::{Buf as _, Bytes, BytesMut};
use caravel_rpc::cluster::v1::objects_server::Objects;
use caravel_rpc::cluster::v1::{
    ApplyObjectRequest, ApplyObjectResponse, DeleteObjectRequest, DeleteObjectResponse,
    GetObjectRequest, GetObjectResponse, ListNodeMetricsRequest, ListNodeMetricsResponse,
    ListObjectsRequest, ListObjectsResponse, ListPodMetricsRequest, ListPodMetricsResponse, Scale,
    StreamPodLogsRequest, UpdateScaleRequest, WatchObjectsRequest, WatchObjectsResponse,
};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::VecDeque;
use tonic::{Code, Request, Response, Status};

/// The maximum length of a line in a watch: the largest object, with its event envelope.
const MAX_LINE_BYTES: usize = 8 << 20;

#[derive(Clone)]
pub(crate) struct ObjectsService;

fn number(value: u32) -> String {
    match value {
        0 => String::new(),
        value => value.to_string(),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct List<'a> {
    api_version: String,
    kind: String,
    metadata: ListMeta,
    #[serde(borrow, default)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMeta {
    #[serde(default)]
    resource_version: String,
    #[serde(default, rename = "continue")]
    next: String,
}

/// One event of a JSON watch stream.
#[derive(Deserialize)]
struct RawWatchEvent<'a> {
    #[serde(rename = "type")]
    kind: String,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// Relays an HTTP watch as a gRPC stream.
struct WatchRelay {
    body: Body,
    buffer: BytesMut,
    /// The number of bytes at the start of `buffer` that are known to contain no newline.
    scanned: usize,
    lines: VecDeque<Bytes>,
    ended: bool,
}

impl WatchRelay {
    async fn next(mut self) -> Option<(Result<WatchObjectsResponse, Status>, Self)> {
        loop {
            if let Some(line) = self.lines.pop_front() {
                let event = event(&line);
                self.ended |= event.is_err();
                return Some((event, self));
            }
            if self.ended {
                return None;
            }
            match self.body.frame().await? {
                Ok(frame) => self.take(frame.data_ref().map_or(&[][..], |data| data)),
                Err(error) => {
                    self.ended = true;
                    return Some((Err(Status::unavailable(error.to_string())), self));
                }
            }
            if self.buffer.len() > MAX_LINE_BYTES {
                self.ended = true;
                return Some((Err(Status::internal("an event is too long")), self));
            }
        }
    }

    fn take(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
        while let Some(at) = self.buffer[self.scanned..]
            .iter()
            .position(|byte| *byte == b'\n')
        {
            let line = self.buffer.split_to(self.scanned + at).freeze();
            self.buffer.advance(1);
            self.scanned = 0;
            if !line.is_empty() {
                self.lines.push_back(line);
            }
        }
        self.scanned = self.buffer.len();
    }
}

fn event(line: &[u8]) -> Result<WatchObjectsResponse, Status> {
    let line: RawWatchEvent<'_> =
        serde_json::from_slice(line).map_err(|error| Status::internal(error.to_string()))?;
    let object = line.object.get().as_bytes();
    if line.kind != "ERROR" {
        return Ok(WatchObjectsResponse {
            r#type: line.kind,
            object: object.to_vec(),
        });
    }
    #[derive(Deserialize)]
    struct Failed {
        #[serde(default)]
        code: u16,
    }
    let status = serde_json::from_slice(object)
        .ok()
        .and_then(|failed: Failed| StatusCode::from_u16(failed.code).ok());
    Err(Status::new(
        status.map_or(Code::Internal, code),
        status_message(object),
    ))
}

#[tonic::async_trait]
impl Objects for ObjectsService {
    async fn get_object(
        &self,
        request: Request<GetObjectRequest>,
    ) -> Result<Response<GetObjectResponse>, Status> {
        get(request, "").await
    }

    async fn list_objects(
        &self,
        request: Request<ListObjectsRequest>,
    ) -> Result<Response<ListObjectsResponse>, Status> {
        let call = Call::of(&request)?;
        let message = request.into_inner();
        let path = path(message.resource.as_ref(), &message.namespace, "")?;
        let uri = with_query(
            &path,
            &[
                ("labelSelector", &message.label_selector),
                ("fieldSelector", &message.field_selector),
                ("limit", &number(message.limit)),
                ("continue", &message.r#continue),
            ],
        );
        let response = call.send(Method::GET, uri, None).await?;
        let media_type = response.headers().get(http::header::CONTENT_TYPE);
        if media_type.is_some_and(|media_type| media_type == GRPC) {
            let mut replaced = Response::new(ListObjectsResponse::default());
            replaced
                .extensions_mut()
                .insert(StreamedResponse::new(response));
            return Ok(replaced);
        }
        let bytes = whole(response.into_body()).await?;
        let list: List<'_> =
            serde_json::from_slice(&bytes).map_err(|error| Status::internal(error.to_string()))?;
        let objects = list.items.unwrap_or_default().into_iter();
        Ok(Response::new(ListObjectsResponse {
            objects: objects
                .map(|item| {
                    with_type(item.get().as_bytes(), &list.api_version, &list.kind).into_owned()
                })
                .collect(),
            api_version: list.api_version,
            kind: list.kind,
            resource_version: list.metadata.resource_version,
            r#continue: list.metadata.next,
        }))
    }

    type WatchObjectsStream = BoxStream<'static, Result<WatchObjectsResponse, Status>>;

    async fn watch_objects(
        &self,
        request: Request<WatchObjectsRequest>,
    ) -> Result<Response<Self::WatchObjectsStream>, Status> {
        let call = Call::of(&request)?;
        let message = request.into_inner();
        let path = path(message.resource.as_ref(), &message.namespace, "")?;
        let uri = with_query(
            &path,
            &[
                ("watch", "true"),
                ("allowWatchBookmarks", "true"),
                ("labelSelector", &message.label_selector),
                ("fieldSelector", &message.field_selector),
                ("resourceVersion", &message.resource_version),
                ("timeoutSeconds", &number(message.timeout_seconds)),
            ],
        );
        let response = call.send(Method::GET, uri, None).await?;
        let watching = WatchRelay {
            body: response.into_body(),
            buffer: BytesMut::new(),
            scanned: 0,
            lines: VecDeque::new(),
            ended: false,
        };
        Ok(Response::new(
            stream::unfold(watching, WatchRelay::next).boxed(),
        ))
    }

    async fn apply_object(
        &self,
        request: Request<ApplyObjectRequest>,
    ) -> Result<Response<ApplyObjectResponse>, Status> {
        apply(request, "").await
    }

    async fn delete_object(
        &self,
        request: Request<DeleteObjectRequest>,
    ) -> Result<Response<DeleteObjectResponse>, Status> {
        let call = Call::of(&request)?;
        let message = request.into_inner();
        let path = object_path(message.resource.as_ref(), &message.namespace, &message.name)?;
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        let options = json!({
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "propagationPolicy": given(message.propagation_policy),
            "gracePeriodSeconds": message.grace_period_seconds,
            "preconditions": {"uid": given(message.uid), "resourceVersion": given(message.resource_version)},
            "dryRun": message.dry_run.then_some(["All"]),
        });
        let content = ("application/json", options.to_string().into());
        let object = call
            .bytes(Method::DELETE, path, Some(content))
            .await?
            .into();
        Ok(Response::new(DeleteObjectResponse { object }))
    }

    async fn get_status(
        &self,
        request: Request<GetObjectRequest>,
    ) -> Result<Response<GetObjectResponse>, Status> {
        get(request, "/status").await
    }

    async fn apply_status(
        &self,
        request: Request<ApplyObjectRequest>,
    ) -> Result<Response<ApplyObjectResponse>, Status> {
        apply(request, "/status").await
    }

    async fn get_scale(
        &self,
        request: Request<GetObjectRequest>,
    ) -> Result<Response<Scale>, Status> {
        let scale = scale::get(Call::of(&request)?, request.into_inner());
        scale.await.map(Response::new)
    }

    async fn update_scale(
        &self,
        request: Request<UpdateScaleRequest>,
    ) -> Result<Response<Scale>, Status> {
        let scale = scale::update(Call::of(&request)?, request.into_inner());
        scale.await.map(Response::new)
    }

    type StreamPodLogsStream = pod_logs::Logs;

    async fn stream_pod_logs(
        &self,
        request: Request<StreamPodLogsRequest>,
    ) -> Result<Response<pod_logs::Logs>, Status> {
        let logs = pod_logs::stream(Call::of(&request)?, request.into_inner());
        logs.await.map(Response::new)
    }

    async fn list_pod_metrics(
        &self,
        request: Request<ListPodMetricsRequest>,
    ) -> Result<Response<ListPodMetricsResponse>, Status> {
        let pods = usage::pods(Call::of(&request)?, request.into_inner()).await?;
        Ok(Response::new(ListPodMetricsResponse { pods }))
    }

    async fn list_node_metrics(
        &self,
        request: Request<ListNodeMetricsRequest>,
    ) -> Result<Response<ListNodeMetricsResponse>, Status> {
        let nodes = usage::nodes(Call::of(&request)?, request.into_inner()).await?;
        Ok(Response::new(ListNodeMetricsResponse { nodes }))
    }
}

async fn get(
    request: Request<GetObjectRequest>,
    subresource: &str,
) -> Result<Response<GetObjectResponse>, Status> {
    let call = Call::of(&request)?;
    let message = request.into_inner();
    let path =
        object_path(message.resource.as_ref(), &message.namespace, &message.name)? + subresource;
    let object = call.bytes(Method::GET, path, None).await?.into();
    Ok(Response::new(GetObjectResponse { object }))
}

async fn apply(
    request: Request<ApplyObjectRequest>,
    subresource: &str,
) -> Result<Response<ApplyObjectResponse>, Status> {
    let call = Call::of(&request)?;
    let message = request.into_inner();
    let path =
        object_path(message.resource.as_ref(), &message.namespace, &message.name)? + subresource;
    let uri = with_query(
        &path,
        &[
            ("fieldManager", &message.field_manager),
            ("force", flag(message.force)),
            (
                "fieldValidation",
                if message.strict { "Strict" } else { "" },
            ),
            dry_run(message.dry_run),
        ],
    );
    let content = ("application/apply-patch+yaml", message.object);
    let response = call.send(Method::PATCH, uri, Some(content)).await?;
    let warnings = respond::warnings(&response);
    let object = whole(response.into_body()).await?.into();
    Ok(Response::new(ApplyObjectResponse { object, warnings }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::body;

    #[tokio::test]
    async fn a_watch_is_split_into_its_events() {
        let frames = [
            &b"{\"type\":\"ADDED\",\"object\":{\"a\":1}}\n{\"type\":\"MODI"[..],
            b"FIED\",\"object\":{\"a\":2}}\n",
            b"{\"type\":\"ERROR\",\"object\":{\"code\":410,\"message\":\"too old\"}}\n",
            b"{\"type\":\"ADDED\",\"object\":{}}\n",
        ];
        let frames =
            stream::iter(frames.map(|data| {
                Ok::<_, body::BoxError>(http_body::Frame::data(Bytes::from_static(data)))
            }));
        let watching = WatchRelay {
            body: http_body_util::StreamBody::new(frames).boxed_unsync(),
            buffer: BytesMut::new(),
            scanned: 0,
            lines: VecDeque::new(),
            ended: false,
        };
        let events: Vec<_> = stream::unfold(watching, WatchRelay::next).collect().await;
        assert_eq!(events.len(), 3);
        let first = events[0].as_ref().unwrap();
        assert_eq!(
            (first.r#type.as_str(), &first.object[..]),
            ("ADDED", &b"{\"a\":1}"[..])
        );
        assert_eq!(events[1].as_ref().unwrap().r#type, "MODIFIED");
        let end = events[2].as_ref().unwrap_err();
        assert_eq!((end.code(), end.message()), (Code::OutOfRange, "too old"));
    }
}
