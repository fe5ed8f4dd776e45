//! One attempt to get an ACME certificate for the *tenant's Secret*, which is the TLS Secret that
//! an Ingress or Gateway names.
//!
//! Each attempt is written to the namespace's [`Records`], which are stored in `kube-system` and
//! have two parts. The *ledger* is a history of orders, from which rate limits and back-offs are
//! computed. The *open orders* are the unfinished orders, which a later attempt can resume.
//!
//! [`Issuance::run`] takes these steps:
//!
//! 1. It records the attempt in advance, so that the attempt counts even if this leader crashes.
//! 2. `fetch` gets the certificate. It opens the order (`place_or_resume`), hands the challenges to
//!    the proxies (`publish`), has the CA validate them, and submits the CSR.
//! 3. `store` writes the certificate to the tenant's Secret.
//! 4. It records the result, and deactivates the order's authorizations at the CA.

use std::time::Duration;

use caravel_api::{ApiError, ObjectName};
use caravel_ingress_rules::acme::Challenge;
use caravel_ingress_rules::acme::reason::ISSUED;
use instant_acme::Account;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tokio::time::{sleep, timeout};

use crate::account;
use crate::context::{Ca, Context};
use crate::failure::Failure;
use crate::open_orders::{OpenOrder, OpenOrders};
use crate::order::{self, Order, Request, Token};
use crate::plan::Renewal;
use crate::records::{self, Records, StoredConfigMap};
use crate::secret::{self, Leaf, SecretContent};
use crate::transport::Session;
use crate::wanted::WantedCertificate;

/// The time limit of one attempt, after which other orders get their turn.
const DEADLINE: Duration = Duration::from_secs(240);
const DEACTIVATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times the write of the tenant's Secret is tried if it conflicts with other writers.
const STORE_ATTEMPTS: u32 = 5;
/// The most challenges that one namespace publishes for all its open orders. They are limited
/// because the Ingress proxy on every node loads them.
const MAX_CHALLENGES: usize = 256;

/// One attempt, which reserves its hosts until it is dropped. Two orders for one host must not run
/// at once: they share one ACME account, so solving the challenge of one would validate both.
pub struct Issuance<'a> {
    context: &'a Context,
    ca: &'a Ca,
    secret: ObjectName,
    wanted: &'a WantedCertificate,
    session: Session,
    started: Timestamp,
    /// The order, once it is placed or resumed.
    order: Option<Order>,
}

impl Drop for Issuance<'_> {
    fn drop(&mut self) {
        let mut hosts_being_ordered = self.ca.hosts_being_ordered.lock();
        hosts_being_ordered.retain(|host| !self.wanted.hosts.contains_key(host));
    }
}

impl<'a> Issuance<'a> {
    /// Reserves the hosts by adding them to `ca.hosts_being_ordered`. Returns `None` if another
    /// order includes any of the hosts, or still has a challenge published for any of them.
    pub fn reserve(
        context: &'a Context,
        ca: &'a Ca,
        namespace: &str,
        wanted: &'a WantedCertificate,
    ) -> Option<Self> {
        let mut hosts_being_ordered = ca.hosts_being_ordered.lock();
        let cluster = context.cluster();
        let is_taken = |host: &String| {
            hosts_being_ordered.contains(host)
                || records::is_ordered_by_other(&cluster, host, namespace)
        };
        if wanted.hosts.keys().any(is_taken) {
            return None;
        }
        hosts_being_ordered.extend(wanted.hosts.keys().cloned());
        let secret = ObjectName::new(namespace, &wanted.secret);
        Some(Self {
            context,
            ca,
            secret,
            wanted,
            session: Session::new(ca.transport.clone()),
            started: context.now(),
            order: None,
        })
    }

    /// Makes the attempt, and records its result. `renewal` describes the certificate that the new
    /// one replaces, if there is one.
    ///
    /// # Errors
    /// The records cannot be written. Any other failure is recorded in the ledger instead.
    pub async fn run(mut self, records: &mut Records, renewal: &Renewal) -> Result<(), ApiError> {
        let (context, wanted) = (self.context, self.wanted);
        match records.orders.get(&wanted.secret) {
            Some(open) => records.ledger.resume(wanted, open.placed, self.started),
            None => records.ledger.begin(wanted, renewal.expires, self.started),
        }
        records.write(context).await?;
        // Tell the supervisor after how long this work counts as stalled.
        let busy = caravel_supervisor::busy_for(DEADLINE * 2);
        let fetched = timeout(DEADLINE, Box::pin(self.fetch(records, renewal))).await;
        drop(busy);
        let result = match fetched {
            Ok(Ok(pem)) => self.store(&pem).await,
            Ok(Err(failure)) => Err(failure),
            Err(_) => Err(self.session.timed_out()),
        };
        self.record_result(records, renewal, &result);
        records.write(context).await?;
        // An authorization is the CA's record that this account controls a host. Deactivate the
        // order's authorizations, so that other namespaces on the same account cannot reuse them.
        // Skip that if a later attempt still needs them, or if the CA wants no requests for now.
        let open = records.orders.get(&wanted.secret);
        let needs_authorizations = open.is_some_and(|open| open.chain.is_none());
        let is_delay_requested = result.is_err_and(|failure| failure.retry_after.is_some());
        if needs_authorizations || is_delay_requested {
            return Ok(());
        }
        if let Some(order) = &mut self.order {
            _ = timeout(DEACTIVATION_TIMEOUT, order.deactivate()).await;
        }
        Ok(())
    }

    /// Updates the ledger, and removes the open order unless a later attempt can resume it.
    fn record_result(
        &mut self,
        records: &mut Records,
        renewal: &Renewal,
        result: &Result<(), Failure>,
    ) {
        let (context, wanted) = (self.context, self.wanted);
        // Once the CA has accepted the CSR, the certificate counts against the rate limits, even if
        // a later step has failed.
        if self.order.as_mut().is_some_and(Order::is_finalized) {
            records.ledger.record_finalized(wanted);
        }
        match result {
            Ok(()) => {
                records.ledger.backoffs.remove(&wanted.secret);
                records.orders.remove(&wanted.secret);
            }
            Err(failure) => {
                tracing::warn!(secret = %self.secret, "an ACME order failed: {failure}");
                records
                    .ledger
                    .record_failure(wanted, failure, renewal.expires, context.now());
                if !failure.is_resumable {
                    records.orders.remove(&wanted.secret);
                }
            }
        }
    }

    /// Gets the certificate from the CA, unless the open order already holds it. Returns the
    /// certificate chain and its private key.
    async fn fetch(
        &mut self,
        records: &mut Records,
        renewal: &Renewal,
    ) -> Result<(String, String), Failure> {
        let (context, wanted) = (self.context, self.wanted);
        if let Some(open) = records.orders.get(&wanted.secret)
            && let Some(chain) = &open.chain
        {
            return Ok((chain.clone(), open.key.clone()));
        }
        let account = Box::pin(account::open(context, self.ca, &self.session)).await?;
        let hosts = Vec::from_iter(wanted.hosts.keys().cloned());
        let request = Request {
            hosts: &hosts,
            profile: self.ca.config.profile.as_deref(),
            replaces: renewal.replaces.as_deref(),
        };
        let result = Box::pin(self.place_or_resume(&account, &request, records)).await;
        if result
            .as_ref()
            .is_err_and(|failure| failure.is_account_unknown)
        {
            // The CA has lost the account, so the next attempt must register a new one.
            account::forget(context, &self.ca.config, &account).await;
        }
        let (mut order, key) = result?;
        self.publish(&order.tokens().await?, &records.orders)
            .await?;
        let order = self.order.insert(order);
        Box::pin(order.validate()).await?;
        let chain = Box::pin(order.finalize(&hosts, &key)).await?;
        let leaf = Leaf::parse(chain.as_bytes());
        let leaf =
            leaf.ok_or_else(|| Failure::resumable("the CA's response is not a certificate"))?;
        if !hosts.iter().all(|host| leaf.hosts.contains(host)) {
            return Err(unusable("it does not name the hosts"));
        }
        records.ledger.record_issued(wanted, &leaf, context.now());
        // Keep the chain in the open order. If the Secret cannot be written, the next attempt then
        // needs no new certificate.
        records.orders.set_chain(&wanted.secret, &chain);
        Ok((chain, key))
    }

    /// Resumes the open order, or places and stores a new one. Returns the order and the
    /// certificate's private key.
    async fn place_or_resume(
        &self,
        account: &Account,
        request: &Request<'_>,
        records: &mut Records,
    ) -> Result<(Order, String), Failure> {
        let wanted = self.wanted;
        if let Some(open) = records.orders.get(&wanted.secret) {
            let order = Order::resume(account, &self.session, &open.url).await?;
            return Ok((order, open.key.clone()));
        }
        // Placing an order may deactivate pending authorizations of an earlier order. The CA counts
        // those as failed validations, whether or not the new order is placed.
        let mut failed_hosts = Vec::new();
        let result = Order::place(account, &self.session, request, &mut failed_hosts).await;
        records
            .ledger
            .record_failed_validations(wanted, &failed_hosts);
        let order = result?;
        let key = order::new_key()?;
        let open = OpenOrder::new(
            order.url(),
            key.clone(),
            wanted,
            &self.ca.config,
            self.started,
        );
        records.orders.insert(&wanted.secret, open);
        records.ledger.record_placed(wanted);
        let written = records.write(self.context).await;
        written.map_err(|error| Failure::of_write("the order", &error))?;
        Ok((order, key))
    }

    /// Publishes the challenges in a ConfigMap, from which the Ingress proxies serve them. The
    /// challenges of other open orders are kept, since the CA may still fetch them.
    async fn publish(&self, tokens: &[Token], orders: &OpenOrders) -> Result<(), Failure> {
        if tokens.is_empty() {
            return Ok(());
        }
        let mut challenges = Vec::from_iter(tokens.iter().map(|token| self.challenge(token)));
        // Fail if a host has no frontend, which is an Ingress or Gateway that serves its challenge.
        if challenges
            .iter()
            .any(|challenge| challenge.frontends.is_empty())
        {
            return Err(Failure::resumable(self.wanted.no_frontend_reason));
        }
        let mut config_map =
            StoredConfigMap::challenges(&self.context.cluster(), &self.secret.namespace);
        let mut others: Vec<Challenge> = config_map.read();
        // Keep a stored challenge only if its host belongs to another order that is still open.
        others.retain(|challenge| {
            !self.wanted.hosts.contains_key(&challenge.host) && orders.reserves(&challenge.host)
        });
        challenges.extend(others);
        challenges.truncate(MAX_CHALLENGES);
        let published = config_map.write(self.context, &challenges).await;
        published.map_err(|error| Failure::of_write("the challenges", &error))?;
        // Give the proxies time to start serving the challenges before the CA fetches them.
        sleep(self.ca.validation_delay).await;
        Ok(())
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

    /// Writes `pem`, a chain and its key, to the tenant's Secret.
    async fn store(&self, pem: &(String, String)) -> Result<(), Failure> {
        let context = self.context;
        let (chain, _key) = pem;
        let leaf = Leaf::parse(chain.as_bytes()).ok_or_else(|| unusable("it is not PEM"))?;
        let directory = self.ca.config.directory.as_str();
        // After a conflict (409), read the Secret again and repeat the write.
        for attempt in 1.. {
            let stored = context.cluster().get::<Secret>(&self.secret).ok().flatten();
            // Never overwrite a Secret that somebody else created or changed.
            if let SecretContent::Unmanaged(why) = secret::content(stored.as_deref(), directory) {
                return Err(Failure::transient(why));
            }
            let action = secret::write(&self.secret, stored.as_deref(), pem, directory);
            match context.apply(action.map_err(|why| unusable(&why))?).await {
                Ok(()) => break,
                Err(error) if error.code == 409 && attempt < STORE_ATTEMPTS => {}
                Err(error) => return Err(Failure::of_write("the certificate", &error)),
            }
        }
        self.announce(&leaf);
        Ok(())
    }

    /// Reports the new certificate in the log and in Events.
    fn announce(&self, leaf: &Leaf) {
        const HOSTS_SHOWN: usize = 3;
        let (context, wanted) = (self.context, self.wanted);
        let hosts =
            Vec::from_iter(wanted.hosts.keys().take(HOSTS_SHOWN).map(String::as_str)).join(", ");
        let more = if wanted.hosts.len() > HOSTS_SHOWN {
            " and others"
        } else {
            ""
        };
        let message = format!("issued for {hosts}{more}, valid until {}", leaf.not_after);
        tracing::info!(secret = %self.secret, "an ACME certificate was {message}");
        let is_warning = false;
        for event in wanted.events(is_warning, ISSUED, &message) {
            _ = context.events.try_send(event);
        }
    }
}

fn unusable(why: &str) -> Failure {
    Failure::permanent(format!("the CA's certificate is unusable: {why}"))
}
