//! A fake ACME CA, for what the test server Pebble cannot do: renewal information, rate limits, and
//! injected faults. It checks no signature, and every challenge succeeds.
//!
//! The *kind* of a request is the first segment of its path, and the second segment is the host, as
//! in `/finalize/a.test`. The CA keeps its state by host, and derives an order's status from it:
//!
//! ```text
//! after the request   authorization   certificate   order
//! new                 pending         none          pending
//! challenge           valid           none          ready
//! finalize            valid           signed        valid (`processing` until `signs_at`)
//! ```
//!
//! An order for a host that starts with `hangs.` gets no response. An order for a host that starts
//! with `limited.` hits a rate limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use jiff::Timestamp;
use parking_lot::Mutex;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};

use crate::ledger::DAY;
use crate::transport::{SendError, Transport};

#[derive(Default)]
pub struct FakeCa {
    /// The current Unix time, in seconds.
    pub now: Arc<AtomicI64>,
    pub state: Mutex<State>,
}

#[derive(Default)]
pub struct State {
    /// The payloads of all new-order requests. Each order has one host.
    pub orders: Vec<Value>,
    /// The start of the renewal window, which lasts a second.
    pub renew_at: i64,
    /// Reports every authorization as valid, without a challenge.
    pub skips_validation: bool,
    /// The status of each host's authorization. `processing` means that it is pending, and that the
    /// client has asked for its validation.
    pub authorizations: BTreeMap<String, &'static str>,
    certificates: BTreeMap<String, String>,
    /// How many certificates the CA has signed.
    pub signed: usize,
    /// Finalized orders stay `processing` until this time.
    pub signs_at: Option<tokio::time::Instant>,
    /// If set, every order also lists the authorization of this host.
    pub second_host: Option<&'static str>,
    /// The fault to inject: the kind of request that it affects, the fault, and the number of such
    /// requests that will still fail.
    pub fault: Option<(&'static str, Fault, usize)>,
    /// The kinds of all requests so far.
    pub requests: Vec<String>,
    used_nonces: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// An error response with this status, problem type and `Retry-After`. The request has no
    /// effect, except that its nonce is used up.
    Error(u16, &'static str, Option<u32>),
    /// The request takes effect, and then the connection is reset.
    Reset,
    /// The request takes effect, and then the connection hangs.
    Hang,
    /// The response is an HTML page with status 200.
    Page,
}

fn problem(status: u16, problem_type: &str, retry_after: Option<u32>) -> Response<Bytes> {
    let mut response = Response::builder().status(status);
    if let Some(seconds) = retry_after {
        response = response.header("retry-after", seconds);
    }
    let body = json!({"type": format!("urn:ietf:params:acme:error:{problem_type}"), "detail": "the reason"});
    response.body(body.to_string().into()).unwrap()
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD
        .decode(text.as_str().unwrap_or_default())
        .unwrap()
}

fn url(path: &str) -> String {
    format!("https://ca.test/{path}")
}

impl State {
    /// Records the request, and returns the fault to inject into it, if any. A reused nonce is
    /// refused.
    fn fault_for(&mut self, request: &Request<Bytes>) -> Option<Fault> {
        let kind = request.uri().path().split('/').nth(1).unwrap();
        self.requests.push(kind.to_owned());
        if let Ok(jws) = serde_json::from_slice::<Value>(request.body()) {
            let header: Value = serde_json::from_slice(&decode(&jws["protected"])).unwrap();
            if !self.used_nonces.insert(header["nonce"].to_string()) {
                return Some(Fault::Error(400, "badNonce", None));
            }
        }
        let (_, fault, left) = self
            .fault
            .as_mut()
            .filter(|(faulty_kind, ..)| *faulty_kind == kind)?;
        if *left == 0 {
            return None;
        }
        *left -= 1;
        Some(*fault)
    }

    /// The status of the host's authorization.
    fn status(&self, host: &str) -> &'static str {
        if self.skips_validation {
            "valid"
        } else {
            self.authorizations[host]
        }
    }

    fn order(&self, host: &str) -> Value {
        let is_slow = self.signs_at > Some(tokio::time::Instant::now());
        let hosts = std::iter::once(host).chain(self.second_host);
        let authorizations =
            Vec::from_iter(hosts.map(|host| url(&format!("authorization/{host}"))));
        let status = match self.status(host) {
            "deactivated" => "invalid",
            "valid" if is_slow && self.certificates.contains_key(host) => "processing",
            "valid" if self.certificates.contains_key(host) => "valid",
            "valid" => "ready",
            _ => "pending",
        };
        json!({
            "status": status, "authorizations": authorizations,
            "finalize": url(&format!("finalize/{host}")), "certificate": url(&format!("certificate/{host}")),
            "replaces": self.orders.last().unwrap()["replaces"],
        })
    }

    fn challenge(&self, host: &str) -> Value {
        let status = match self.status(host) {
            "deactivated" => "pending",
            status => status,
        };
        json!({"type": "http-01", "url": url(&format!("challenge/{host}")), "token": "token", "status": status})
    }

    fn issue(&mut self, host: &str, request: Vec<u8>, now: i64) {
        self.signed += 1;
        let mut request = CertificateSigningRequestParams::from_der(&request.into()).unwrap();
        let at = |second: i64| {
            rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(second.unsigned_abs())
        };
        (request.params.not_before, request.params.not_after) = (at(now), at(now + 90 * DAY));
        request.params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        self.certificates
            .insert(host.to_owned(), request.signed_by(&issuer).unwrap().pem());
    }
}

impl FakeCa {
    /// Handles a request. Returns `None` if the connection is to hang.
    fn respond(&self, request: &Request<Bytes>) -> Option<Response<Bytes>> {
        let jws: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let payload: Value = serde_json::from_slice(&decode(&jws["payload"])).unwrap_or_default();
        let path = &request.uri().path()[1..];
        let (kind, mut host) = path.split_once('/').unwrap_or((path, ""));
        let (mut state, mut response) = (self.state.lock(), Response::builder());
        let body = match kind {
            "directory" => {
                json!({"newNonce": url("nonce"), "newAccount": url("account"), "newOrder": url("new"), "renewalInfo": url("renewal")})
            }
            "nonce" | "account" => json!({"status": "valid"}),
            "new" => {
                host = payload["identifiers"][0]["value"].as_str().unwrap();
                state.orders.push(payload.clone());
                state.certificates.remove(host);
                let authorization = state.authorizations.entry(host.to_owned()).or_default();
                // As a real CA does, reuse an authorization that is valid or being validated.
                if !["valid", "processing"].contains(authorization) {
                    *authorization = "pending";
                }
                if host.starts_with("hangs.") {
                    return None;
                } else if host.starts_with("limited.") {
                    response = response.status(429).header("retry-after", "7200");
                    json!({"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many certificates"})
                } else {
                    state.order(host)
                }
            }
            // A test uses this path as the directory URL of a silent CA.
            "hangs" => return None,
            "order" => state.order(host),
            "authorization" => {
                if payload["status"] == "deactivated" {
                    state.authorizations.insert(host.to_owned(), "deactivated");
                }
                json!({"identifier": {"type": "dns", "value": host}, "status": state.status(host).replace("processing", "pending"), "challenges": [state.challenge(host)]})
            }
            // These two arms refuse a step that is repeated or comes too early.
            "challenge" if state.status(host) != "pending" => {
                return Some(problem(400, "malformed", None));
            }
            "finalize" if state.order(host)["status"] != "ready" => {
                return Some(problem(403, "orderNotReady", None));
            }
            "challenge" => {
                state.authorizations.insert(host.to_owned(), "valid");
                state.challenge(host)
            }
            "finalize" => {
                state.issue(
                    host,
                    decode(&payload["csr"]),
                    self.now.load(Ordering::Relaxed),
                );
                state.order(host)
            }
            "certificate" => state.certificates[host].clone().into(),
            "renewal" => {
                response = response.header("retry-after", "21600");
                let at = |offset| Timestamp::from_second(state.renew_at + offset).unwrap();
                json!({"suggestedWindow": {"start": at(0), "end": at(1)}})
            }
            other => panic!("{other}"),
        };
        // The certificate is sent as PEM, and every other body as JSON.
        let text = body
            .as_str()
            .map_or_else(|| body.to_string(), str::to_owned);
        let response = response
            .header("replay-nonce", state.requests.len())
            .header("location", url(&format!("order/{host}")));
        Some(response.body(text.into()).unwrap())
    }
}

impl Transport for FakeCa {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, SendError>> {
        let fault = self.state.lock().fault_for(&request);
        let response = match fault {
            Some(Fault::Error(status, problem_type, retry_after)) => {
                Some(problem(status, problem_type, retry_after))
            }
            Some(Fault::Page) => Some(Response::new("<html>".into())),
            _ => self.respond(&request),
        };
        match (fault, response) {
            (Some(Fault::Hang), _) | (_, None) => Box::pin(std::future::pending()),
            (Some(Fault::Reset), _) => Box::pin(std::future::ready(Err("connection reset".into()))),
            (_, Some(response)) => Box::pin(std::future::ready(Ok(response))),
        }
    }
}
