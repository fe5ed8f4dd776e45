//! Fills Secrets of type `kubernetes.io/service-account-token` with a long-lived token, and deletes them when their
//! ServiceAccount is deleted.
//!
//! Follows Kubernetes' `pkg/controller/serviceaccount/tokens_controller.go`. The token is not meant
//! to expire. Instead it is bound to its Secret, and is refused once the Secret is deleted.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName, time};
use caravel_auth::token::{MAX_TTL, key_id_of};
use caravel_auth::{Bound, TokenSpec};
use caravel_store::{Entry, Index, Undecodable};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "serviceaccount-token",
    identity: "tokens-controller",
    workers: 2,
    // The watches, each with the function that maps a changed object to the Secrets to reconcile.
    wakes: &[
        on::<Secret>(enqueue_if_token),
        on::<ServiceAccount>(enqueue_tokens_of_account),
    ],
    reconcile,
};

const TOKEN_TYPE: &str = "kubernetes.io/service-account-token";
const NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
const UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";
/// The delay after signing has failed.
const RETRY_SECONDS: i64 = 10;

/// Signs a token with the cluster's key; `None` if that fails.
type Sign = dyn Fn(&TokenSpec) -> Option<String> + Send + Sync;

#[derive(Clone)]
pub struct Signer(pub Arc<Sign>);

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").finish_non_exhaustive()
    }
}

/// The part of a Secret that is parsed to tell whether it holds a token. Other Secrets can be large, and are never decoded.
#[derive(Deserialize)]
struct SecretHeader {
    r#type: String,
    metadata: SecretMetadata,
}

#[derive(Deserialize)]
struct SecretMetadata {
    annotations: BTreeMap<String, String>,
}

static BY_ACCOUNT: Index<Secret> = Index::of_entry(|secret| Vec::from_iter(account_of(secret)));

/// The name of the ServiceAccount that a token Secret is for. `None` for any other Secret.
fn account_of(secret: &Entry) -> Option<String> {
    let mut header: SecretHeader = serde_json::from_slice(&secret.json).ok()?;
    let account = header.metadata.annotations.remove(NAME_ANNOTATION);
    account.filter(|_| header.r#type == TOKEN_TYPE)
}

/// Enqueues the changed Secret if it is a token Secret.
fn enqueue_if_token(changed: &Changed<'_>) -> Vec<ObjectName> {
    account_of(changed.entry).map_or_else(Vec::new, |_| itself(changed))
}

/// Enqueues the token Secrets of the changed ServiceAccount.
fn enqueue_tokens_of_account(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    let secrets = changed
        .cluster
        .lookup(&BY_ACCOUNT, Some(&meta.namespace), &meta.name);
    secrets.map(|secret| secret.key.object()).collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let entry = cluster.entry(&Secret::resource_type().key(&key.namespace, &key.name));
    let (Some(entry), Some(signer)) = (entry, &context.settings.signer) else {
        return Ok(Plan::nothing());
    };
    let Some(account_name) = &account_of(&entry) else {
        return Ok(Plan::nothing());
    };
    let secret = entry.decode::<Secret>()?;
    let account = cluster.entry(&ServiceAccount::resource_type().key(&key.namespace, account_name));
    let account_uid = account.map(|entry| entry.meta.uid.to_string());
    let annotations = secret.metadata.annotations.as_ref();
    let annotated_uid = annotations.and_then(|annotations| annotations.get(UID_ANNOTATION));
    // The Secret is deleted if its ServiceAccount does not exist, or was recreated with another
    // UID.
    let Some(uid) = account_uid.filter(|uid| {
        annotated_uid.is_none_or(|annotated_uid| annotated_uid.is_empty() || annotated_uid == uid)
    }) else {
        return Ok(Plan::of(vec![Action::delete(&*secret)]));
    };
    let mut new = (*secret).clone();
    let annotations = new.metadata.annotations.get_or_insert_default();
    annotations.insert(UID_ANNOTATION.to_owned(), uid.clone());
    let data = new.data.get_or_insert_default();
    let mut put = |name: &str, value: &str| {
        data.insert(name.to_owned(), ByteString(value.as_bytes().to_vec()));
    };
    put("ca.crt", &context.settings.root_ca);
    put("namespace", &key.namespace);
    // A token is replaced if the key that signed it has been rotated since.
    let is_of_old_key = |token: &[u8]| {
        let current = context.settings.token_key_id.as_ref();
        current.is_some_and(|current| key_id_of(token).is_some_and(|id| id != *current))
    };
    if data
        .get("token")
        .is_none_or(|token| token.0.is_empty() || is_of_old_key(&token.0))
    {
        let spec = TokenSpec {
            namespace: key.namespace.clone(),
            service_account: account_name.to_owned(),
            uid,
            audiences: Vec::new(),
            ttl: MAX_TTL,
            bound: Some(Bound::Secret {
                name: key.name.clone(),
                uid: secret.metadata.uid().to_owned(),
            }),
        };
        let Some(token) = (signer.0)(&spec) else {
            let mut plan = Plan::nothing();
            plan.again(time::after(context.now, RETRY_SECONDS));
            return Ok(plan);
        };
        data.insert("token".to_owned(), ByteString(token.into_bytes()));
    }
    Ok(if new == *secret {
        Plan::nothing()
    } else {
        Plan::of(vec![Action::update(&new)])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn a_secret_gets_a_token_and_is_deleted_with_its_service_account() {
        let settings = Settings {
            root_ca: "CA".to_owned(),
            signer: Some(Signer(Arc::new(|spec| {
                Some(format!("{}/{:?}", spec.uid, spec.bound))
            }))),
            ..Settings::default()
        };
        let secret = |kind: &str, annotations: &str, data: &str| {
            format!(
                "{{apiVersion: v1, kind: Secret, type: {kind}, metadata: {{name: s, namespace: a, uid: s, annotations: {{{annotations}}}}}, data: {{{data}}}}}"
            )
        };
        let account =
            "{apiVersion: v1, kind: ServiceAccount, metadata: {name: ci, namespace: a, uid: u1}}";
        let with_name = "kubernetes.io/service-account.name: ci";
        let with_name_and_uid = format!("{with_name}, kubernetes.io/service-account.uid: u1");
        let data = "ca.crt: Q0E=, namespace: YQ==, token: dA==";
        // Columns: the cluster's objects, and the expected writes of the reconcile as text.
        for (objects, expected) in [
            (
                vec![secret(TOKEN_TYPE, with_name, ""), account.into()],
                "update secret a/s\n",
            ),
            (
                vec![secret(TOKEN_TYPE, &with_name_and_uid, data), account.into()],
                "",
            ),
            // The CA and the namespace are missing.
            (
                vec![
                    secret(TOKEN_TYPE, &with_name_and_uid, "token: dA=="),
                    account.into(),
                ],
                "update secret a/s\n",
            ),
            (
                vec![secret(TOKEN_TYPE, &with_name_and_uid, data)],
                "delete secret a/s\n",
            ),
            // The ServiceAccount was recreated with another UID.
            (
                vec![
                    secret(TOKEN_TYPE, &with_name_and_uid, data),
                    account.replace("u1", "u2"),
                ],
                "delete secret a/s\n",
            ),
            (vec![secret("Opaque", with_name, "")], ""),
        ] {
            let (store, _) = cluster(&objects).await;
            let plan = decide(&CONTROLLER, &store.snapshot(), "a/s", &settings);
            assert_eq!(plan.to_string(), expected, "{objects:?}");
        }
        let (store, _) = cluster(&[secret(TOKEN_TYPE, with_name, ""), account.into()]).await;
        let plan = decide(&CONTROLLER, &store.snapshot(), "a/s", &settings);
        let Action::Update { object, .. } = &plan.actions[0] else {
            panic!("{plan}");
        };
        let written: Secret = serde_json::from_value(object.to_value()).unwrap();
        let token = &written.data.unwrap()["token"].0;
        assert_eq!(
            String::from_utf8_lossy(token),
            r#"u1/Some(Secret { name: "s", uid: "s" })"#
        );
        let failing = Settings {
            signer: Some(Signer(Arc::new(|_| None))),
            ..Settings::default()
        };
        let plan = decide(&CONTROLLER, &store.snapshot(), "a/s", &failing);
        assert_eq!(plan.to_string(), "again at 2026-01-01T00:01:10Z\n");
    }
}
