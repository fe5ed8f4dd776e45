//! Answers the HTTP-01 challenges of the cluster's own ACME orders, before any route, redirect or
//! access rule applies. Requests for other tokens are routed normally.
//!
//! The leader publishes the challenges in ConfigMaps. The proxy does not watch these ConfigMaps,
//! but lists them whenever a challenge request arrives. It therefore never misses a challenge that
//! was just published, and an idle proxy does no work.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use caravel_client::Api;
use caravel_ingress_rules::acme::{CHALLENGES, Challenge, Frontend, KEY, NAMESPACE, PATH};
use http::request::Parts;
use http::{HeaderValue, Method, Response, header};
use http_body_util::{BodyExt as _, Full};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use crate::limits::shares::{Account, size_of_headers};
use crate::proxy::body::Body;

/// The minimum time between two list calls, however many challenge requests arrive.
const MIN_LIST_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of one list call. A challenge request may have to wait for two calls, and CAs wait
/// only about 10 s for the response.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The memory charged for a waiting request, in addition to its headers.
const WAITING_REQUEST_COST: usize = 8 << 10;

#[derive(Default)]
pub(crate) struct Challenges {
    client: OnceLock<kube::Client>,
    last_call: Mutex<Option<ListCall>>,
}

struct ListCall {
    started: Instant,
    /// The result, which is missing if the call was cancelled.
    challenges: Option<Arc<[Challenge]>>,
}

impl Challenges {
    /// Sets the API client. Until then, no challenge is answered.
    pub fn connect(&self, client: &kube::Client) {
        self.client.get_or_init(|| client.clone());
    }

    /// Returns the response to a known challenge. `gateway` is the UID of the Gateway that got the
    /// request, or `None` if the request came through the ports that serve Ingresses.
    pub async fn respond(
        &self,
        memory_account: &Arc<Account>,
        gateway: Option<&str>,
        host: &str,
        head: &Parts,
    ) -> Option<Response<Body>> {
        let token = requested_token(head)?;
        let client = self.client.get()?;
        let _charge = memory_account
            .charge(WAITING_REQUEST_COST + size_of_headers(&head.headers))
            .ok()?;
        let challenges = Box::pin(self.current(|| list_challenges(client))).await;
        let frontend = gateway.map_or(Frontend::Ingress, |uid| Frontend::Gateway(uid.to_owned()));
        let text = key_authorization(&challenges, &frontend, host, token)?;
        let body = Full::new(Bytes::from(text.to_owned())).map_err(|never| match never {});
        let mut response = Response::new(body.boxed_unsync());
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Some(response)
    }

    /// Returns the result of a list call that started after the request arrived. All waiting
    /// requests share one list call.
    async fn current<F>(&self, list: impl FnOnce() -> F) -> Arc<[Challenge]>
    where
        F: Future<Output = Vec<Challenge>>,
    {
        let arrived = Instant::now();
        // The lock is held during the call, so other requests wait here for its result.
        let mut last_call = self.last_call.lock().await;
        if let Some(previous) = &*last_call {
            if previous.started >= arrived
                && let Some(challenges) = &previous.challenges
            {
                return challenges.clone();
            }
            sleep_until(previous.started + MIN_LIST_INTERVAL).await;
        }
        // Record the start time before the call. A client that disconnects cancels the call, and
        // the next call must still wait for `MIN_LIST_INTERVAL`.
        let call = last_call.insert(ListCall {
            started: Instant::now(),
            challenges: None,
        });
        let listed = timeout(LIST_TIMEOUT, list()).await.unwrap_or_default();
        let challenges: Arc<[Challenge]> = listed.into();
        call.challenges = Some(challenges.clone());
        challenges
    }
}

/// The token in the path of a challenge request, or `None` for any other request.
fn requested_token(head: &Parts) -> Option<&str> {
    let token = head.uri.path().strip_prefix(PATH)?;
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_token = (1..=255).contains(&token.len()) && token.bytes().all(is_base64url);
    (is_token && head.method == Method::GET).then_some(token)
}

/// The text that answers a challenge. `frontend` is where the request arrived, which must be one of
/// the places that the challenge lists.
fn key_authorization<'a>(
    challenges: &'a [Challenge],
    frontend: &Frontend,
    host: &str,
    token: &str,
) -> Option<&'a str> {
    let challenge = challenges.iter().find(|challenge| {
        challenge.token == token && challenge.host == host && challenge.frontends.contains(frontend)
    })?;
    Some(&challenge.key_authorization)
}

/// Lists the published challenges. After an error, there are none.
async fn list_challenges(client: &kube::Client) -> Vec<Challenge> {
    let api = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let config_maps = match api.list(&ListParams::default().labels(CHALLENGES)).await {
        Ok(list) => list.items,
        Err(error) => {
            tracing::debug!(%error, "cannot read the ACME challenges");
            return Vec::new();
        }
    };
    config_maps
        .iter()
        .filter_map(challenges_in)
        .flatten()
        .collect()
}

fn challenges_in(config_map: &ConfigMap) -> Option<Vec<Challenge>> {
    let json = config_map.data.as_ref()?.get(KEY)?;
    serde_json::from_str(json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::cell::Cell;

    /// Two challenges: `one` for `a.test` at the Ingress ports, and `two` for `b.test` at the
    /// Gateway `uid-1`.
    fn stored() -> Vec<Challenge> {
        let json = include_str!("../../../../tests/upgrade/acme/challenges.json");
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_challenge_is_answered_only_for_its_host_at_its_frontends() {
        let gateway = |uid: &str| Frontend::Gateway(uid.to_owned());
        for (frontend, host, token, expected) in [
            (Frontend::Ingress, "a.test", "one", Some("one.thumbprint")),
            (gateway("uid-1"), "b.test", "two", Some("two.thumbprint")),
            (Frontend::Ingress, "b.test", "two", None),
            (gateway("uid-2"), "b.test", "two", None),
            (Frontend::Ingress, "b.test", "one", None),
            (Frontend::Ingress, "a.test", "other", None),
        ] {
            assert_eq!(
                key_authorization(&stored(), &frontend, host, token),
                expected
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_acme_challenge_requests_are_coalesced_into_few_reads() {
        let (challenges, reads) = (Challenges::default(), Cell::new(0));
        let read = || async {
            reads.update(|count| count + 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
            stored()
        };
        // These clients disconnect at once.
        for _ in 0..100 {
            assert!(challenges.current(read).now_or_never().is_none());
        }
        assert_eq!(reads.get(), 1);
        let flood = (0..1000).map(|_| challenges.current(read));
        let results = futures::future::join_all(flood).await;
        assert!(results.iter().all(|result| result.len() == 2));
        assert_eq!(reads.get(), 2);
        tokio::time::advance(Duration::from_millis(1)).await;
        // This list call hangs until it times out.
        let after_timeout = challenges.current(std::future::pending).await;
        assert!(
            after_timeout.is_empty(),
            "the result of an earlier list must not be reused"
        );
    }
}
