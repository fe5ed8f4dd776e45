//! Signs the ConfigMap `cluster-info` with each bootstrap token, and deletes expired tokens.
//!
//! A controller's `wakes` are its event handlers, which map a changed object to the keys to
//! reconcile. `plan.again(at)` requeues the key for that time. Follows `pkg/controller/bootstrap`.

use caravel_api::{Meta, ObjectName};
use caravel_auth::bootstrap_token::{
    BootstrapToken, CLUSTER_INFO, KUBECONFIG_KEY, SECRET_PREFIX, SIGNATURE_PREFIX,
};
use caravel_auth::join::SECRET_NAMESPACE;
use caravel_store::{Index, Undecodable};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan};

pub const SIGNER: Controller = Controller {
    name: "bootstrap-signer",
    identity: "bootstrap-signer",
    workers: 1,
    wakes: &[
        on::<Secret>(of_token),
        on::<ConfigMap>(|changed| cluster_info_if(changed.name() == cluster_info())),
    ],
    reconcile: sign,
};

pub const CLEANER: Controller = Controller {
    name: "token-cleaner",
    identity: "token-cleaner",
    workers: 1,
    wakes: &[on::<Secret>(own_key_if_token)],
    reconcile: expire,
};

/// The Secrets that may be bootstrap tokens. All are indexed under `ANY_TOKEN`.
static TOKENS: Index<Secret> = Index::of_meta(|meta| {
    if may_be_token(meta) {
        vec![ANY_TOKEN.to_owned()]
    } else {
        Vec::new()
    }
});
const ANY_TOKEN: &str = "";

fn may_be_token(secret: &Meta) -> bool {
    secret.namespace == SECRET_NAMESPACE && secret.name.starts_with(SECRET_PREFIX)
}

pub(super) fn cluster_info() -> ObjectName {
    let (namespace, name) = CLUSTER_INFO;
    ObjectName::new(namespace, name)
}

/// Returns the work queue key of `cluster-info` if `wanted`, and otherwise no key.
pub(super) fn cluster_info_if(wanted: bool) -> Vec<ObjectName> {
    Vec::from_iter(wanted.then(cluster_info))
}

/// Enqueues `cluster-info` when a bootstrap token changes.
pub(super) fn of_token(changed: &Changed<'_>) -> Vec<ObjectName> {
    cluster_info_if(may_be_token(changed.meta()))
}

fn own_key_if_token(changed: &Changed<'_>) -> Vec<ObjectName> {
    if may_be_token(changed.meta()) {
        vec![changed.name()]
    } else {
        Vec::new()
    }
}

pub(super) fn tokens(cluster: &Cluster) -> Vec<BootstrapToken> {
    let entries = cluster.lookup(&TOKENS, None, ANY_TOKEN);
    let secrets = entries.filter_map(|entry| entry.decode::<Secret>().ok());
    Vec::from_iter(secrets.filter_map(|secret| BootstrapToken::from_secret(&secret)))
}

fn sign(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let Some(old) = cluster.get::<ConfigMap>(key)? else {
        return Ok(plan);
    };
    let Some(content) = old.data.as_ref().and_then(|data| data.get(KUBECONFIG_KEY)) else {
        return Ok(plan);
    };
    let mut new = (*old).clone();
    let data = new.data.get_or_insert_default();
    data.retain(|key, _| !key.starts_with(SIGNATURE_PREFIX));
    for token in tokens(cluster) {
        if let Some(signature) = token.signature(content, context.now) {
            data.insert(format!("{SIGNATURE_PREFIX}{}", token.id), signature);
            if let Some(at) = token.expires {
                plan.again(at);
            }
        }
    }
    if new != *old {
        plan.push(Action::update(&new));
    }
    Ok(plan)
}

fn expire(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let Some(secret) = cluster.get::<Secret>(key)? else {
        return Ok(plan);
    };
    if secret.metadata.deletion_timestamp.is_some() {
        return Ok(plan);
    }
    match BootstrapToken::from_secret(&secret).and_then(|token| token.expires) {
        Some(expires) if expires <= context.now => {
            plan.push(Action::delete(&*secret));
        }
        Some(expires) => {
            plan.again(expires);
        }
        None => {}
    }
    Ok(plan)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::Settings;
    use crate::testing::{cluster, decide, plan};
    use caravel_auth::bootstrap_token::{ENABLED, KUBEADM_GROUP, SECRET_TYPE};
    use k8s_openapi::ByteString;
    use serde_json::json;

    /// The Secret of the token `abcdef.0123456789abcdef`.
    pub(crate) fn token(expiration: &str) -> String {
        let bytes = |text: &str| ByteString(text.as_bytes().to_vec());
        json!({"apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
            "metadata": {"namespace": "kube-system", "name": "bootstrap-token-abcdef", "annotations": {ENABLED: "true"}},
            "data": {"token-id": bytes("abcdef"), "token-secret": bytes("0123456789abcdef"), "expiration": bytes(expiration),
                "usage-bootstrap-signing": bytes("true"), "usage-bootstrap-authentication": bytes("true"),
                "auth-extra-groups": bytes(KUBEADM_GROUP)}})
        .to_string()
    }

    #[tokio::test]
    async fn a_token_signs_until_it_expires_and_is_then_deleted() {
        let info = "{apiVersion: v1, kind: ConfigMap, metadata: {namespace: kube-public, name: cluster-info},
            data: {kubeconfig: text, jws-kubeconfig-former: stale}}";
        let signature =
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..v28Ea_KqmHOtFWksJ_4tbV6AFRNzMkrRUG_jsuLJz-4";
        // Each case has the token's expiration, the data of `cluster-info` after signing, and the
        // token cleaner's plan as text. The current time is 2026-01-01T00:01.
        for (expiration, data, cleaned) in [
            (
                "2026-01-02T00:00:00Z",
                json!({"kubeconfig": "text", "jws-kubeconfig-abcdef": signature}),
                "again at 2026-01-02T00:00:00Z\n",
            ),
            (
                "2026-01-01T00:00:00Z",
                json!({"kubeconfig": "text"}),
                "delete secret kube-system/bootstrap-token-abcdef\n",
            ),
        ] {
            let objects = [info.to_owned(), token(expiration)];
            let snapshot = cluster(&objects).await.0.snapshot();
            let key = "kube-public/cluster-info";
            let signed = decide(&SIGNER, &snapshot, key, &Settings::default());
            let Some(Action::Update { object, .. }) = signed.actions.first() else {
                panic!("{signed}");
            };
            assert_eq!(object.to_value()["data"], data);
            let key = "kube-system/bootstrap-token-abcdef";
            assert_eq!(plan(&CLEANER, key, &objects).await, cleaned);
        }
    }
}
