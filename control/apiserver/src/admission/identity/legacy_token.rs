//! Implements `--legacy-token-secrets`: creates a Secret `NAME-token-xxxxx` for each new
//! ServiceAccount. The account's pods mount that Secret.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, Kind, ObjectMetaExt, generate, time};
use k8s_openapi::api::core::v1::{
    ObjectReference, Secret, SecretVolumeSource, ServiceAccount, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The start of the Secret's name. The account's name is cut to 50 characters, to leave room for
/// the random suffix. The cut may end in a dot, which is dropped because `.-` is invalid in a name.
fn prefix(account: &ServiceAccount) -> String {
    format!("{:.50}-token-", account.metadata.name()).replace(".-", "-")
}

/// Creates the Secret without a token, in the same transaction as the ServiceAccount. The token
/// controller later adds the token, and deletes the Secret when the account is deleted.
pub(crate) fn create_secret(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if !write.inputs.settings.legacy_token_secrets {
        return Ok(());
    }
    let Some(account) = write.created::<ServiceAccount>(object) else {
        return Ok(());
    };
    let name = Some(generate::name(&prefix(account)));
    account
        .secrets
        .get_or_insert_default()
        .push(ObjectReference {
            name: name.clone(),
            ..ObjectReference::default()
        });
    let metadata = ObjectMeta {
        name,
        namespace: account.metadata.namespace.clone(),
        uid: Some(generate::uid().to_string()),
        creation_timestamp: Some(time::time(time::now())),
        annotations: Some(
            [(
                "kubernetes.io/service-account.name".into(),
                write.target.name.clone(),
            )]
            .into(),
        ),
        ..ObjectMeta::default()
    };
    write.add_to_transaction(&Secret {
        metadata,
        type_: Some("kubernetes.io/service-account-token".into()),
        ..Secret::default()
    })
}

/// An unnamed volume for the account's token Secret. `None` if the flag is off or the account has
/// no such Secret.
pub(crate) fn volume(write: &Admission<'_>, account: &ServiceAccount) -> Option<Volume> {
    if !write.inputs.settings.legacy_token_secrets {
        return None;
    }
    let secrets = account.secrets.as_ref()?;
    let is_token = |name: &String| {
        name.starts_with(&prefix(account))
            && write
                .snapshot
                .entry(&Secret::resource_type().key(&write.target.namespace, name))
                .is_some()
    };
    let mut names = secrets.iter().filter_map(|secret| secret.name.clone());
    let token_secret = names.find(is_token)?;
    Some(Volume {
        secret: Some(SecretVolumeSource {
            secret_name: Some(token_secret),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    })
}
