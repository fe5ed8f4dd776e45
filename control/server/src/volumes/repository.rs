//! Derives a claim's repository and password from its class. The class's own password never leaves the servers.

use caravel_api::ObjectName;
use caravel_api::storage::volume_class;
use caravel_backup::Policy;
use caravel_backup::job::{Repository, S3_VARIABLES};
use caravel_controllers::Cluster;
use caravel_controllers::storage::indexes::claim_name;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use k8s_openapi::api::storage::v1::StorageClass;
use ring::hmac;

use super::error::StepError;

pub(super) fn of(
    cluster: &Cluster,
    volume: &PersistentVolume,
) -> Result<(Repository, Policy), StepError> {
    let name = volume_class(volume);
    let class = cluster
        .get::<StorageClass>(&ObjectName::cluster(name))?
        .unwrap_or_default();
    let policy = Policy::of(&class)?.ok_or_else(|| StepError::NoPolicy(name.to_owned()))?;
    let secret = cluster
        .get::<Secret>(&ObjectName::new("kube-system", policy.secret.as_str()))?
        .unwrap_or_default();
    let claim = claim_name(volume).ok_or(StepError::Refused("the volume has no claim"))?;
    Ok((derive(&policy, &secret, &claim)?, policy))
}

fn derive(policy: &Policy, secret: &Secret, claim: &ObjectName) -> Result<Repository, StepError> {
    let value = |key: &str| {
        let text = str::from_utf8(&secret.data.as_ref()?.get(key)?.0)
            .ok()?
            .trim_end_matches('\n');
        (!text.is_empty()).then(|| text.to_owned())
    };
    let missing = |key| StepError::Secret(policy.secret.clone(), key);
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
        for (index, name) in S3_VARIABLES.into_iter().enumerate() {
            match value(&format!("{}.{name}", claim.namespace)).or_else(|| value(name)) {
                Some(value) => drop(repository.variables.insert(name.to_owned(), value)),
                // Without an access key, restic would use the machine's cloud credentials.
                None if index < 2 => return Err(missing(name)),
                None => {}
            }
        }
    }
    Ok(repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_only_the_credentials_of_one_claim() {
        let keys = [
            "password",
            "a.AWS_ACCESS_KEY_ID",
            "a.AWS_SECRET_ACCESS_KEY",
            "LD_PRELOAD",
        ];
        let secret = Secret {
            data: Some(
                keys.map(|key| (key.to_owned(), k8s_openapi::ByteString(b"word\n".into())))
                    .into(),
            ),
            ..Secret::default()
        };
        let derived = |repository: &str, namespace: &str| {
            let policy = Policy {
                repository: repository.into(),
                secret: "s".into(),
                interval: Default::default(),
                retention: caravel_backup::Retention { last: 1, daily: 0 },
                max_pause: Default::default(),
                read_period: Default::default(),
            };
            derive(&policy, &secret, &ObjectName::new(namespace, "data"))
        };
        let own = derived("/mnt", "a").unwrap();
        // printf a/data | openssl dgst -sha256 -hmac word
        assert_eq!(
            own.password,
            "8e795e18551ca7bd27cad1f01d3dabf938522a5bdc299d0020846b9a25e9e5de"
        );
        assert_ne!(own.password, derived("/mnt", "b").unwrap().password);
        assert!(own.variables.is_empty());
        assert_eq!(derived("s3:https://h/b", "a").unwrap().variables.len(), 2);
        assert!(matches!(
            derived("s3:https://h/b", "b"),
            Err(StepError::Secret(..))
        ));
    }
}
