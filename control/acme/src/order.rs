//! One ACME order (RFC 8555, section 7.4). Each step starts from the order's status at the CA, so a
//! step can safely be repeated:
//!
//! ```text
//! place, resume   pending             the CA offers an authorization with challenges for each host
//! tokens          pending             the caller has the proxies serve the challenges' tokens
//! validate        pending -> ready    the CA fetches the tokens
//! finalize        ready -> valid      the CA signs the CSR, and is `processing` meanwhile
//! ```
//!
//! To *answer* a challenge is to tell the CA that the challenge is ready for validation.
//!
//! A namespace must not profit from a challenge that another namespace has passed. But all
//! namespaces use one ACME account, and the CA remembers passed challenges by account. So an order
//! accepts only authorizations that nobody has answered yet, and deactivates them when it is done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationState, AuthorizationStatus, CertificateIdentifier, ChallengeStatus,
    ChallengeType, Error, Identifier, NewOrder, OrderStatus,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::{Instant, sleep};

use crate::failure::{Failure, describe};
use crate::transport::Session;

/// How long one attempt waits for validation, and for the certificate.
const POLL_TIMEOUT: Duration = Duration::from_secs(90);
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The longest `Retry-After` that polling honours, so that a certificate that is ready is fetched
/// soon.
const MAX_POLL_RETRY_AFTER: Duration = Duration::from_secs(60);

pub struct Request<'a> {
    pub hosts: &'a [String],
    pub profile: Option<&'a str>,
    /// The certificate that this one renews, as RFC 9773 identifies it.
    pub replaces: Option<&'a str>,
}

pub struct Token {
    pub host: String,
    pub token: String,
    pub key_authorization: String,
}

/// An order at the CA. After a *resumable* [`Failure`], the next attempt continues with the same
/// order. After any other failure, it places a new order.
pub struct Order {
    order: instant_acme::Order,
    session: Session,
}

/// Parses the ID of a certificate, in RFC 9773's form `AUTHORITY_KEY_ID.SERIAL`.
pub fn identifier(text: &str) -> Option<CertificateIdentifier<'_>> {
    let (authority, serial) = text.split_once('.')?;
    Some(CertificateIdentifier {
        authority_key_identifier: authority.into(),
        serial: serial.into(),
    })
}

fn is_unanswered(authorization: &AuthorizationState) -> bool {
    let mut challenges = authorization.challenges.iter();
    authorization.status == AuthorizationStatus::Pending
        && challenges.all(|challenge| challenge.status == ChallengeStatus::Pending)
}

/// Generates a certificate's private key, in PEM.
pub fn new_key() -> Result<String, Failure> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);
    let key = key.map_err(|error| Failure::transient(format!("cannot generate a key: {error}")))?;
    Ok(key.serialize_pem())
}

impl Order {
    /// Places an order with a fresh challenge for every host. `failed_hosts` receives the hosts
    /// whose pending authorization had to be deactivated, which Let's Encrypt counts as a failed
    /// validation.
    pub async fn place(
        account: &Account,
        session: &Session,
        request: &Request<'_>,
        failed_hosts: &mut Vec<String>,
    ) -> Result<Self, Failure> {
        // The CA may put authorizations that were already answered into the new order. Deactivate
        // those, and order once more, so that the CA has to create new ones.
        for _ in 0..2 {
            let mut order = Self {
                order: new_order(account, request).await?,
                session: session.clone(),
            };
            let had_answered = order.deactivate_answered(failed_hosts).await?;
            if had_answered {
                continue;
            }
            let tokens = order.tokens().await?;
            let hosts = BTreeSet::from_iter(tokens.iter().map(|token| &token.host));
            if hosts == BTreeSet::from_iter(request.hosts) {
                return Ok(order);
            }
        }
        Err(Failure::permanent(
            "the CA does not offer a new HTTP-01 challenge for every host",
        ))
    }

    /// Loads an order. It must come from [`Order::place`], and no other order for its hosts may
    /// have been placed since, because the two orders would share authorizations.
    pub async fn resume(account: &Account, session: &Session, url: &str) -> Result<Self, Failure> {
        Ok(Self {
            order: account.order(url.to_owned()).await?,
            session: session.clone(),
        })
    }

    pub fn url(&self) -> &str {
        self.order.url()
    }

    fn status(&mut self) -> OrderStatus {
        self.order.state().status
    }

    /// Whether the CA has accepted the CSR.
    pub fn is_finalized(&mut self) -> bool {
        matches!(self.status(), OrderStatus::Processing | OrderStatus::Valid)
    }

    /// Deactivates the authorizations that were answered before, and returns whether there were
    /// any.
    async fn deactivate_answered(
        &mut self,
        failed_hosts: &mut Vec<String>,
    ) -> Result<bool, Failure> {
        let mut authorizations = self.order.authorizations();
        let mut is_any_answered = false;
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if is_unanswered(&authorization) {
                continue;
            }
            is_any_answered = true;
            if authorization.status == AuthorizationStatus::Pending {
                failed_hosts.push(authorization.identifier().to_string());
            }
            // If the CA refuses the deactivation, carry on. Should the CA put this authorization
            // into the second order too, `place` fails.
            let deactivated = authorization.deactivate().await.map_err(Failure::from);
            if let Err(failure) = deactivated
                && failure.is_resumable
            {
                return Err(failure);
            }
        }
        Ok(is_any_answered)
    }

    /// The HTTP-01 tokens that the CA may still fetch.
    pub async fn tokens(&mut self) -> Result<Vec<Token>, Failure> {
        let mut tokens = Vec::new();
        if self.status() != OrderStatus::Pending {
            return Ok(tokens);
        }
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Pending
                && let Some(challenge) = authorization.challenge(ChallengeType::Http01)
            {
                tokens.push(Token {
                    host: challenge.identifier().to_string(),
                    token: challenge.token.clone(),
                    key_authorization: challenge.key_authorization().as_str().to_owned(),
                });
            }
        }
        Ok(tokens)
    }

    /// Asks the CA to fetch the tokens, and waits for the result. The Ingress proxies must already
    /// serve the tokens.
    pub async fn validate(&mut self) -> Result<(), Failure> {
        let polled = async {
            if self.status() == OrderStatus::Pending {
                self.answer_challenges().await?;
            }
            self.poll_while(&[OrderStatus::Pending]).await
        };
        let failure = match polled.await {
            Ok(OrderStatus::Pending) => Failure::resumable("the CA is still validating the hosts"),
            Ok(_) => return Ok(()),
            // A resumable failure, such as an outage of the CA, says nothing about the hosts.
            Err(failure) if failure.is_resumable => return Err(failure),
            Err(failure) => failure,
        };
        // The order has failed or is still pending. Its challenges may say why.
        let explained = self.explain(failure).await?;
        Err(explained)
    }

    async fn answer_challenges(&mut self) -> Result<(), Failure> {
        let mut refused = BTreeMap::new();
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let url = authorization.url().to_owned();
            if !is_unanswered(&authorization) {
                continue;
            }
            let Some(mut challenge) = authorization.challenge(ChallengeType::Http01) else {
                continue;
            };
            let answered = challenge.set_ready().await.map_err(Failure::from);
            if let Err(failure) = answered {
                if failure.is_resumable {
                    return Err(failure);
                }
                refused.insert(url, failure);
            }
        }
        // A request is repeated if its response was lost, and some CAs refuse a second answer to a
        // challenge. So a refusal is an error only if the challenge is still unanswered.
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if let Some(failure) = refused.remove(authorization.url())
                && is_unanswered(authorization.refresh().await?)
            {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Polls the order while its status is one of `waiting`, for up to [`POLL_TIMEOUT`]. Returns
    /// the last status. An invalid order is an error.
    async fn poll_while(&mut self, waiting: &[OrderStatus]) -> Result<OrderStatus, Failure> {
        let deadline = Instant::now() + POLL_TIMEOUT;
        let mut interval = FIRST_POLL_INTERVAL;
        while waiting.contains(&self.status()) && Instant::now() < deadline {
            let requested = self.session.retry_after().unwrap_or_default();
            sleep(requested.clamp(interval, MAX_POLL_RETRY_AFTER)).await;
            interval = MAX_POLL_INTERVAL.min(interval * 3 / 2);
            self.order.refresh().await?;
        }
        let state = self.order.state();
        match (&state.error, state.status) {
            (Some(problem), _) => Err(Failure::of_problem(problem)),
            (None, OrderStatus::Invalid) => Err(Failure::transient(
                "the CA reports that the order is invalid",
            )),
            (None, status) => Ok(status),
        }
    }

    /// Adds the reason for a failed validation to `failure`. The CA reports that reason in the
    /// challenge, not in the order. Unless the order can be resumed, every host that is not valid
    /// yet counts as failed.
    async fn explain(&mut self, failure: Failure) -> Result<Failure, Error> {
        let mut authorizations = self.order.authorizations();
        let mut reason = None;
        let mut hosts = Vec::new();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let state = authorization.refresh().await?;
            if state.status != AuthorizationStatus::Valid {
                let host = state.identifier().to_string();
                let problem = state
                    .challenges
                    .iter()
                    .find_map(|challenge| challenge.error.as_ref());
                let explained =
                    |problem| format!("the CA cannot validate {host}: {}", describe(problem));
                reason = reason.or(problem.map(explained));
                hosts.push(host);
            }
        }
        let mut failure = reason.map_or(failure, Failure::permanent);
        if !failure.is_resumable {
            failure.hosts = hosts;
        }
        Ok(failure)
    }

    /// Submits a CSR for `key`, and returns the certificate chain. The key and the chain are in
    /// PEM.
    pub async fn finalize(&mut self, hosts: &[String], key: &str) -> Result<String, Failure> {
        if self.status() == OrderStatus::Ready {
            self.submit_csr(hosts, key).await?;
        }
        let waiting = [OrderStatus::Ready, OrderStatus::Processing];
        let chain = match self.poll_while(&waiting).await? {
            OrderStatus::Valid => self.order.certificate().await?,
            _ => None,
        };
        chain.ok_or_else(|| Failure::resumable("the CA is still signing the certificate"))
    }

    /// Succeeds if the CA has accepted the CSR, even if the request itself failed.
    async fn submit_csr(&mut self, hosts: &[String], key: &str) -> Result<(), Failure> {
        let csr = signing_request(hosts, key)
            .map_err(|error| Failure::transient(format!("cannot create a CSR: {error}")))?;
        let submitted = self.order.finalize_csr(&csr).await.map_err(Failure::from);
        let Err(failure) = submitted else {
            return Ok(());
        };
        // If a response was lost, the repeated request gets `orderNotReady` although the CA has
        // accepted the CSR. The order's status shows whether that happened.
        if !failure.is_resumable {
            self.order.refresh().await?;
        }
        if self.is_finalized() {
            return Ok(());
        }
        if self.status() == OrderStatus::Ready {
            return Err(failure);
        }
        // The order is no longer ready, and has no CSR either. Prefer the CA's own reason.
        let problem = self.order.state().error.as_ref();
        Err(problem.map_or(failure, Failure::of_problem))
    }

    /// Deactivates the order's authorizations. Errors are ignored, because the next order for a
    /// host deactivates any that remain.
    pub async fn deactivate(&mut self) {
        let mut authorizations = self.order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            _ = authorization.deactivate().await;
        }
    }
}

fn signing_request(hosts: &[String], key: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name = DistinguishedName::new();
    let request = parameters.serialize_request(&KeyPair::from_pem(key)?)?;
    Ok(request.der().to_vec())
}

async fn new_order(
    account: &Account,
    request: &Request<'_>,
) -> Result<instant_acme::Order, Failure> {
    let identifiers = Vec::from_iter(request.hosts.iter().cloned().map(Identifier::Dns));
    let new = || match request.profile {
        Some(profile) => NewOrder::new(&identifiers).profile(profile),
        None => NewOrder::new(&identifiers),
    };
    if let Some(replaces) = request.replaces.and_then(identifier) {
        let result = account.new_order(&new().replaces(replaces)).await;
        match result.map_err(Failure::from) {
            // Order again without `replaces`, which the CA may refuse or not support. Do so even
            // after a server error: if `replaces` causes it, no renewal would ever succeed. Only a
            // failure that asks for a pause, such as a rate limit, is returned at once.
            Err(failure) if failure.retry_after.is_none() => {}
            result => return result,
        }
    }
    Ok(account.new_order(&new()).await?)
}
