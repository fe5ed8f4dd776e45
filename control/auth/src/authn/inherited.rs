//! The credentials that this cluster still accepts from the k3s or kubeadm cluster that it was
//! migrated from (ADR 103). Only the old cluster's public keys are kept, and only until the next
//! rotation of the CA is finished.

use crate::user::{NODES, UserInfo};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// The control plane's users whose names do not begin with `system:`.
const CONTROL_PLANE_USERS: [&str; 2] = [
    "k3s-cloud-controller-manager",
    "kube-apiserver-kubelet-client",
];
/// The user of k3s's kubeconfig.
const K3S_ADMIN: &str = "system:admin";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited {
    /// The CA of users' certificates, in PEM.
    pub client_ca: String,
    pub token_keys: Vec<RsaKey>,
    /// The UID of the Secret that held each long-lived token, by the token's SHA-256. A token names
    /// its Secret but not the Secret's UID. Without this map, recreating a deleted Secret would
    /// make its token valid again.
    pub secret_tokens: BTreeMap<String, String>,
}

/// An RSA public key, in the fields of a JWK.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RsaKey {
    pub n: String,
    pub e: String,
}

impl RsaKey {
    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let (Ok(n), Ok(e)) = (
            URL_SAFE_NO_PAD.decode(&self.n),
            URL_SAFE_NO_PAD.decode(&self.e),
        ) else {
            return false;
        };
        let key = RsaPublicKeyComponents { n, e };
        key.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            .is_ok()
    }
}

impl Inherited {
    pub fn add_secret_token(&mut self, token: &[u8], secret_uid: &str) {
        self.secret_tokens
            .insert(digest(token), secret_uid.to_owned());
    }

    /// The UID of the Secret that held `token`.
    pub(crate) fn secret_uid(&self, token: &str) -> Option<&String> {
        self.secret_tokens.get(&digest(token.as_bytes()))
    }

    /// The payload of a token that an old key has signed.
    pub(crate) fn payload(&self, token: &str) -> Option<Vec<u8>> {
        let (message, signature) = token.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let mut keys = self.token_keys.iter();
        if !keys.any(|key| key.has_signed(message.as_bytes(), &signature)) {
            return None;
        }
        URL_SAFE_NO_PAD.decode(message.split_once('.')?.1).ok()
    }
}

fn digest(token: &[u8]) -> String {
    hex::encode(Sha256::digest(token))
}

/// Whether a certificate of the old CA belongs to a node or to the control plane, and is therefore refused.
pub(crate) fn is_component(user: &UserInfo) -> bool {
    let name = user.name.as_str();
    let is_reserved = name.starts_with("system:") || name.starts_with("caravel:");
    (is_reserved && name != K3S_ADMIN)
        || CONTROL_PLANE_USERS.contains(&name)
        || user.in_group(NODES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authn::{BoundObject, IdentityView};
    use crate::authority::DEFAULT_ISSUER;
    use crate::certificate::{Ca, LEAF_VALIDITY, Profile, parse_pem};
    use crate::certificate::{encoding, signing_time};
    use crate::{Authenticator, Authority, AuthorityPem};

    #[derive(Deserialize)]
    struct Samples {
        key: RsaKey,
        /// A bound token, which expires at Unix time 2000.
        bound: String,
        /// A long-lived token from a Secret.
        secret: String,
    }

    /// A fake cluster with one Secret. The field is the Secret's UID.
    struct View(&'static str);

    impl IdentityView for View {
        fn service_account_uid(&self, _: &str, _: &str) -> Option<String> {
            Some("su".into())
        }
        fn pod(&self, _: &str, _: &str) -> Option<BoundObject> {
            None
        }
        fn secret(&self, _: &str, _: &str) -> Option<BoundObject> {
            let uid = self.0.to_owned();
            Some(BoundObject { uid, deleted: None })
        }
        fn bootstrap_token(
            &self,
            _: &str,
        ) -> Option<crate::authn::bootstrap_token::BootstrapToken> {
            None
        }
        fn node(&self, _: &str) -> Option<BoundObject> {
            None
        }
    }

    fn samples() -> Samples {
        serde_json::from_str(include_str!("inherited/tokens.json")).unwrap()
    }

    /// Returns the old client CA, and the cluster's keys at three stages: after the migration,
    /// during a rotation of the CA, and after that rotation.
    fn stages() -> (Ca, [AuthorityPem; 3]) {
        let [server, client] =
            ["server-ca", "client-ca"].map(|name| Ca::create(name, signing_time::now()).unwrap());
        let key = rcgen::KeyPair::from_pem(server.key_pem()).unwrap();
        let key = encoding::ec_private_key(&key).unwrap();
        let mut inherited = Inherited {
            client_ca: client.cert_pem().to_owned(),
            token_keys: vec![samples().key],
            ..Inherited::default()
        };
        inherited.add_secret_token(samples().secret.as_bytes(), "first");
        // Create the new cluster's keys, with a CA that the old server CA cross-signs.
        let migrated = Authority::create_successor(server.cert_pem(), &key, inherited).unwrap();
        let rotating = migrated.rotated().unwrap();
        let finished = rotating.clone().finished();
        (client, [migrated.to_pem(), rotating, finished])
    }

    fn authenticator(pem: &AuthorityPem) -> Authenticator {
        Authenticator::new(Authority::load(pem, DEFAULT_ISSUER).unwrap().into()).unwrap()
    }

    #[test]
    fn old_certificates_of_users_work_until_a_rotation_is_finished() {
        let (client_ca, stages) = stages();
        for (name, group, is_user) in [
            ("system:admin", "system:masters", true),
            ("kubernetes-admin", "kubeadm:cluster-admins", true),
            ("system:node:a", "system:nodes", false),
            ("a", "system:nodes", false),
            ("system:kube-controller-manager", "a", false),
            ("system:k3s-supervisor", "system:masters", false),
            ("k3s-cloud-controller-manager", "a", false),
        ] {
            let profile = Profile::Client {
                name: name.into(),
                group: Some(group.into()),
            };
            let issued = client_ca.issue(&profile, signing_time::now(), LEAF_VALIDITY);
            let chain = parse_pem(&issued.unwrap().cert_pem);
            let accepted = stages.each_ref().map(|pem| {
                let headers = http::HeaderMap::new();
                let result = authenticator(pem).authenticate(&headers, &chain, &View(""));
                result.is_ok()
            });
            assert_eq!(accepted, [is_user, is_user, false], "{name}");
        }
    }

    #[test]
    fn the_stored_format_round_trips_and_accepts_the_old_tokens() {
        let recorded = include_str!("../../../../tests/upgrade/formats/inherited-credentials.json");
        let mut pem = Authority::create(DEFAULT_ISSUER).unwrap().to_pem();
        let mut record = serde_json::to_value(pem).unwrap();
        let recorded: serde_json::Value = serde_json::from_str(recorded).unwrap();
        record["inherited"] = recorded["inherited"].clone();
        pem = serde_json::from_value(record.clone()).unwrap();
        assert_eq!(serde_json::to_value(&pem).unwrap(), record);
        let authenticator = authenticator(&pem);
        let user = authenticator.authenticate_token(&samples().secret, &[], &View("first"));
        assert!(user.is_ok());
    }

    #[test]
    fn old_tokens_work_until_they_expire_or_a_rotation_is_finished() {
        let (stages, samples) = (stages().1, samples());
        // The forged token is the bound token with the signature of the other token.
        let (message, _) = samples.bound.rsplit_once('.').unwrap();
        let (_, other_signature) = samples.secret.rsplit_once('.').unwrap();
        let forged = format!("{message}.{other_signature}");
        for (pem, is_valid) in stages.iter().zip([true, true, false]) {
            let authenticator = authenticator(pem);
            let tokens = authenticator.authority().tokens();
            assert_eq!(tokens.verify(&samples.bound, 1500).is_ok(), is_valid);
            assert!(tokens.verify(&samples.bound, 2000).is_err());
            assert!(tokens.verify(&forged, 1500).is_err());
            let with = |uid| authenticator.authenticate_token(&samples.secret, &[], &View(uid));
            assert_eq!(with("first").is_ok(), is_valid);
            assert!(with("recreated").is_err());
        }
    }
}
