//! Implements ingress-nginx's cookie affinity and `upstream-hash-by`. Both choose a pod by hashes
//! that are the same on every node, so no state is stored.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;

use super::given::{AnnotationReader, Parsed};
use crate::options::template::Variables;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// The cookie's name.
    name: Box<str>,
    path: Option<Box<str>>,
    /// The cookie's other attributes, each preceded by `; `.
    attributes: String,
    /// The cookie's lifetime in seconds.
    expires: Option<u32>,
    is_secure: bool,
    /// Whether a client whose pod cannot be reached gets a cookie for another pod.
    pub changes_on_failure: bool,
}

impl Affinity {
    /// Returns `None` unless cookie affinity is on.
    pub(super) fn read(annotations: &mut AnnotationReader<'_>) -> Option<Self> {
        let is_on = annotations
            .read("affinity", |kind| {
                one_of(kind, &["cookie"], "is not cookie")
            })
            .is_some();
        // The next two annotations are only validated.
        annotations.read("affinity-mode", |mode| {
            one_of(
                mode,
                &["balanced", "persistent"],
                "is not balanced or persistent",
            )
        });
        annotations.read("affinity-canary-behavior", |behavior| {
            one_of(behavior, &["sticky"], "is not sticky")
        });
        let name = annotations.read("session-cookie-name", |name| {
            name.parse::<http::HeaderName>()
                .map(|_| name)
                .map_err(|_| "is not a cookie's name")
        });
        let mut attributes = String::new();
        let expires = annotations.number("session-cookie-expires");
        if let Some(seconds) = annotations.number("session-cookie-max-age").or(expires) {
            _ = write!(attributes, "; Max-Age={seconds}");
        }
        if let Some(domain) = annotations.read("session-cookie-domain", attribute) {
            _ = write!(attributes, "; Domain={domain}");
        }
        if let Some(same_site) = annotations.read("session-cookie-samesite", attribute) {
            _ = write!(attributes, "; SameSite={same_site}");
        }
        let affinity = Self {
            name: name.unwrap_or("INGRESSCOOKIE").into(),
            path: annotations
                .read("session-cookie-path", attribute)
                .map(Box::from),
            attributes,
            expires,
            is_secure: annotations
                .flag("session-cookie-secure")
                .unwrap_or_default(),
            changes_on_failure: annotations
                .flag("session-cookie-change-on-failure")
                .unwrap_or_default(),
        };
        is_on.then_some(affinity)
    }

    /// Whether the request's cookie names the Service whose [`service_key`] is `service`, even if
    /// the cookie's pod no longer exists.
    pub fn is_for(&self, request: &Variables<'_>, service: u64) -> bool {
        self.keys(request)
            .is_some_and(|(_, named)| named == service)
    }

    /// The pod that the request's cookie names.
    pub fn pod(&self, request: &Variables<'_>, pods: &[SocketAddr]) -> Option<SocketAddr> {
        let (wanted, service) = self.keys(request)?;
        pods.iter()
            .copied()
            .find(|pod| pod_key(service, *pod) == wanted)
    }

    /// Builds the value of `Set-Cookie`. `service` is the Service's key, and `path` is the path of
    /// the matched rule.
    pub fn cookie(
        &self,
        service: u64,
        pod: SocketAddr,
        path: &str,
        is_tls: bool,
        now: SystemTime,
    ) -> String {
        let name = &self.name;
        let mut attributes = self.attributes.clone();
        let end = self
            .expires
            .map(|seconds| now + Duration::from_secs(seconds.into()));
        if let Some(Ok(end)) = end.map(Timestamp::try_from) {
            _ = write!(
                attributes,
                "; Expires={}",
                end.strftime("%a, %d %b %Y %H:%M:%S GMT")
            );
        }
        let path = self.path.as_deref().or(attribute(path).ok()).unwrap_or("/");
        let secure = if self.is_secure || is_tls {
            "; Secure"
        } else {
            ""
        };
        let pod = pod_key(service, pod);
        format!("{name}={pod:016x}.{service:016x}; Path={path}{attributes}{secure}; HttpOnly")
    }

    /// Parses the request's cookie into the hashes of its pod and its Service.
    fn keys(&self, request: &Variables<'_>) -> Option<(u64, u64)> {
        let (pod, service) = request.cookie(&self.name)?.split_once('.')?;
        let parse = |hex: &str| u64::from_str_radix(hex, 16).ok();
        Some((parse(pod)?, parse(service)?))
    }
}

/// Chooses the pod for `key`, a request's value of `upstream-hash-by`. Rendezvous hashing ensures
/// that adding or removing a pod moves only that pod's keys.
pub fn pod_for(key: &str, pods: &[SocketAddr]) -> Option<SocketAddr> {
    let key = hash(0, key.as_bytes());
    pods.iter().copied().max_by_key(|pod| pod_key(key, *pod))
}

fn one_of(value: &str, allowed: &[&str], why: &'static str) -> Parsed<()> {
    if allowed.contains(&value) {
        Ok(())
    } else {
        Err(why)
    }
}

fn attribute(value: &str) -> Parsed<&str> {
    let is_valid = value
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b';');
    if is_valid && (1..=1024).contains(&value.len()) {
        Ok(value)
    } else {
        Err("is not valid in a cookie")
    }
}

pub(crate) fn service_key(namespace: &str, service: &str) -> u64 {
    hash(hash(0, namespace.as_bytes()), service.as_bytes())
}

fn pod_key(seed: u64, pod: SocketAddr) -> u64 {
    let ip = match pod.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    hash(seed, &ip.octets())
}

/// FNV-1a, followed by `SplitMix64`'s finalizer. Clients keep the hashes in cookies, so this
/// function must not change.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = bytes.iter().fold(seed ^ 0xcbf2_9ce4_8422_2325, step);
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_has_the_date_on_which_it_expires() {
        let all = [("affinity", "cookie"), ("session-cookie-expires", "60")];
        let all = all.map(|(name, value)| {
            (
                format!("nginx.ingress.kubernetes.io/{name}"),
                value.to_owned(),
            )
        });
        let affinity = Affinity::read(&mut AnnotationReader::new(&all.into())).unwrap();
        let cookie = affinity.cookie(
            0,
            ([10, 0, 0, 1], 80).into(),
            "",
            false,
            SystemTime::UNIX_EPOCH,
        );
        assert!(
            cookie.contains("; Expires=Thu, 01 Jan 1970 00:01:00 GMT;"),
            "{cookie}"
        );
    }

    #[test]
    fn keys_are_spread_and_only_those_of_a_removed_pod_move() {
        let pods = [1, 2, 3, 4].map(|host| SocketAddr::from(([10, 0, 0, host], 80)));
        let mut counts = [0; 4];
        for key in (0..1000).map(|number| format!("/{number}")) {
            let chosen = pod_for(&key, &pods).unwrap();
            counts[pods.iter().position(|pod| *pod == chosen).unwrap()] += 1;
            assert!(chosen == pods[3] || pod_for(&key, &pods[..3]) == Some(chosen));
        }
        assert!(
            counts.iter().all(|count| (200..300).contains(count)),
            "{counts:?}"
        );
    }
}
