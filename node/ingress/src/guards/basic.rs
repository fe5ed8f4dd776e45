//! HTTP Basic authentication. Passwords are hashed on blocking threads, which use at most half of
//! the CPUs. Requests that wait for a thread are queued fairly between namespaces.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use caravel_api::ObjectName;
use caravel_host::fair::FairSemaphore;
use caravel_ingress_rules::htpasswd;
use http::{HeaderMap, header};
use parking_lot::{Mutex, RwLock};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::hashes;

/// The length of a password is limited, because SHA-crypt's time grows with it.
const MAX_PASSWORD: usize = 256;
const MAX_WAIT: Duration = Duration::from_secs(10);
/// The capacity of each of the two sets in the cache `verified`.
const MAX_VERIFIED: usize = 7000;

/// The htpasswd lines of each Secret, by the name that the API server has sent with them.
pub(crate) type Users = HashMap<ObjectName, Arc<str>>;

pub(crate) struct Passwords {
    users: RwLock<Users>,
    hashing: FairSemaphore<String>,
    /// A cache of successful checks, because a browser sends its password with every request. Each
    /// entry is a salted digest of the stored hash and the password. The two sets hold the recent
    /// and the older entries. When the recent set is full, it becomes the older set, and the
    /// previous older set is dropped.
    verified: Mutex<[HashSet<[u8; 32]>; 2]>,
    salt: [u8; 16],
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    Unauthorized,
    NoUsers,
    Busy,
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            users: RwLock::default(),
            hashing: FairSemaphore::new(caravel_host::cores().div_ceil(2)),
            verified: Mutex::default(),
            salt: caravel_host::random::value(),
        }
    }
}

impl Passwords {
    pub fn set(&self, users: Users) {
        *self.users.write() = users;
    }

    /// Checks the request's credentials against the htpasswd lines that are stored under the name
    /// `users`.
    pub async fn check(&self, users: &ObjectName, headers: &HeaderMap) -> Result<(), Denial> {
        let lines = self.users.read().get(users).cloned();
        let lines = lines
            .filter(|lines| !lines.is_empty())
            .ok_or(Denial::NoUsers)?;
        let (user, password) = credentials(headers).ok_or(Denial::Unauthorized)?;
        let hash = htpasswd::find(&lines, &user).ok_or(Denial::Unauthorized)?;
        let digest = Sha256::new_with_prefix(self.salt)
            .chain_update(hash)
            .chain_update(":");
        let key = digest.chain_update(&password).finalize().into();
        if self.is_verified(key) {
            return Ok(());
        }
        let acquired = timeout(MAX_WAIT, self.hashing.acquire(&users.namespace));
        let permit = acquired.await.map_err(|_| Denial::Busy)?;
        // Check the cache again. A browser sends many requests at once, and another request may
        // have verified the password while this one waited.
        if self.is_verified(key) {
            return Ok(());
        }
        let hash = hash.to_owned();
        // Move the permit into the task, because hashing continues if the client disconnects.
        let work = move || (hashes::verify(&hash, &password), permit);
        let (matches, _permit) = caravel_host::spawn_blocking(work).await;
        if !matches {
            return Err(Denial::Unauthorized);
        }
        self.remember(key);
        Ok(())
    }

    fn is_verified(&self, key: [u8; 32]) -> bool {
        let is_known = self.verified.lock().iter().any(|keys| keys.contains(&key));
        if is_known {
            self.remember(key);
        }
        is_known
    }

    fn remember(&self, key: [u8; 32]) {
        let [recent, older] = &mut *self.verified.lock();
        if recent.len() >= MAX_VERIFIED {
            *older = std::mem::take(recent);
        }
        recent.insert(key);
    }
}

fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, encoded) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    let mut decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let password = decoded.split_off(colon + 1);
    decoded.truncate(colon);
    let user = decoded;
    (scheme.eq_ignore_ascii_case("basic") && password.len() <= MAX_PASSWORD)
        .then_some((user, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A cached password is accepted without waiting for a hashing thread. It is no longer accepted
    /// once the stored hash has changed.
    #[tokio::test(start_paused = true)]
    async fn a_cached_password_skips_hashing_until_the_stored_hash_changes() {
        let (passwords, name) = (Passwords::default(), ObjectName::new("a", "users"));
        let check = async |credentials: &str| {
            let value = format!("basic {}", STANDARD.encode(credentials));
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
            passwords.check(&name, &headers).await
        };
        assert_eq!(check("u:p").await, Err(Denial::NoUsers));
        passwords.set([(name.clone(), "u:{PLAIN}p\n".into())].into());
        assert_eq!(check("u:p").await, Ok(()));
        assert_eq!(check("v:p").await, Err(Denial::Unauthorized));
        let mut permits = Vec::new();
        for _ in 0..caravel_host::cores().div_ceil(2) {
            permits.push(passwords.hashing.acquire(&"b".to_owned()).await);
        }
        assert_eq!(check("u:p").await, Ok(()));
        assert_eq!(check("u:q").await, Err(Denial::Busy));
        drop(permits);
        passwords.set([(name.clone(), "u:{PLAIN}q\n".into())].into());
        assert_eq!(check("u:p").await, Err(Denial::Unauthorized));
    }
}
