//! Tests which bootstrap tokens authenticate. A token's Secret must have been created through the
//! API of a release that supports bootstrap tokens. An upgrade must not turn a Secret that an
//! earlier release stored into a credential, even if that Secret is updated later.

use crate::server::{authority, server};
use crate::support::ask::as_admin;
use caravel_api::{Encoded, Kind as _};
use caravel_auth::bootstrap_token::{self, KUBEADM_GROUP};
use caravel_store::Txn;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";

#[tokio::test]
async fn a_token_authenticates_unless_an_earlier_release_stored_it() {
    let api = server(authority(), None).await;
    let namespace = json!({"metadata": {"name": "kube-system"}}).to_string();
    as_admin(&api, "POST", "/api/v1/namespaces", &namespace).await;
    // Returns the groups of the token's user, or null if the token does not authenticate.
    let groups = async |token: &str, audiences: &[&str]| -> Value {
        let review = json!({"spec": {"token": token, "audiences": audiences}}).to_string();
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        as_admin(&api, "POST", path, &review).await.1["status"]["user"]["groups"].clone()
    };
    let update = async |secret: &Secret| {
        let path = format!("{SECRETS}/{}", secret.metadata.name.as_deref().unwrap());
        let (code, body) = as_admin(&api, "PUT", &path, &json!(secret).to_string()).await;
        assert_eq!(code, 200, "{body}");
    };

    // `create` only generates a token and its Secret, and stores nothing.
    let (token, secret) = bootstrap_token::create(None, "");
    assert_eq!(groups(&token, &[]).await, Value::Null);
    as_admin(&api, "POST", SECRETS, &json!(secret).to_string()).await;
    update(&secret).await;
    let expected = json!([
        "system:bootstrappers",
        KUBEADM_GROUP,
        "system:authenticated"
    ]);
    assert_eq!(groups(&token, &[]).await, expected);
    assert_eq!(groups(&token, &["vault"]).await, Value::Null);
    // The guess has the token's ID, but a wrong secret.
    let guess = format!("{}0123456789abcdef", &token[..7]);
    assert_eq!(groups(&guess, &[]).await, Value::Null);

    // This Secret is written directly to the store, as an earlier release would have left it.
    let (token, mut secret) = bootstrap_token::create(None, "");
    secret.metadata.uid = Some("earlier".to_owned());
    let key = Secret::resource_type().key("kube-system", secret.metadata.name.as_deref().unwrap());
    let stored = Encoded::new(json!(secret).to_string()).unwrap();
    api.store().commit(Txn::create(key, stored)).await.unwrap();
    update(&secret).await;
    assert_eq!(groups(&token, &[]).await, Value::Null);
}
