//! The cluster's ACME account. It is registered when the first certificate is ordered, and is
//! stored in a Secret in `kube-system`. Each ACME directory URL has its own account and Secret.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_controllers::Action;
use caravel_ingress_rules::acme::NAMESPACE;
use instant_acme::{Account, NewAccount};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use tokio::time::Instant;

use crate::config::Config;
use crate::context::{Ca, Context, digest};
use crate::failure::Failure;
use crate::ledger::MAX_RETRY_AFTER;
use crate::transport::Session;

const URL: &str = "url";
/// The Secret's entry for the account key: P-256, as PKCS #8 in DER.
const KEY: &str = "key";
const EMAIL: &str = "email";

fn secret_name(config: &Config) -> ObjectName {
    let directory = digest([config.directory.as_str()]);
    ObjectName::new(NAMESPACE, format!("acme-account-{directory}"))
}

fn stored_secret(context: &Context, config: &Config) -> Option<Arc<Secret>> {
    context.cluster().get(&secret_name(config)).ok().flatten()
}

fn field<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    value.map_or(&[], |value| &value.0)
}

fn set(secret: &mut Secret, key: &str, value: impl AsRef<[u8]>) {
    let data = secret.data.get_or_insert_default();
    data.insert(key.to_owned(), ByteString(value.as_ref().to_vec()));
}

/// Loads the account, or registers one if none is stored. If the configured email has changed, it
/// is updated at the CA.
pub async fn open(context: &Context, ca: &Ca, session: &Session) -> Result<Account, Failure> {
    let config = &ca.config;
    let email = config.email.as_deref().unwrap_or_default();
    let contact = config.email.as_ref().map(|email| format!("mailto:{email}"));
    let contacts = Vec::from_iter(contact.as_deref());
    let secret = match stored_secret(context, config) {
        Some(secret) => secret,
        None => register(context, ca, session, &contacts).await?,
    };
    let url = String::from_utf8_lossy(field(&secret, URL)).into_owned();
    let (key, directory) = (field(&secret, KEY).into(), config.directory.to_string());
    let account = match session.account().from_parts(url, key, directory).await {
        Err(instant_acme::Error::KeyRejected) => {
            let why = format!("the account in Secret {} is damaged", secret_name(config));
            return Err(Failure::transient(why));
        }
        result => result?,
    };
    if field(&secret, EMAIL) != email.as_bytes() {
        let mut updated = (*secret).clone();
        set(&mut updated, EMAIL, email);
        // A failure to change the email must not block certificates. The next order tries again.
        match account.update_contacts(&contacts).await {
            Ok(()) => {
                let _ = context.apply(Action::update(&updated)).await;
            }
            Err(error) => tracing::warn!(%error, "cannot change the email of the ACME account"),
        }
    }
    Ok(account)
}

/// Registers an account and stores it, unless a concurrent order has done so. If the CA has
/// requested a delay, the last failure is returned until that delay is over.
async fn register(
    context: &Context,
    ca: &Ca,
    session: &Session,
    contact: &[&str],
) -> Result<Arc<Secret>, Failure> {
    let config = &ca.config;
    // The lock allows one registration at a time, and holds any delay that the CA has requested.
    let mut requested_delay = ca.registration.lock().await;
    if let Some(secret) = stored_secret(context, config) {
        return Ok(secret);
    }
    if let Some((until, failure)) = &*requested_delay
        && *until > Instant::now()
    {
        return Err(Failure {
            retry_after: Some(*until - Instant::now()),
            ..failure.clone()
        });
    }
    // Some CAs require a key for external account binding (EAB).
    let external = caravel_host::blocking(|| config.external_key());
    let external = external.map_err(|error| Failure::transient(error.to_string()))?;
    let new = NewAccount {
        contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let directory = config.directory.to_string();
    let created = session.account().create(&new, directory, external.as_ref());
    let (account, credentials) = match created.await {
        Ok(registered) => registered,
        Err(error) => {
            let failure = registration_failure(error);
            *requested_delay = failure.retry_after.map(|delay| {
                let until = Instant::now() + MAX_RETRY_AFTER.min(delay);
                (until, failure.clone())
            });
            return Err(failure);
        }
    };
    let name = secret_name(config);
    let mut secret = Secret {
        type_: Some("caravel.io/acme-account".to_owned()),
        ..Secret::default()
    };
    secret.metadata.namespace = Some(name.namespace);
    secret.metadata.name = Some(name.name);
    set(&mut secret, "directory", config.directory.as_str());
    set(&mut secret, URL, account.id());
    set(
        &mut secret,
        KEY,
        credentials.private_key().secret_pkcs8_der(),
    );
    set(
        &mut secret,
        EMAIL,
        config.email.as_deref().unwrap_or_default(),
    );
    let written = context.apply(Action::create(&secret)).await;
    written.map_err(|error| Failure::of_write("the account", &error))?;
    tracing::info!(account = account.id(), "registered an ACME account");
    Ok(secret.into())
}

fn registration_failure(error: instant_acme::Error) -> Failure {
    let mut failure = Failure::from(error);
    failure.message = format!("cannot register an account: {}", failure.message);
    // After a permanent failure, the namespace's orders back off for up to a day. That is too long
    // here: once the operator has fixed the registration, certificates should follow soon.
    failure.is_permanent = false;
    failure
}

/// Deletes the stored account after the CA has lost it, as a test CA does on restart. The next
/// order registers anew.
pub async fn forget(context: &Context, config: &Config, account: &Account) {
    if let Some(secret) = stored_secret(context, config)
        && field(&secret, URL) == account.id().as_bytes()
    {
        let _ = context.apply(Action::delete(&*secret)).await;
    }
}
