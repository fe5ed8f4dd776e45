//! Derives the restic repository in which a PersistentVolumeClaim is backed up, from the backup
//! settings of its StorageClass (the [`Policy`]) and the Secret that these settings name.
//!
//! Each claim has its own repository. The repository's password is an HMAC of the claim's name,
//! keyed with the Secret's password. A node is sent only this derived password, so the node cannot
//! read the backups of other claims.

use caravel_api::ObjectName;
use caravel_api::storage::volume_class;
use caravel_backup::Policy;
use caravel_backup::job::{Repository, S3_VARIABLES};
use caravel_backup::status::{password_digest, secret_value};
use caravel_controllers::Cluster;
use caravel_controllers::storage::indexes::claim_name;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use k8s_openapi::api::storage::v1::StorageClass;
use ring::hmac;

use super::error::StepError;

/// The settings of a volume's class.
pub(super) struct Class {
    pub policy: Policy,
    /// A digest of the Secret's password, by which a later change of the password is noticed.
    pub password_digest: String,
}

pub(super) fn of(
    cluster: &Cluster,
    volume: &PersistentVolume,
) -> Result<(Repository, Class), StepError> {
    let name = volume_class(volume);
    let class = cluster
        .get::<StorageClass>(&ObjectName::cluster(name))?
        .unwrap_or_default();
    let policy = Policy::of(&class)?.ok_or_else(|| StepError::NoPolicy(name.to_owned()))?;
    let secret = cluster
        .get::<Secret>(&ObjectName::new("kube-system", policy.secret.as_str()))?
        .unwrap_or_default();
    let claim = claim_name(volume).ok_or(StepError::Refused("the volume has no claim"))?;
    let repository = derive(&policy, &secret, &claim)?;
    let password_digest = password_digest(&secret).unwrap_or_default();
    Ok((
        repository,
        Class {
            policy,
            password_digest,
        },
    ))
}

fn derive(policy: &Policy, secret: &Secret, claim: &ObjectName) -> Result<Repository, StepError> {
    let value = |key: &str| secret_value(secret, key).map(str::to_owned);
    let missing = |key: &str| StepError::Secret(policy.secret.clone(), key.to_owned());
    let password = value("password").ok_or_else(|| missing("password"))?;
    let path = format!("{}/{}", claim.namespace, claim.name);
    let mut repository = Repository {
        base: policy.repository.clone(),
        password: hex::encode(hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, password.as_bytes()),
            path.as_bytes(),
        )),
        claim: path,
        variables: Default::default(),
        ca: value("ca.crt"),
    };
    if policy.repository.starts_with("s3:") {
        let [key_id, secret_key, token, region] = S3_VARIABLES;
        let override_key = |name: &str| format!("{}.{name}", claim.namespace);
        // The Secret may override a variable for one namespace, with the key `NAMESPACE.VARIABLE`.
        // The access key ID, the secret key and the session token are valid only together, so a
        // namespace that overrides one of them inherits none of the three.
        let overrides_credentials = [key_id, secret_key, token]
            .into_iter()
            .any(|name| value(&override_key(name)).is_some());
        for name in S3_VARIABLES {
            let is_overridden = if name == region {
                value(&override_key(name)).is_some()
            } else {
                overrides_credentials
            };
            let source = if is_overridden {
                override_key(name)
            } else {
                name.to_owned()
            };
            match value(&source) {
                Some(text) => {
                    repository.variables.insert(name.to_owned(), text);
                }
                // Without an access key, restic would use the machine's cloud credentials.
                None if name == key_id || name == secret_key => return Err(missing(&source)),
                None => {}
            }
        }
    }
    Ok(repository)
}

/// Returns the repository that a node would get for this claim. This is for commands that read the
/// repository without a running cluster.
///
/// # Errors
/// The Secret lacks a key.
pub fn claim_repository(
    policy: &Policy,
    secret: &Secret,
    claim: &ObjectName,
) -> anyhow::Result<Repository> {
    Ok(derive(policy, secret, claim)?)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    fn derived(
        repository: &str,
        namespace: &str,
        data: &[(&str, &str)],
    ) -> Result<Repository, StepError> {
        let data = [("password", "word\n")].iter().chain(data);
        let secret = Secret {
            data: Some(
                data.map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().into())))
                    .collect(),
            ),
            ..Secret::default()
        };
        let policy = Policy {
            repository: repository.into(),
            secret: "s".into(),
            interval: Default::default(),
            retention: caravel_backup::Retention { last: 1, daily: 0 },
            max_pause: Default::default(),
            read_period: Default::default(),
        };
        derive(&policy, &secret, &ObjectName::new(namespace, "data"))
    }

    #[test]
    fn a_node_gets_only_the_password_of_one_claim() {
        let own = derived("/mnt", "a", &[("AWS_ACCESS_KEY_ID", "id")]).unwrap();
        // The expected value is the output of: printf a/data | openssl dgst -sha256 -hmac word
        assert_eq!(
            own.password,
            "8e795e18551ca7bd27cad1f01d3dabf938522a5bdc299d0020846b9a25e9e5de"
        );
        assert_ne!(own.password, derived("/mnt", "b", &[]).unwrap().password);
        assert!(own.variables.is_empty());
    }

    #[test]
    fn a_namespace_overrides_all_s3_credentials_or_none() {
        let data = [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
            ("AWS_SESSION_TOKEN", "token"),
            ("AWS_DEFAULT_REGION", "region"),
            ("LD_PRELOAD", "library"),
            ("a.AWS_ACCESS_KEY_ID", "a-id"),
            ("a.AWS_SECRET_ACCESS_KEY", "a-key"),
            ("b.AWS_ACCESS_KEY_ID", "b-id"),
            ("c.AWS_SESSION_TOKEN", "c-token"),
            ("d.AWS_DEFAULT_REGION", "d-region"),
        ];
        // Columns: the claim's namespace, and the variables' values or the end of the error.
        for (namespace, expected) in [
            ("a", "a-id region a-key"),
            ("b", "have the key b.AWS_SECRET_ACCESS_KEY"),
            ("c", "have the key c.AWS_ACCESS_KEY_ID"),
            ("d", "id d-region key token"),
            ("e", "id region key token"),
        ] {
            let found = match derived("s3:https://h/b", namespace, &data) {
                Ok(repository) => Vec::from_iter(repository.variables.into_values()).join(" "),
                Err(error) => error.to_string(),
            };
            assert!(found.ends_with(expected), "{namespace}: {found}");
        }
        assert!(derived("s3:https://h/b", "a", &[]).is_err());
    }
}
