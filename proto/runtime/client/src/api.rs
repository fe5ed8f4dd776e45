//! A typed client for one kind, with the method names of `kube::Api`.
//!
//! It exists to save compile time and code size. `kube::Api<K>` compiles its requests, its watcher
//! and two JSON decoders again for each `K` in each crate. This client compiles that code only
//! once, for [`Raw`] JSON, and then decodes the JSON into `K` with `caravel_codec`.

use std::marker::PhantomData;

use caravel_codec::Codec;
use caravel_codec::splice::without_managed_fields;
use futures::StreamExt;
use futures::stream::BoxStream;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use k8s_openapi::{NamespaceResourceScope, Resource};
use kube::api::{
    ApiResource, DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchParams,
};
use kube::runtime::watcher::{self, Event};
use kube::{Client, Error, Result};
use serde_json::Value;

use crate::raw::{Raw, RawApi, RawEvents};

/// The objects of kind `K`, in one namespace or in all.
pub struct Api<K>(RawApi, PhantomData<fn() -> K>);

/// One page of a list.
pub struct List<K> {
    pub metadata: ListMeta,
    pub items: Vec<K>,
}

fn resource<K: Resource>() -> ApiResource {
    ApiResource {
        group: K::GROUP.into(),
        version: K::VERSION.into(),
        api_version: K::API_VERSION.into(),
        kind: K::KIND.into(),
        plural: K::URL_PATH_SEGMENT.into(),
    }
}

fn decode<K: Codec>(raw: &Raw) -> Result<K> {
    let json = raw.json();
    caravel_host::blocking_if_large(json.len(), || caravel_codec::from_slice(json))
        .map_err(Error::SerdeError)
}

impl<K: Resource + Codec> Api<K> {
    pub fn all(client: Client) -> Self {
        Self(RawApi::new(client, None, &resource::<K>()), PhantomData)
    }

    pub fn namespaced(client: Client, namespace: &str) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        let raw = RawApi::new(client, Some(namespace), &resource::<K>());
        Self(raw, PhantomData)
    }

    pub async fn get(&self, name: &str) -> Result<K> {
        decode(&self.0.get(name).await?)
    }

    /// `None` when the object does not exist.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>> {
        match self.get(name).await {
            Err(Error::Api(status)) if status.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    pub async fn list(&self, params: &ListParams) -> Result<List<K>> {
        let list = self.0.list(params).await?;
        Ok(List {
            items: caravel_host::blocking(|| list.items.iter().map(decode).collect::<Result<_>>())?,
            metadata: list.metadata,
        })
    }

    pub async fn create(&self, params: &PostParams, object: &K) -> Result<K> {
        decode(
            &self
                .0
                .create(None, params, caravel_codec::to_vec(object))
                .await?,
        )
    }

    /// Posts to a subresource of the named object, such as a ServiceAccount's `token`.
    pub async fn create_subresource<T: Codec>(
        &self,
        subresource: &str,
        name: &str,
        params: &PostParams,
        object: &T,
    ) -> Result<T> {
        let json = caravel_codec::to_vec(object);
        decode(
            &self
                .0
                .create(Some((subresource, name)), params, json)
                .await?,
        )
    }

    pub async fn patch(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<&Value>,
    ) -> Result<K> {
        decode(&self.0.patch(None, name, params, patch).await?)
    }

    pub async fn patch_status(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<&Value>,
    ) -> Result<K> {
        decode(&self.0.patch(Some("status"), name, params, patch).await?)
    }

    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<()> {
        self.0.delete(name, params).await
    }

    /// Like `kube::runtime::watcher`, but the objects come without `managedFields`. That is safe
    /// because callers only cache the objects, and never write them back.
    pub fn watcher(self, config: watcher::Config) -> BoxStream<'static, watcher::Result<Event<K>>>
    where
        K: 'static,
    {
        let decode_watched = |raw: Raw| {
            let parse = || caravel_codec::from_slice(&without_managed_fields(raw.json()));
            caravel_host::blocking_if_large(raw.json().len(), parse)
                .map_err(|error| watcher::Error::WatchFailed(Error::SerdeError(error)))
        };
        // All objects of a list page are ready at once. Yield between them, or decoding the whole
        // page in one poll would block the thread.
        let events = self.0.watcher(config).then(|event| async {
            if matches!(event, Ok(Event::InitApply(_))) {
                tokio::task::yield_now().await;
            }
            event
        });
        let events = events.map(move |event| {
            Ok(match event? {
                Event::Apply(raw) => Event::Apply(decode_watched(raw)?),
                Event::Delete(raw) => Event::Delete(decode_watched(raw)?),
                Event::InitApply(raw) => Event::InitApply(decode_watched(raw)?),
                Event::Init => Event::Init,
                Event::InitDone => Event::InitDone,
            })
        });
        events.boxed()
    }

    /// Sends a single watch request for the objects' metadata, starting at the resource version
    /// `version`.
    pub async fn watch_metadata(&self, params: &WatchParams, version: &str) -> Result<RawEvents> {
        self.0.watch_metadata(params, version).await
    }
}
