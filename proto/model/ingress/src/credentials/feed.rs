//! The stream in which the API server sends a node the TLS certificates and the password hashes
//! that Ingresses refer to. Each line is one [`Update`] as JSON.

use std::time::Duration;

use caravel_api::ObjectName;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};

use crate::credentials::certificate;
use crate::credentials::htpasswd::{self, Layout};

pub const PATH: &str = "/caravel/v1/ingress-certificates";
/// An idle stream repeats [`Update::Synced`] this often.
pub const HEARTBEAT: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Update {
    /// A Secret's `chain` and `key` as PEM. Both are empty if the Secret has no usable certificate.
    Secret {
        name: ObjectName,
        chain: String,
        key: String,
        /// The htpasswd lines for basic authentication, in place of a certificate. `name` then has
        /// a suffix that says how the Secret stores its users, as in `NAME/auth-file` (see
        /// `Layout::feed_name`). This is a field rather than a variant of its own, because older
        /// nodes cannot skip an unknown variant.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        users: Option<String>,
    },
    Removed(ObjectName),
    /// All current Secrets have been sent. When a node first receives this on a stream, it drops
    /// the Secrets that the stream has not sent.
    Synced,
}

impl Update {
    /// Builds the update for one part of the Secret: its users if `name` has a suffix such as
    /// `/auth-file`, and otherwise its certificate.
    pub fn of(name: ObjectName, secret: &Secret) -> Self {
        let users = Layout::of_feed_name(&name).map(|(layout, _)| htpasswd::read(secret, layout).0);
        let pem = if users.is_some() {
            None
        } else {
            certificate::pem(secret).ok()
        };
        let [chain, key] = pem
            .unwrap_or_default()
            .map(|bytes| String::from_utf8_lossy(bytes).into());
        Self::Secret {
            name,
            chain,
            key,
            users,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;
    use serde_json::{json, to_value};

    #[test]
    fn the_stored_lines_of_an_earlier_release_are_read_and_written_unchanged() {
        let stored =
            include_str!("../../../../../tests/upgrade/formats/ingress-certificates.jsonl");
        for line in stored.lines() {
            let update: Update = serde_json::from_str(line).unwrap();
            assert_eq!(serde_json::to_string(&update).unwrap(), line);
            if let Update::Secret { name, users, .. } = update {
                assert_eq!(Layout::of_feed_name(&name).is_some(), users.is_some());
            }
        }
    }

    #[test]
    fn an_update_has_either_a_certificate_or_users_and_always_the_fields_chain_and_key() {
        let data = [("tls.crt", "c"), ("tls.key", "k"), ("auth", "u:{SHA}h")];
        let data = Some(
            data.map(|(key, value)| (key.to_owned(), ByteString(value.into())))
                .into(),
        );
        let (secret, name) = (
            Secret {
                data,
                ..Secret::default()
            },
            ObjectName::new("a", "s"),
        );
        let name_of_users = Layout::File.feed_name(&name);
        for expected in [
            json!({"name": name, "chain": "c", "key": "k"}),
            json!({"name": name_of_users, "chain": "", "key": "", "users": "u:{SHA}h\n"}),
        ] {
            let name = serde_json::from_value(expected["name"].clone()).unwrap();
            assert_eq!(
                to_value(Update::of(name, &secret)).unwrap(),
                json!({"secret": expected})
            );
        }
    }
}
