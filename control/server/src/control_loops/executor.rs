//! Carries out the actions of controllers and the scheduler, as calls to the in-process API server.
//! Each call uses the identity of the controller or scheduler that planned the action. This module
//! also makes the autoscaler's API requests.
//!
//! Every write carries an *epoch*, the term of the leader that decided on it. The write is refused
//! if another leader has been elected since.

use async_trait::async_trait;
use caravel_api::percent;
use caravel_api::{ApiError, Revision};
use caravel_apiserver::{ApiServer, DeleteOptions, Input, Internal, Propagation};
use caravel_auth::UserInfo;
use caravel_controllers::autoscaling::{self, Api};
use caravel_controllers::{Action, Applied, Deletion, Executor, Operation, Payload};
use caravel_store::Epoch;
use serde_json::Value;
use std::sync::Arc;

/// The production [`Executor`], which writes through the in-process API server.
pub(crate) struct ApiExecutor {
    pub api: Arc<ApiServer>,
}

impl ApiExecutor {
    /// Returns an in-process API client that acts as the controller or scheduler named `identity`.
    fn client(&self, epoch: Epoch, identity: &str) -> Internal {
        match identity {
            "kube-scheduler" | "scheduler" | "default-scheduler" | "system:kube-scheduler" => self
                .api
                .internal(UserInfo::component("system:kube-scheduler"), Some(epoch))
                .manager("kube-scheduler"),
            "system:apiserver" => self
                .api
                .internal(UserInfo::apiserver(), Some(epoch))
                .manager("kube-apiserver"),
            controller => self
                .api
                .internal(UserInfo::controller(account(controller)), Some(epoch))
                .manager("kube-controller-manager"),
        }
    }
}

/// Returns the name of a controller's service account. It equals the name in the controller's
/// Events, except for the DaemonSet controller.
fn account(controller: &str) -> &str {
    match controller {
        "daemonset-controller" => "daemon-set-controller",
        other => other,
    }
}

fn input(object: Payload) -> Input {
    match object {
        Payload::Typed(object) => object.into(),
        Payload::Json(object) => object.into(),
    }
}

fn options(how: &Deletion) -> DeleteOptions {
    DeleteOptions {
        grace: how.grace_seconds,
        uid: (!how.uid.is_empty()).then(|| how.uid.to_string()),
        revision: how.revision.map(|revision| revision.to_string()),
        propagation: how.propagation.map(|propagation| match propagation {
            caravel_controllers::Propagation::Background => Propagation::Background,
            caravel_controllers::Propagation::Foreground => Propagation::Foreground,
            caravel_controllers::Propagation::Orphan => Propagation::Orphan,
        }),
        dry_run: false,
    }
}

#[async_trait]
impl Executor for ApiExecutor {
    #[expect(clippy::too_many_lines, reason = "one arm for each action")]
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        let client = self.client(epoch, identity);
        let written = match action {
            // A create or an update whose object is built only now.
            Action::Deferred(deferred) => {
                return self.apply(epoch, identity, deferred.build()).await;
            }
            Action::Create {
                resource_type,
                namespace,
                object,
                ..
            } => {
                client
                    .create(resource_type, &namespace, input(object))
                    .await?
            }
            Action::Update {
                resource_type,
                name,
                object,
            } => {
                client
                    .update(resource_type, &name.namespace, input(object))
                    .await?
            }
            Action::UpdateStatus {
                resource_type,
                name,
                object,
            } => {
                client
                    .update_status(resource_type, &name.namespace, input(object))
                    .await?
            }
            Action::Delete {
                resource_type,
                name,
                how,
                ..
            } => {
                client
                    .delete(resource_type, &name.namespace, &name.name, &options(&how))
                    .await?
            }
            Action::Approve { name, object } => {
                let path = format!(
                    "/apis/certificates.k8s.io/v1/certificatesigningrequests/{}/approval",
                    percent::encode(&name.name)
                );
                client.put(&path, &object).await?;
                let revision = self.api.store().snapshot().revision();
                return Ok(Applied {
                    revision,
                    name: name.name,
                });
            }
            Action::Rewrite {
                resource_type,
                name,
            } => {
                // An empty patch stores the object again, in its kind's current storage version.
                let nothing = Value::Object(serde_json::Map::new());
                client
                    .merge(resource_type, &name.namespace, &name.name, "", &nothing)
                    .await?
            }
            Action::Finalize { object, .. } => {
                let namespace = caravel_codec::from_value(&object).map_err(ApiError::internal)?;
                client.finalize(&namespace).await?
            }
            Action::Bind { pod, uid, node } => {
                let uid = (!uid.is_empty()).then_some(uid.as_str());
                client
                    .bind(&pod.namespace, &pod.name, uid, node.as_str())
                    .await?
            }
            // Creates a directory on a node, and then the local PersistentVolume for it.
            Action::Provision { node, volume } => {
                let node = node.as_str();
                let hold = super::volumes::hold::check(&self.api, Some(epoch), node, &volume);
                Box::pin(hold).await?;
                client.provision(node, volume).await?
            }
            Action::Discard { node, path } => {
                client.remove_directory(node.as_str(), &path).await?;
                return Ok(Applied {
                    revision: Revision(0),
                    name: path,
                });
            }
            // Has a node create (if `exists`) or delete a volume's directory on shared storage.
            Action::SharedDirectory {
                node,
                volume,
                exists,
            } => {
                Box::pin(client.shared_directory(node.as_str(), *volume, exists)).await?;
                return Ok(Applied {
                    revision: Revision(0),
                    name: String::new(),
                });
            }
            // Cleans up in extension API servers: deletes a namespace's objects (`Empty`), removes
            // an owner reference (`Orphan`), or deletes objects whose owners are gone (`Collect`).
            Action::Extensions(operation) => {
                match operation {
                    Operation::Empty { namespace } => {
                        Box::pin(client.empty_extensions(&namespace)).await?
                    }
                    Operation::Orphan { owner } => {
                        Box::pin(client.orphan_extensions(&owner)).await?
                    }
                    Operation::Collect => Box::pin(client.collect_extensions()).await?,
                }
                return Ok(Applied {
                    revision: Revision(0),
                    name: String::new(),
                });
            }
            // The controllers' engine handles Events and groups of actions itself.
            Action::Emit(_) | Action::Isolated(_) => {
                return Err(ApiError::internal("this action is not a write"));
            }
        };
        Ok(Applied {
            revision: written.revision,
            name: written.name,
        })
    }
}

/// The autoscaler's requests pass through all filters of the API server, so they reach whatever
/// serves the path: this server, another server, or a metrics adapter.
#[async_trait]
impl Api for ApiExecutor {
    async fn get(&self, path: &str) -> Result<Value, ApiError> {
        let client = self
            .api
            .internal(UserInfo::controller(autoscaling::IDENTITY), None);
        let body = client.read(path).await?;
        serde_json::from_slice(&body).map_err(ApiError::internal)
    }

    async fn put(&self, epoch: Epoch, path: &str, object: &Value) -> Result<(), ApiError> {
        let client = self.client(epoch, autoscaling::IDENTITY);
        client.put(path, object).await.map(|_| ())
    }
}
