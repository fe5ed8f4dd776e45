//! One ACME order (RFC 8555, section 7.4).
//!
//! A CA remembers that the account has proved a host, and would issue to the next tenant without a challenge. So an order accepts
//! only authorizations that nobody has answered yet, and deactivates its own afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    Identifier, NewOrder, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use crate::failure::{Failure, describe};
use crate::transport::Session;

const POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(500))
    .backoff(1.5)
    .timeout(Duration::from_secs(90));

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

pub struct Order {
    order: instant_acme::Order,
    pub tokens: Vec<Token>,
}

pub fn identifier(text: &str) -> Option<CertificateIdentifier<'_>> {
    let (authority, serial) = text.split_once('.')?;
    Some(CertificateIdentifier {
        authority_key_identifier: authority.into(),
        serial: serial.into(),
    })
}

impl Order {
    pub async fn place(
        account: &Account,
        session: &Session,
        request: &Request<'_>,
    ) -> Result<Self, Failure> {
        for _ in 0..2 {
            let mut order = Self {
                order: new_order(account, session, request).await?,
                tokens: Vec::new(),
            };
            order.read_tokens().await?;
            let hosts = BTreeSet::from_iter(order.tokens.iter().map(|it| &it.host));
            if hosts == BTreeSet::from_iter(request.hosts) {
                return Ok(order);
            }
            order.deactivate().await;
        }
        Err(Failure::refusal(
            "the CA does not offer a new HTTP-01 challenge for every host",
        ))
    }

    async fn read_tokens(&mut self) -> Result<(), Error> {
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Pending
                && let Some(challenge) = authorization.challenge(ChallengeType::Http01)
                && challenge.status == ChallengeStatus::Pending
            {
                self.tokens.push(Token {
                    host: challenge.identifier().to_string(),
                    token: challenge.token.clone(),
                    key_authorization: challenge.key_authorization().as_str().to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Has the CA fetch the tokens, which the proxies must serve by now.
    pub async fn validate(&mut self) -> Result<(), Failure> {
        let status = match self.set_ready().await {
            Ok(()) => self.order.poll_ready(&POLLING).await,
            Err(error) => Err(error),
        };
        let error = match status {
            Ok(OrderStatus::Ready) => return Ok(()),
            Ok(_) => Error::Other("the CA reports that the order is invalid".into()),
            Err(error @ (Error::Api(_) | Error::Timeout(_))) => error,
            Err(other) => return Err(other.into()),
        };
        let mut failure = Failure::from(error);
        if failure.retry_after.is_none() {
            _ = self.explain(&mut failure).await;
        }
        Err(failure)
    }

    async fn set_ready(&mut self) -> Result<(), Error> {
        let mut authorizations = self.order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            if let Some(mut challenge) = authorization?.challenge(ChallengeType::Http01) {
                challenge.set_ready().await?;
            }
        }
        Ok(())
    }

    /// The reason is in the challenge, not in the order. Every host that is not valid yet counts as failed.
    async fn explain(&mut self, failure: &mut Failure) -> Result<(), Error> {
        let (mut authorizations, mut reason) = (self.order.authorizations(), None);
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let state = authorization.refresh().await?;
            let host = state.identifier().to_string();
            let problem = state.challenges.iter().find_map(|it| it.error.as_ref());
            let explained = |it| format!("the CA cannot validate {host}: {}", describe(it));
            reason = reason.or(problem.map(explained));
            if state.status != AuthorizationStatus::Valid {
                failure.hosts.push(host);
            }
        }
        if let Some(reason) = reason {
            (failure.message, failure.is_refusal) = (Failure::refusal(reason).message, true);
        }
        Ok(())
    }

    /// The chain and its new key, as PEM.
    pub async fn finalize(&mut self) -> Result<(String, String), Failure> {
        let unsigned = |error| Failure::transient(format!("cannot make a request: {error}"));
        let hosts = Vec::from_iter(self.tokens.iter().map(|it| it.host.clone()));
        let mut parameters = CertificateParams::new(hosts).map_err(unsigned)?;
        parameters.distinguished_name = DistinguishedName::new();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(unsigned)?;
        let request = parameters.serialize_request(&key).map_err(unsigned)?;
        self.order.finalize_csr(request.der()).await?;
        let chain = self.order.poll_certificate(&POLLING).await?;
        Ok((chain, key.serialize_pem()))
    }

    /// Best effort: the next order for a host notices what is left.
    pub async fn deactivate(&mut self) {
        let mut authorizations = self.order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            _ = authorization.deactivate().await;
        }
    }
}

async fn new_order(
    account: &Account,
    session: &Session,
    request: &Request<'_>,
) -> Result<instant_acme::Order, Failure> {
    let identifiers = Vec::from_iter(request.hosts.iter().cloned().map(Identifier::Dns));
    let new = || match request.profile {
        Some(profile) => NewOrder::new(&identifiers).profile(profile),
        None => NewOrder::new(&identifiers),
    };
    if let Some(replaces) = request.replaces.and_then(identifier) {
        let result = account.new_order(&new().replaces(replaces)).await;
        match result.map_err(|error| session.with_retry_after(error.into())) {
            // The CA lacks ARI, or the certificate is another account's or was replaced before.
            Err(failure) if failure.retry_after.is_none() => {}
            result => return result,
        }
    }
    Ok(account.new_order(&new()).await?)
}
