//! Performs API writes for callers in this process, such as the built-in controllers. These writes
//! bypass the HTTP request filters, so each write must itself reserve the memory for decoding.
//!
//! A `Target` names the object to write, and an `Input` is the new object. The module `offload`
//! keeps costly writes off the async workers, and `offload::reserve` waits for a turn at the CPU.

use super::input::Input;
use super::{Current, DeleteOptions, Origin, Pipeline, Request, Target, Writer, Written};
use crate::conversion;
use crate::request::decoding::Reservation;
use crate::request::offload;
use crate::request::options::{Validation, WriteOptions};
use caravel_api::{ApiError, ResourceTypeRef};
use caravel_auth::UserInfo;
use caravel_registry::Object;
use caravel_store::Epoch;
use futures::future::BoxFuture;

/// The future of a write. It is boxed in a function that is not generic, so that the callers'
/// crates do not compile the write path again.
pub(crate) type Writing<'a> = BoxFuture<'a, Result<Written, ApiError>>;

/// The identity of a caller in this process.
#[derive(Clone, Copy)]
pub(crate) struct InProcess<'a> {
    pub pipeline: &'a Pipeline,
    pub user: &'a UserInfo,
    /// The leader's term. If it is set, writes are refused once another server has become the
    /// leader.
    pub epoch: Option<Epoch>,
    /// The field manager that is recorded in managedFields.
    pub manager: &'a str,
}

impl<'a> InProcess<'a> {
    pub(crate) fn new(pipeline: &'a Pipeline, user: &'a UserInfo, epoch: Option<Epoch>) -> Self {
        Self {
            pipeline,
            user,
            epoch,
            manager: default_manager(user),
        }
    }

    pub(crate) fn writer(self) -> Writer<'a> {
        let options = WriteOptions {
            validation: Validation::Ignore,
            manager: self.manager.to_owned(),
            ..WriteOptions::default()
        };
        Writer {
            pipeline: self.pipeline,
            user: self.user,
            epoch: self.epoch,
            annotations: None,
            options,
        }
    }

    /// Waits for the memory to decode `added` bytes of JSON plus the stored object. The memory is
    /// taken from two budgets: the caller's own, and that of all controllers. A small object needs
    /// none.
    pub(crate) async fn reserve(self, target: &Target, added: usize) -> Option<[Reservation; 2]> {
        let stored = self.pipeline.store.snapshot().entry(&target.key());
        let bytes = added + stored.map_or(0, |entry| entry.json.len());
        let budgets = &self.pipeline.decoding;
        budgets
            .reserve_for_controller(self.user, &target.namespace, bytes)
            .await
    }

    pub(crate) fn create(self, mut target: Target, mut input: Input) -> Writing<'a> {
        Box::pin(offload::scope(async move {
            let _reservation = self.reserve(&target, input.cost()).await;
            offload::reserve(input.cost()).await;
            target.name = std::mem::take(&mut input.name);
            self.writer()
                .create(&target, || input.object(&target.resource_type))
                .await
        }))
    }

    pub(crate) fn replace(self, mut target: Target, mut input: Input) -> Writing<'a> {
        target.name = std::mem::take(&mut input.name);
        Box::pin(offload::scope(async move {
            let _reservation = self.reserve(&target, input.cost()).await;
            offload::reserve(input.cost()).await;
            let object = input.object(&target.resource_type)?;
            // If a kind has a conversion webhook, controllers change only its objects' metadata.
            if target.subresource.is_empty() && conversion::has_webhook(&target.resource_type) {
                return Box::pin(self.replace_metadata(target, &*object)).await;
            }
            // The first attempt uses the object that is already decoded. A retry decodes it again.
            let mut decoded = Some(object);
            let edit = |_: &Current<'_>| match decoded.take() {
                Some(object) => Ok(object),
                None => input.object(&target.resource_type),
            };
            self.writer()
                .update(Request::update(&target), Origin::Client, edit)
                .await
        }))
    }

    /// Replaces the metadata of a custom resource that has a conversion webhook. Controllers read
    /// such objects in their stored version, and change nothing but their metadata.
    ///
    /// A change of owners or finalizers keeps the version that the object is stored in, so garbage
    /// collection works while the webhook is down. Any other write converts the object to the CRD's
    /// current storage version.
    async fn replace_metadata(
        self,
        target: Target,
        object: &dyn Object,
    ) -> Result<Written, ApiError> {
        let meta = object.meta();
        let entry = self.pipeline.store.snapshot().entry(&target.key());
        let stored = entry.and_then(|entry| target.resource().decode_stored(&entry.json).ok());
        let is_garbage_collection = stored.is_some_and(|stored_object| {
            stored_object.meta().finalizers != meta.finalizers
                || stored_object.meta().owner_references != meta.owner_references
        });
        // An update with `Origin::Server` keeps the version that the object is stored in. With
        // `Origin::Client`, the object is converted as for any API request.
        let origin = if is_garbage_collection {
            Origin::Server
        } else {
            Origin::Client
        };
        let edit = |current: &Current<'_>| {
            let mut new = current.old.clone_object();
            *new.meta_mut() = meta.clone();
            Ok(new)
        };
        let target = self.as_stored(target);
        self.writer()
            .update(Request::update(&target), origin, edit)
            .await
    }

    /// If the kind has a conversion webhook, changes the target to the version that its object is
    /// stored in, so that the object can be read without the webhook.
    fn as_stored(self, target: Target) -> Target {
        // Only a kind with a conversion webhook has `rules`.
        if conversion::rules(&target.resource_type).is_none() {
            return target;
        }
        let Some(entry) = self.pipeline.store.snapshot().entry(&target.key()) else {
            return target;
        };
        let converter = &self.pipeline.converter;
        match conversion::stored_type(converter, &target.resource_type, &entry.json) {
            Some(resource_type) => Target::new(
                &resource_type,
                target.namespace,
                target.name,
                target.subresource,
            ),
            None => target,
        }
    }

    pub(crate) fn delete(self, target: Target, options: &'a DeleteOptions) -> Writing<'a> {
        Box::pin(offload::scope(async move {
            let mut writer = self.writer();
            writer.options.dry_run = options.dry_run;
            let target = self.as_stored(target);
            let _reservation = self.reserve(&target, 0).await;
            writer.delete(&target, options).await
        }))
    }
}

/// The name of a user in managedFields.
pub(crate) fn default_manager(user: &UserInfo) -> &str {
    match user.as_service_account() {
        // In Kubernetes, all built-in controllers run in one process, and share this manager name.
        Some(("kube-system", _)) => "kube-controller-manager",
        _ => user.name.rsplit(':').next().unwrap_or_default(),
    }
}

pub(crate) fn target(
    resource_type: ResourceTypeRef,
    namespace: &str,
    name: &str,
    subresource: &'static str,
) -> Target {
    let namespace = if resource_type.is_namespaced() {
        namespace
    } else {
        ""
    };
    Target::new(&resource_type, namespace, name, subresource)
}
