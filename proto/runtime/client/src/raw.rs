//! API requests whose objects stay undecoded JSON. The generic client and watcher of `kube` are
//! instantiated only here, instead of once for each kind, to save compile time.
//!
//! Futures are boxed so that they are compiled here, not in each caller.

use std::borrow::Cow;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use kube::api::{
    ApiResource, DeleteParams, GetParams, ListParams, ObjectList, ObjectMeta, Patch, PatchParams,
    PostParams, WatchEvent, WatchParams,
};
use kube::core::{DynamicResourceScope, Request};
use kube::runtime::watcher::{self, Event};
use kube::{Client, Error, Resource, Result};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

/// The events of one watch request.
pub type RawEvents = BoxStream<'static, Result<WatchEvent<Raw>>>;

/// An object's JSON. Of its metadata only `resourceVersion` is decoded.
#[derive(Clone, Debug)]
pub struct Raw {
    pub metadata: ObjectMeta,
    json: Box<RawValue>,
}

impl Raw {
    pub(crate) fn json(&self) -> &[u8] {
        self.json.get().as_bytes()
    }
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct MetadataOnly {
            metadata: Option<Version>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Version {
            resource_version: Option<String>,
        }
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let partial: MetadataOnly =
            serde_json::from_str(json.get()).map_err(serde::de::Error::custom)?;
        let metadata = ObjectMeta {
            resource_version: partial.metadata.and_then(|meta| meta.resource_version),
            ..ObjectMeta::default()
        };
        Ok(Raw { metadata, json })
    }
}

impl Resource for Raw {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        resource.kind.as_str().into()
    }
    fn group(resource: &ApiResource) -> Cow<'_, str> {
        resource.group.as_str().into()
    }
    fn version(resource: &ApiResource) -> Cow<'_, str> {
        resource.version.as_str().into()
    }
    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        resource.plural.as_str().into()
    }
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

type BuiltRequest = Result<http::Request<Vec<u8>>, kube::core::request::Error>;

pub(crate) struct RawApi {
    client: Client,
    api: kube::Api<Raw>,
    request: Request,
}

impl RawApi {
    pub(crate) fn new(client: Client, namespace: Option<&str>, resource: &ApiResource) -> Self {
        let api = match namespace {
            Some(namespace) => kube::Api::namespaced_with(client.clone(), namespace, resource),
            None => kube::Api::all_with(client.clone(), resource),
        };
        let request = Request::new(api.resource_url());
        Self {
            client,
            api,
            request,
        }
    }

    fn send(&self, request: BuiltRequest) -> BoxFuture<'_, Result<Raw>> {
        async move {
            self.client
                .request(request.map_err(Error::BuildRequest)?)
                .await
        }
        .boxed()
    }

    pub(crate) fn get(&self, name: &str) -> BoxFuture<'_, Result<Raw>> {
        self.send(self.request.get(name, &GetParams::default()))
    }

    pub(crate) fn list<'a>(
        &'a self,
        params: &'a ListParams,
    ) -> BoxFuture<'a, Result<ObjectList<Raw>>> {
        self.api.list(params).boxed()
    }

    /// Creates an object. If `subresource_of` is `Some((subresource, name))`, it posts to that
    /// subresource of the object `name` instead.
    pub(crate) fn create(
        &self,
        subresource_of: Option<(&str, &str)>,
        params: &PostParams,
        json: Vec<u8>,
    ) -> BoxFuture<'_, Result<Raw>> {
        self.send(match subresource_of {
            Some((subresource, name)) => {
                self.request
                    .create_subresource(subresource, name, params, json)
            }
            None => self.request.create(params, json),
        })
    }

    pub(crate) fn patch(
        &self,
        subresource: Option<&str>,
        name: &str,
        params: &PatchParams,
        patch: &Patch<&Value>,
    ) -> BoxFuture<'_, Result<Raw>> {
        self.send(match subresource {
            Some(subresource) => self
                .request
                .patch_subresource(subresource, name, params, patch),
            None => self.request.patch(name, params, patch),
        })
    }

    pub(crate) fn delete(&self, name: &str, params: &DeleteParams) -> BoxFuture<'_, Result<()>> {
        let sent = self.send(self.request.delete(name, params));
        sent.map(|result| result.map(drop)).boxed()
    }

    pub(crate) fn watcher(
        self,
        config: watcher::Config,
    ) -> BoxStream<'static, watcher::Result<Event<Raw>>> {
        watcher::watcher(self.api, config).boxed()
    }

    pub(crate) fn watch_metadata(
        &self,
        params: &WatchParams,
        version: &str,
    ) -> BoxFuture<'_, Result<RawEvents>> {
        let request = self.request.watch_metadata(params, version);
        async move {
            let events = self
                .client
                .request_events(request.map_err(Error::BuildRequest)?);
            Ok(events.await?.boxed())
        }
        .boxed()
    }
}
