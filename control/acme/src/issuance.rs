//! Gets one certificate: records the order, publishes its challenges, and stores the result. Also asks the CA when to renew.

use std::time::Duration;

use caravel_api::time::after;
use caravel_api::{ApiError, ObjectName};
use caravel_ingress_rules::acme::Challenge;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tokio::time::{sleep, timeout};

use crate::account;
use crate::context::{Ca, Context, digest};
use crate::failure::Failure;
use crate::ledger::{DAY, HOUR, Issued, Ledger, MINUTE};
use crate::order::{self, Order, Request, Token};
use crate::plan::Renewal;
use crate::records::{self, Record};
use crate::secret::{self, Content, Leaf};
use crate::transport::Session;
use crate::wanted::Wanted;

/// From the first request to the certificate.
const DEADLINE: Duration = Duration::from_secs(240);
const CLEANUP: Duration = Duration::from_secs(30);
/// A certificate that cannot be stored is lost, and has used up part of a rate limit.
const STORE_ATTEMPTS: u32 = 5;

/// No two orders for one host run at once: the CA would give both the same token, and one's proof to both.
pub struct Issuance<'a> {
    context: &'a Context,
    ca: &'a Ca,
    secret: ObjectName,
    wanted: &'a Wanted,
}

impl Drop for Issuance<'_> {
    fn drop(&mut self) {
        let mut ordering = self.ca.ordering.lock();
        ordering.retain(|host| !self.wanted.hosts.contains_key(host));
    }
}

impl<'a> Issuance<'a> {
    /// `None` while another order has one of the hosts, or has left its challenge behind.
    pub fn reserve(
        context: &'a Context,
        ca: &'a Ca,
        namespace: &str,
        wanted: &'a Wanted,
    ) -> Option<Self> {
        let mut ordering = ca.ordering.lock();
        let cluster = context.cluster();
        let is_taken =
            |host: &String| ordering.contains(host) || records::is_challenged(&cluster, host);
        if wanted.hosts.keys().any(is_taken) {
            return None;
        }
        ordering.extend(wanted.hosts.keys().cloned());
        let secret = ObjectName::new(namespace, &wanted.secret);
        Some(Self {
            context,
            ca,
            secret,
            wanted,
        })
    }

    /// # Errors
    /// The ledger cannot be written. It records all other failures.
    pub async fn run(
        self,
        record: &mut Record,
        ledger: &mut Ledger,
        renewal: &Renewal,
    ) -> Result<(), ApiError> {
        let (context, wanted) = (self.context, self.wanted);
        ledger.begin(wanted, renewal.expires, context.now());
        record.write(context, ledger).await?;
        let (session, mut order) = (Session::new(self.ca.transport.clone()), None);
        let result = timeout(DEADLINE, self.order(&session, renewal, &mut order)).await;
        let result = result.unwrap_or_else(|_| Err(instant_acme::Error::Timeout(None).into()));
        let result = match result {
            Ok(pem) => self.store(&pem, ledger).await,
            Err(failure) => Err(session.with_retry_after(failure)),
        };
        match &result {
            Ok(()) => _ = ledger.backoffs.remove(&wanted.secret),
            Err(failure) => {
                tracing::warn!(secret = %self.secret, "an ACME order failed: {}", failure.message);
                ledger.record_failure(wanted, failure, renewal.expires, context.now());
            }
        }
        record.write(context, ledger).await?;
        let mut challenges = Record::challenges(&context.cluster(), &self.secret.namespace);
        challenges.delete(context).await?;
        if let Some(mut order) = order.filter(|_| !result.is_err_and(|it| it.retry_after.is_some()))
        {
            _ = timeout(CLEANUP, order.deactivate()).await;
        }
        Ok(())
    }

    /// Returns the chain and its key. `placed` gets the order, to be cleaned up whatever happens.
    async fn order(
        &self,
        session: &Session,
        renewal: &Renewal,
        placed: &mut Option<Order>,
    ) -> Result<(String, String), Failure> {
        let (context, config) = (self.context, &self.ca.config);
        let account = Box::pin(account::open(context, self.ca, session)).await?;
        let request = Request {
            hosts: &Vec::from_iter(self.wanted.hosts.keys().cloned()),
            profile: config.profile.as_deref(),
            replaces: renewal.replaces.as_deref(),
        };
        let result = Box::pin(Order::place(&account, session, &request)).await;
        if result.as_ref().is_err_and(|it| it.is_account_unknown) {
            account::forget(context, config, &account).await;
        }
        let order = placed.insert(result?);
        let challenges = Vec::from_iter(order.tokens.iter().map(|it| self.challenge(it)));
        let mut record = Record::challenges(&context.cluster(), &self.secret.namespace);
        let published = record.write(context, &challenges).await;
        published.map_err(|error| Failure::of_write("the challenges", &error))?;
        sleep(self.ca.settle).await;
        Box::pin(order.validate()).await?;
        Box::pin(order.finalize()).await
    }

    fn challenge(&self, token: &Token) -> Challenge {
        Challenge {
            host: token.host.clone(),
            token: token.token.clone(),
            key_authorization: token.key_authorization.clone(),
            frontends: self
                .wanted
                .hosts
                .get(&token.host)
                .cloned()
                .unwrap_or_default(),
        }
    }

    async fn store(&self, pem: &(String, String), ledger: &mut Ledger) -> Result<(), Failure> {
        let (context, wanted) = (self.context, self.wanted);
        let unusable =
            |why: &str| Failure::refusal(format!("the CA's certificate is unusable: {why}"));
        let has_hosts = |leaf: &Leaf| wanted.hosts.keys().all(|host| leaf.hosts.contains(host));
        let leaf = Leaf::parse(pem.0.as_bytes()).filter(has_hosts);
        let leaf = leaf.ok_or_else(|| unusable("it does not name the hosts"))?;
        ledger.record_issued(wanted, &leaf, context.now());
        let directory = self.ca.config.directory.as_str();
        for attempt in 1.. {
            let stored = context.cluster().get::<Secret>(&self.secret).ok().flatten();
            if let Content::Foreign(why) = secret::content(stored.as_deref(), directory) {
                return Err(Failure::transient(why));
            }
            let action = secret::write(&self.secret, stored.as_deref(), pem, directory);
            match context.apply(action.map_err(|why| unusable(&why))?).await {
                Ok(()) => break,
                Err(_) if attempt < STORE_ATTEMPTS => {
                    sleep(Duration::from_secs(attempt.into())).await
                }
                Err(error) => {
                    let failure = Failure::of_write("the certificate", &error);
                    return Err(Failure::refusal(failure.message));
                }
            }
        }
        let hosts = Vec::from_iter(wanted.hosts.keys().take(3).map(String::as_str)).join(", ");
        let more = if wanted.hosts.len() > 3 {
            " and others"
        } else {
            ""
        };
        let message = format!("issued for {hosts}{more}, valid until {}", leaf.not_after);
        tracing::info!(secret = %self.secret, "an ACME certificate was {message}");
        for event in wanted.events(false, "CertificateIssued", &message) {
            _ = context.events.try_send(event);
        }
        Ok(())
    }
}

/// Updates the times in `issued`. Without an answer, the last suggestion stays.
pub async fn check_renewal(context: &Context, ca: &Ca, id: &str, issued: &mut Issued) {
    let session = Session::new(ca.transport.clone());
    let answer = async {
        let account = Box::pin(account::open(context, ca, &session)).await.ok()?;
        account.renewal_info(&order::identifier(id)?).await.ok()
    };
    let Ok(Some((info, pause))) = timeout(CLEANUP, answer).await else {
        // RFC 9773, section 4.3.3.
        issued.check_at = after(context.now(), 6 * HOUR);
        return;
    };
    let window = info.suggested_window;
    let (start, end) = (window.start.unix_timestamp(), window.end.unix_timestamp());
    if start < end {
        // Random, but the same at each check.
        let draw = i64::from_str_radix(&digest([id])[..15], 16).unwrap_or_default();
        issued.renew_at = Timestamp::from_second(start + draw % (end - start)).ok();
    }
    let pause = i64::try_from(pause.as_secs()).unwrap_or(DAY);
    issued.check_at = after(context.now(), pause.clamp(MINUTE, DAY));
}
