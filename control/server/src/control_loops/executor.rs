//! Carries out the actions of controllers and the scheduler, as calls to the in-process API server
//! under each one's own identity. It also makes the autoscaler's API requests.
//!
//! Every write carries an *epoch*, the term of the leader that decided on it. The write is refused
//! if another leader has begun since.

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
    fn verbs(&self, epoch: Epoch, identity: &str) -> Internal {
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

/// The service account of a controller. The DaemonSet controller records events under a slightly different name.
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
        let verbs = self.verbs(epoch, identity);
        let written = match action {
            Action::Deferred(deferred) => {
                return self.apply(epoch, identity, deferred.build()).await;
            }
            Action::Create {
                resource_type,
                namespace,
                object,
                ..
            } => {
                verbs
                    .create(resource_type, &namespace, input(object))
                    .await?
            }
            Action::Update {
                resource_type,
                name,
                object,
            } => {
                verbs
                    .update(resource_type, &name.namespace, input(object))
                    .await?
            }
            Action::UpdateStatus {
                resource_type,
                name,
                object,
            } => {
                verbs
                    .update_status(resource_type, &name.namespace, input(object))
                    .await?
            }
            Action::Delete {
                resource_type,
                name,
                how,
                ..
            } => {
                verbs
                    .delete(resource_type, &name.namespace, &name.name, &options(&how))
                    .await?
            }
            Action::Approve { name, object } => {
                let path = format!(
                    "/apis/certificates.k8s.io/v1/certificatesigningrequests/{}/approval",
                    percent::encode(&name.name)
                );
                verbs.put(&path, &object).await?;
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
                verbs
                    .merge(resource_type, &name.namespace, &name.name, "", &nothing)
                    .await?
            }
            Action::Finalize { object, .. } => {
                let namespace = caravel_codec::from_value(&object).map_err(ApiError::internal)?;
                verbs.finalize(&namespace).await?
            }
            Action::Bind { pod, uid, node } => {
                let uid = (!uid.is_empty()).then_some(uid.as_str());
                verbs
                    .bind(&pod.namespace, &pod.name, uid, node.as_str())
                    .await?
            }
            Action::Provision { node, volume } => verbs.provision(node.as_str(), volume).await?,
            Action::Discard { node, path } => {
                verbs.remove_directory(node.as_str(), &path).await?;
                return Ok(Applied {
                    revision: Revision(0),
                    name: path,
                });
            }
            Action::SharedDirectory {
                node,
                volume,
                exists,
            } => {
                Box::pin(verbs.shared_directory(node.as_str(), *volume, exists)).await?;
                return Ok(Applied {
                    revision: Revision(0),
                    name: String::new(),
                });
            }
            Action::Extensions(operation) => {
                match operation {
                    Operation::Empty { namespace } => {
                        Box::pin(verbs.empty_extensions(&namespace)).await?
                    }
                    Operation::Orphan { owner } => {
                        Box::pin(verbs.orphan_extensions(&owner)).await?
                    }
                    Operation::Collect => Box::pin(verbs.collect_extensions()).await?,
                }
                return Ok(Applied {
                    revision: Revision(0),
                    name: String::new(),
                });
            }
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

/// These requests pass the whole request stack, so they reach whatever serves the path: this server, another one, or a
/// metrics adapter.
#[async_trait]
impl Api for ApiExecutor {
    async fn get(&self, path: &str) -> Result<Value, ApiError> {
        let verbs = self
            .api
            .internal(UserInfo::controller(autoscaling::IDENTITY), None);
        let body = verbs.read(path).await?;
        serde_json::from_slice(&body).map_err(ApiError::internal)
    }

    async fn put(&self, epoch: Epoch, path: &str, object: &Value) -> Result<(), ApiError> {
        let verbs = self.verbs(epoch, autoscaling::IDENTITY);
        verbs.put(path, object).await.map(|_| ())
    }
}
