//! The calls of the CRI's `ImageService`. The calls may block, because the CRI listener does not
//! run them on the async worker threads.

use std::sync::Arc;
use std::time::Duration;

use caravel_cri::{image, stats};
use caravel_host::spawn_blocking;
use caravel_images::{Image, PeerUse, Reference, StoreError};
use caravel_kubelet::cri::image_service_server::ImageService;
use caravel_kubelet::cri::{self, Empty, ImageRequest};
use caravel_node_server::stats::walks::Walks;
use caravel_runtime::DiskUsage;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::CriServer;
use crate::objects::credentials;
use crate::pressure::image_collection::CollectionError;

/// How long `ImageFsInfo` waits for the disk usage to be measured. It is short because clients call it whenever they connect.
const MEASUREMENT_WAIT: Duration = Duration::from_millis(200);
/// The limit on concurrent pulls. Further pulls wait.
const MAX_PULLS: usize = 4;

type Reply<T> = Result<Response<T>, Status>;

pub(super) struct Images {
    server: Arc<CriServer>,
    /// Limits the number of CRI calls that read from disk concurrently.
    readers: Arc<Semaphore>,
    /// Caches the size of the image directory, which is slow to measure.
    size_cache: Walks,
    pulls: Semaphore,
}

fn failed(error: StoreError) -> Status {
    Status::unknown(error.to_string())
}

impl Images {
    pub fn new(server: Arc<CriServer>, readers: Arc<Semaphore>) -> Self {
        Self {
            server,
            readers,
            size_cache: Walks::default(),
            pulls: Semaphore::new(MAX_PULLS),
        }
    }

    fn find(&self, request: ImageRequest) -> Result<Option<Image>, Status> {
        let images = self.server.images.list().map_err(failed)?;
        let name = request.image.unwrap_or_default().image;
        Ok(image::find(&images, &name)?.cloned())
    }
}

#[tonic::async_trait]
impl ImageService for Images {
    async fn list_images(
        &self,
        request: Request<cri::ListImagesRequest>,
    ) -> Reply<cri::ListImagesResponse> {
        let _permit = self.readers.acquire().await;
        let filter = request.into_inner().filter.unwrap_or_default();
        let all = self.server.images.list().map_err(failed)?;
        let found = match filter.image.unwrap_or_default().image.as_str() {
            "" => Vec::from_iter(&all),
            name => image::matching(&all, name)?,
        };
        let pinned = self.server.images.pinned();
        let images = found.iter().map(|found| image::describe(found, &pinned));
        let images = images.collect();
        Ok(Response::new(cri::ListImagesResponse { images }))
    }

    /// A missing image is not an error: the response is then empty.
    async fn image_status(
        &self,
        request: Request<ImageRequest>,
    ) -> Reply<cri::ImageStatusResponse> {
        let _permit = self.readers.acquire().await;
        let store = &self.server.images;
        let verbose = request.get_ref().verbose;
        let mut response = cri::ImageStatusResponse::default();
        if let Some(found) = self.find(request.into_inner())? {
            response.image = Some(image::describe(&found, &store.pinned()));
            if verbose {
                response.info = image::info(&store.configuration(&found).map_err(failed)?);
            }
        }
        Ok(Response::new(response))
    }

    /// The caller's credentials are tried first, like a pod's pull secret. If the registry
    /// requires them, only pods with the same credentials may use the image.
    async fn pull_image(
        &self,
        request: Request<cri::PullImageRequest>,
    ) -> Reply<cri::PullImageResponse> {
        let request = request.into_inner();
        let name = request.image.unwrap_or_default().image;
        let reference = Reference::parse(&name);
        // The message is cut off after 1200 characters.
        let reference = reference
            .map_err(|error| Status::invalid_argument(format!("{:.1200}", error.to_string())))?;
        let of_caller = image::credential(&request.auth.unwrap_or_default(), &reference)?;
        let _permit = self.pulls.acquire().await;
        let of_node = credentials::of_node(self.server.images.settings(), &reference).await;
        let logins = Vec::from_iter(of_caller.into_iter().chain(of_node));
        // If image sharing is on, other nodes may supply layers. The manifest comes from the
        // registry.
        let peers = &self.server.image_peers;
        let peer_use = if peers.is_on() {
            PeerUse::Layers(
                peers.session(|problem| tracing::warn!(problem, "pull for a CRI client")),
            )
        } else {
            PeerUse::Nothing
        };
        let pulled = self.server.images.pull_with(&name, &logins, peer_use).await;
        let image_ref = pulled
            .map_err(|error| Status::unknown(error.message))?
            .image
            .id;
        Ok(Response::new(cri::PullImageResponse { image_ref }))
    }

    async fn remove_image(&self, request: Request<ImageRequest>) -> Reply<Empty> {
        let _permit = self.readers.acquire().await;
        if let Some(found) = self.find(request.into_inner())? {
            let removed = self.server.collector.remove(found).await;
            removed.map_err(|error| match error {
                CollectionError::InUse | CollectionError::Pinned => {
                    Status::failed_precondition(error.to_string())
                }
                CollectionError::PodsUnknown => Status::unavailable(error.to_string()),
                _ => Status::unknown(error.to_string()),
            })?;
        }
        Ok(Response::new(Empty {}))
    }

    /// Reports the disk usage of the image store. Until that has been measured, it reports the sum
    /// of the images' compressed sizes.
    async fn image_fs_info(&self, _: Request<Empty>) -> Reply<cri::ImageFsInfoResponse> {
        let store = &self.server.images;
        let directory = store.directory().to_owned();
        let walk = async {
            Some(spawn_blocking(move || caravel_runtime::cgroup::stats::disk(&directory)).await)
        };
        // The cache has one entry, with an empty key. It runs `walk` if that entry is outdated.
        let used = match self
            .size_cache
            .size("", Instant::now() + MEASUREMENT_WAIT, walk)
            .await
        {
            Some(used) => used,
            None => {
                let _permit = self.readers.acquire().await;
                let images = store.list().map_err(failed)?;
                let bytes = images
                    .iter()
                    .map(|image| image.size)
                    .fold(0, u64::saturating_add);
                DiskUsage { bytes, inodes: 0 }
            }
        };
        let usage = stats::file_system(store.directory(), used, caravel_host::clock::machine_now());
        Ok(Response::new(cri::ImageFsInfoResponse {
            image_filesystems: vec![usage],
        }))
    }
}
