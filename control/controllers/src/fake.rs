//! A fake executor for tests. The real *executor* applies the writes (*actions*) of controllers
//! through the API server. The fake writes directly to an in-memory store. Like the API server, it
//! generates names, checks UIDs and preconditions, refuses stale updates, writes status and spec
//! separately, and lets finalizers delay a deletion.
//!
//! It has no admission and no validation.

use async_trait::async_trait;
use caravel_api::{ApiError, Encoded, Key, ObjectName, ResourceType, Revision, generate, time};
use caravel_store::{Change, CommitError, Entry, Epoch, Expect, Store, Txn};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;

use crate::engine::writes::action::{Action, Deletion, Propagation};
use crate::engine::writes::executor::{Applied, Executor};

pub struct FakeExecutor {
    store: Store,
    /// The `Display` text of every action that was attempted, in order.
    pub log: Mutex<Vec<String>>,
    /// A prefix and an error: actions whose displayed text starts with the prefix are refused with the error.
    pub refuse: Mutex<Option<(String, ApiError)>>,
}

/// The part of an object that an update writes.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Main,
    Status,
}

impl FakeExecutor {
    pub fn new(store: Store) -> Self {
        FakeExecutor {
            store,
            log: Mutex::new(Vec::new()),
            refuse: Mutex::new(None),
        }
    }

    /// Stores an object exactly as it is given, to set up a test.
    pub async fn put(&self, object: &Value) -> Result<Revision, ApiError> {
        let (api_version, kind) = (
            object["apiVersion"].as_str().unwrap_or_default(),
            object["kind"].as_str().unwrap_or_default(),
        );
        let catalog = self.store.snapshot().catalog();
        let resource_type = catalog
            .by_api_version(api_version, kind)
            .ok_or_else(|| ApiError::bad_request(format!("no kind {api_version} {kind}")))?;
        let metadata = &object["metadata"];
        let key = resource_type.key(
            metadata["namespace"].as_str().unwrap_or_default(),
            metadata["name"].as_str().unwrap_or_default(),
        );
        self.commit(
            Change::Put {
                key,
                expect: Expect::Any,
                object: encode(object)?,
            },
            resource_type,
            "",
        )
        .await
    }

    async fn commit(
        &self,
        change: Change,
        resource_type: &ResourceType,
        name: &str,
    ) -> Result<Revision, ApiError> {
        match self.store.commit(Txn::new().with(change.clone())).await {
            Ok(committed) => Ok(committed.revision),
            Err(CommitError::Conflict(..)) if change.expect() == Expect::Absent => {
                Err(ApiError::already_exists(resource_type, name))
            }
            Err(CommitError::Conflict(..)) => Err(ApiError::stale(resource_type, name)),
            Err(other) => Err(ApiError::unavailable(other.to_string())),
        }
    }

    fn entry(
        &self,
        key: &Key,
        resource_type: &ResourceType,
        name: &str,
    ) -> Result<Arc<Entry>, ApiError> {
        self.store
            .snapshot()
            .entry(key)
            .ok_or_else(|| ApiError::not_found(resource_type, name))
    }

    async fn replace(
        &self,
        resource_type: &ResourceType,
        name: &ObjectName,
        mut object: Value,
        part: Part,
    ) -> Result<Applied, ApiError> {
        let key = resource_type.key(&name.namespace, &name.name);
        let entry = self.entry(&key, resource_type, &name.name)?;
        let old = decode(&entry.json)?;
        let expect = match object["metadata"]["resourceVersion"]
            .as_str()
            .map(str::parse)
        {
            Some(Ok(revision)) => Expect::At(revision),
            _ => Expect::At(entry.revision),
        };
        if part == Part::Status {
            // As in the API server, a status update also writes annotations.
            let (status, annotations) = (
                object["status"].take(),
                object["metadata"]["annotations"].take(),
            );
            object = old;
            object["status"] = status;
            if !annotations.is_null() {
                object["metadata"]["annotations"] = annotations;
            }
        } else {
            if resource_type.subresource("status").is_some() {
                object["status"] = old["status"].clone();
            }
            if object["spec"] != old["spec"] && entry.meta.generation > 0 {
                object["metadata"]["generation"] = (entry.meta.generation + 1).into();
            }
            if entry.meta.is_terminating() && has_no_finalizers(&object) {
                let change = Change::Delete { key, expect };
                return Ok(Applied {
                    revision: self.commit(change, resource_type, &name.name).await?,
                    name: name.name.clone(),
                });
            }
        }
        drop_null_status(&mut object);
        let change = Change::Put {
            key,
            expect,
            object: encode(&object)?,
        };
        Ok(Applied {
            revision: self.commit(change, resource_type, &name.name).await?,
            name: name.name.clone(),
        })
    }

    async fn delete(
        &self,
        resource_type: &ResourceType,
        name: &ObjectName,
        how: &Deletion,
    ) -> Result<Applied, ApiError> {
        let key = resource_type.key(&name.namespace, &name.name);
        let entry = self.entry(&key, resource_type, &name.name)?;
        if (!how.uid.is_empty() && how.uid != entry.meta.uid)
            || how
                .revision
                .is_some_and(|revision| revision != entry.revision)
        {
            return Err(ApiError::conflict(
                resource_type,
                &name.name,
                "Precondition failed",
            ));
        }
        let mut object = decode(&entry.json)?;
        let finalizer = match how.propagation {
            Some(Propagation::Foreground) => Some("foregroundDeletion"),
            Some(Propagation::Orphan) => Some("orphan"),
            _ => None,
        };
        if let Some(finalizer) = finalizer
            && !entry
                .meta
                .finalizers
                .iter()
                .any(|present| present == finalizer)
        {
            match &mut object["metadata"]["finalizers"] {
                Value::Array(finalizers) => finalizers.push(finalizer.into()),
                other => *other = json!([finalizer]),
            }
        }
        let change = if has_no_finalizers(&object) {
            Change::Delete {
                key,
                expect: Expect::At(entry.revision),
            }
        } else {
            object["metadata"]["deletionTimestamp"] = time::rfc3339(time::now()).into();
            if resource_type.kind == "Namespace" {
                object["status"]["phase"] = "Terminating".into();
            }
            Change::Put {
                key,
                expect: Expect::At(entry.revision),
                object: encode(&object)?,
            }
        };
        Ok(Applied {
            revision: self.commit(change, resource_type, &name.name).await?,
            name: name.name.clone(),
        })
    }
}

fn decode(json: &[u8]) -> Result<Value, ApiError> {
    serde_json::from_slice(json).map_err(ApiError::internal)
}

fn encode(object: &Value) -> Result<Encoded, ApiError> {
    Encoded::new(object.to_string()).map_err(|error| ApiError::bad_request(error.to_string()))
}

fn drop_null_status(object: &mut Value) {
    if object["status"].is_null()
        && let Value::Object(members) = object
    {
        members.remove("status");
    }
}

/// Whether the object has no finalizer that delays its deletion.
fn has_no_finalizers(object: &Value) -> bool {
    let empty = |list: &Value| list.as_array().is_none_or(Vec::is_empty);
    empty(&object["metadata"]["finalizers"])
        && (object["kind"] != "Namespace" || empty(&object["spec"]["finalizers"]))
}

#[async_trait]
impl Executor for FakeExecutor {
    #[expect(clippy::too_many_lines, reason = "one arm for each action")]
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        let line = action.to_string();
        self.log.lock().push(line.clone());
        if let Some((refused, error)) = &*self.refuse.lock()
            && line.starts_with(refused.as_str())
        {
            return Err(error.clone());
        }
        match action {
            Action::Deferred(deferred) => self.apply(epoch, identity, deferred.build()).await,
            Action::Create {
                resource_type,
                namespace,
                object,
                ..
            } => {
                let mut object = object.to_value();
                let metadata = &mut object["metadata"];
                let name = match (metadata["name"].as_str(), metadata["generateName"].as_str()) {
                    (Some(name), _) => name.to_owned(),
                    (None, base) => generate::name(base.unwrap_or_default()),
                };
                metadata["name"] = name.clone().into();
                metadata["uid"] = generate::uid().to_string().into();
                metadata["creationTimestamp"] = time::rfc3339(time::now()).into();
                metadata["generation"] = 1.into();
                let change = Change::Put {
                    key: resource_type.key(&namespace, &name),
                    expect: Expect::Absent,
                    object: encode(&object)?,
                };
                Ok(Applied {
                    revision: self.commit(change, &resource_type, &name).await?,
                    name,
                })
            }
            Action::Update {
                resource_type,
                name,
                object,
            } => {
                self.replace(&resource_type, &name, object.to_value(), Part::Main)
                    .await
            }
            Action::UpdateStatus {
                resource_type,
                name,
                object,
            } => {
                self.replace(&resource_type, &name, object.to_value(), Part::Status)
                    .await
            }
            Action::Approve { name, object } => {
                let resource_type = caravel_api::kinds::by_kind(
                    "certificates.k8s.io",
                    "v1",
                    "CertificateSigningRequest",
                )
                .ok_or_else(ApiError::no_such_resource)?;
                self.replace(resource_type, &name, object, Part::Status)
                    .await
            }
            Action::Rewrite { .. } => Err(ApiError::not_implemented(
                "the fake store has no storage versions",
            )),
            Action::Finalize { namespace, object } => {
                let resource_type = caravel_api::kinds::by_kind("", "v1", "Namespace")
                    .ok_or_else(ApiError::no_such_resource)?;
                self.replace(
                    resource_type,
                    &ObjectName::cluster(namespace),
                    object,
                    Part::Main,
                )
                .await
            }
            Action::Delete {
                resource_type,
                name,
                how,
                ..
            } => self.delete(&resource_type, &name, &how).await,
            Action::Bind { pod, node, .. } => {
                let resource_type = caravel_api::kinds::by_kind("", "v1", "Pod")
                    .ok_or_else(ApiError::no_such_resource)?;
                let mut object = decode(
                    &self
                        .entry(
                            &resource_type.key(&pod.namespace, &pod.name),
                            resource_type,
                            &pod.name,
                        )?
                        .json,
                )?;
                object["spec"]["nodeName"] = node.as_str().into();
                self.replace(resource_type, &pod, object, Part::Main).await
            }
            // The real executor has a node create the directory. The fake only makes up its path.
            Action::Provision { mut volume, .. } => {
                let directory = volume["spec"]["local"]["path"].take();
                let path = format!("/volumes/{}", directory.as_str().unwrap_or_default());
                volume["spec"]["local"]["path"] = path.into();
                let resource_type = caravel_api::kinds::by_kind("", "v1", "PersistentVolume")
                    .ok_or_else(ApiError::no_such_resource)?;
                let create = Action::Create {
                    resource_type: resource_type.into(),
                    namespace: String::new(),
                    object: volume.into(),
                    events: None,
                };
                self.apply(epoch, identity, create).await
            }
            // These actions affect only nodes and extension API servers, which the fake lacks.
            Action::Discard { .. } | Action::SharedDirectory { .. } | Action::Extensions(_) => {
                Ok(Applied {
                    revision: Revision(0),
                    name: String::new(),
                })
            }
            Action::Emit(_) | Action::Isolated(_) => Err(ApiError::internal("this is not a write")),
        }
    }
}
