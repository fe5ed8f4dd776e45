//! The Objects service: the cluster's objects over gRPC. Each call becomes the equivalent HTTP
//! request and passes through the whole filter stack, so both protocols share authorization,
//! admission and audit.
//!
//! These modules make no access decision.

mod custom_metrics;
mod delete;
mod discovery;
mod exec;
mod pod_logs;
mod read;
mod scale;
mod usage;
mod watch;
mod write;

use super::call::Call;
use caravel_rpc::cluster::v1;
use caravel_rpc::cluster::v1::objects_server::Objects;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

#[derive(Clone)]
pub(crate) struct ObjectsService;

#[tonic::async_trait]
impl Objects for ObjectsService {
    type WatchObjectsStream = BoxStream<'static, Result<v1::WatchObjectsResponse, Status>>;
    type StreamPodLogsStream = BoxStream<'static, Result<v1::StreamPodLogsResponse, Status>>;
    type ExecStream = BoxStream<'static, Result<v1::ExecResponse, Status>>;

    async fn discover(
        &self,
        request: Request<v1::DiscoverRequest>,
    ) -> Result<Response<v1::DiscoverResponse>, Status> {
        let (call, message) = Call::of(request)?;
        discovery::discover(&call, message).await.map(Response::new)
    }

    async fn get_object(
        &self,
        request: Request<v1::GetObjectRequest>,
    ) -> Result<Response<v1::GetObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        read::get(&call, message).await.map(Response::new)
    }

    async fn list_objects(
        &self,
        request: Request<v1::ListObjectsRequest>,
    ) -> Result<Response<v1::ListObjectsResponse>, Status> {
        let (call, message) = Call::of(request)?;
        read::list(&call, message).await.map(Response::new)
    }

    async fn watch_objects(
        &self,
        request: Request<v1::WatchObjectsRequest>,
    ) -> Result<Response<Self::WatchObjectsStream>, Status> {
        let (call, message) = Call::of(request)?;
        // The events replace this response.
        watch::watch(&call, message).await?;
        Ok(Response::new(Box::pin(futures::stream::empty())))
    }

    async fn create_object(
        &self,
        request: Request<v1::CreateObjectRequest>,
    ) -> Result<Response<v1::WriteObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        write::create(&call, message).await.map(Response::new)
    }

    async fn update_object(
        &self,
        request: Request<v1::UpdateObjectRequest>,
    ) -> Result<Response<v1::WriteObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        write::update(&call, message).await.map(Response::new)
    }

    async fn patch_object(
        &self,
        request: Request<v1::PatchObjectRequest>,
    ) -> Result<Response<v1::WriteObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        write::patch(&call, message).await.map(Response::new)
    }

    async fn apply_object(
        &self,
        request: Request<v1::ApplyObjectRequest>,
    ) -> Result<Response<v1::ApplyObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        write::apply(&call, message).await.map(Response::new)
    }

    async fn delete_object(
        &self,
        request: Request<v1::DeleteObjectRequest>,
    ) -> Result<Response<v1::DeleteObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        delete::object(&call, message).await.map(Response::new)
    }

    async fn delete_collection(
        &self,
        request: Request<v1::DeleteCollectionRequest>,
    ) -> Result<Response<v1::DeleteCollectionResponse>, Status> {
        let (call, message) = Call::of(request)?;
        delete::collection(&call, message).await.map(Response::new)
    }

    async fn get_status(
        &self,
        request: Request<v1::GetObjectRequest>,
    ) -> Result<Response<v1::GetObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        read::get_status(&call, message).await.map(Response::new)
    }

    async fn apply_status(
        &self,
        request: Request<v1::ApplyObjectRequest>,
    ) -> Result<Response<v1::ApplyObjectResponse>, Status> {
        let (call, message) = Call::of(request)?;
        write::apply_status(&call, message).await.map(Response::new)
    }

    async fn get_scale(
        &self,
        request: Request<v1::GetObjectRequest>,
    ) -> Result<Response<v1::Scale>, Status> {
        let (call, message) = Call::of(request)?;
        scale::get(&call, message).await.map(Response::new)
    }

    async fn update_scale(
        &self,
        request: Request<v1::UpdateScaleRequest>,
    ) -> Result<Response<v1::Scale>, Status> {
        let (call, message) = Call::of(request)?;
        scale::update(&call, message).await.map(Response::new)
    }

    async fn stream_pod_logs(
        &self,
        request: Request<v1::StreamPodLogsRequest>,
    ) -> Result<Response<Self::StreamPodLogsStream>, Status> {
        let (call, message) = Call::of(request)?;
        pod_logs::stream(&call, message).await.map(Response::new)
    }

    async fn exec(
        &self,
        request: Request<Streaming<v1::ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let (call, message) = Call::of(request)?;
        exec::exec(&call, message).await.map(Response::new)
    }

    async fn list_pod_metrics(
        &self,
        request: Request<v1::ListPodMetricsRequest>,
    ) -> Result<Response<v1::ListPodMetricsResponse>, Status> {
        let (call, message) = Call::of(request)?;
        usage::pods(&call, message).await.map(Response::new)
    }

    async fn list_node_metrics(
        &self,
        request: Request<v1::ListNodeMetricsRequest>,
    ) -> Result<Response<v1::ListNodeMetricsResponse>, Status> {
        let (call, message) = Call::of(request)?;
        usage::nodes(&call, message).await.map(Response::new)
    }

    async fn list_custom_metrics(
        &self,
        request: Request<v1::ListCustomMetricsRequest>,
    ) -> Result<Response<v1::ListMetricValuesResponse>, Status> {
        let (call, message) = Call::of(request)?;
        custom_metrics::custom(&call, message)
            .await
            .map(Response::new)
    }

    async fn list_external_metrics(
        &self,
        request: Request<v1::ListExternalMetricsRequest>,
    ) -> Result<Response<v1::ListMetricValuesResponse>, Status> {
        let (call, message) = Call::of(request)?;
        custom_metrics::external(&call, message)
            .await
            .map(Response::new)
    }
}
