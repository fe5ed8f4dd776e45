//! Records Events in `kube-system` about things that are not API objects, such as a manifest file or a backup.
//!
//! Every server must be able to record such Events, so this module cannot use the controllers'
//! event recorder, which runs only on the leader.

use caravel_api::Kind;
use caravel_apiserver::ApiServer;
use caravel_auth::UserInfo;
use k8s_openapi::api::core::v1::Event;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::sync::Arc;

const NAMESPACE: &str = "kube-system";
/// The API's limit for a message.
const MAX_MESSAGE: usize = 1024;

/// Records events about one kind of thing on one server.
pub(crate) struct Recorder {
    pub api: Arc<ApiServer>,
    pub server: String,
    /// The kind of `involvedObject`.
    pub kind: &'static str,
}

impl Recorder {
    pub(crate) async fn normal(&self, name: &str, reason: &str, message: &str) {
        tracing::info!(reason, "{message}");
        self.record("Normal", name, reason, message).await;
    }

    pub(crate) async fn warning(&self, name: &str, reason: &str, message: &str) {
        tracing::warn!(reason, "{message}");
        self.record("Warning", name, reason, message).await;
    }

    /// Creates or updates the Event. Each combination of server, subject (`about`) and reason has
    /// one Event, which holds the latest message.
    async fn record(&self, level: &str, about: &str, reason: &str, message: &str) {
        let component = self.kind.to_ascii_lowercase();
        let hash = Sha256::digest(format!("{}\0{about}\0{reason}", self.server));
        let name = format!("{component}.{}", hex::encode(&hash[..8]));
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE)];
        let now = caravel_api::time::rfc3339(caravel_api::time::now());
        let client = self.api.internal(UserInfo::apiserver(), None);
        let id = caravel_api::ObjectName::new(NAMESPACE, name.as_str());
        let earlier = self.api.store().snapshot().get::<Event>(&id).ok().flatten();
        let written = if let Some(earlier) = earlier {
            let count = earlier.count.unwrap_or(1).saturating_add(1);
            let patch = json!({"message": message, "count": count, "lastTimestamp": now});
            Box::pin(client.merge(Event::resource_type(), NAMESPACE, &name, "", &patch)).await
        } else {
            let event = json!({
                "metadata": {"name": name, "namespace": NAMESPACE},
                "involvedObject": {"kind": self.kind, "name": about, "namespace": NAMESPACE},
                "source": {"component": component, "host": self.server},
                "type": level, "reason": reason, "message": message,
                "count": 1, "firstTimestamp": now, "lastTimestamp": now,
            });
            Box::pin(client.create(Event::resource_type(), NAMESPACE, event)).await
        };
        if let Err(error) = written {
            tracing::warn!(reason, "cannot record an event: {}", error.message);
        }
    }
}
