//! Caches the tokens whose signature was verified, because verification costs more than most requests.
//!
//! Only the signature check is cached. Times, audiences and bound objects are checked on every use.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use sha2::{Digest as _, Sha256};

/// The maximum number of entries. A full cache is emptied.
const MAX_ENTRIES: usize = 1024;
/// The length in bytes above which a token is not cached.
const MAX_TOKEN_BYTES: usize = 2 << 10;

/// The claims of verified tokens. The key is a digest, so that no token stays in memory.
pub(super) struct ClaimsCache<C>(Mutex<BTreeMap<[u8; 32], C>>);

impl<C: Clone> ClaimsCache<C> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the token's claims. They come from the cache if this token was verified with the
    /// same signing key before, and otherwise from `verify`.
    pub(super) fn get<E>(
        &self,
        key_id: &str,
        token: &str,
        verify: impl FnOnce() -> Result<C, E>,
    ) -> Result<C, E> {
        if token.len() > MAX_TOKEN_BYTES {
            return verify();
        }
        let digest: [u8; 32] = Sha256::new_with_prefix(key_id)
            .chain_update([0])
            .chain_update(token)
            .finalize()
            .into();
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(claims) = lock().get(&digest) {
            return Ok(claims.clone());
        }
        let claims = verify()?;
        let mut known = lock();
        if known.len() >= MAX_ENTRIES {
            known.clear();
        }
        known.insert(digest, claims.clone());
        Ok(claims)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_accepted_token_is_remembered_and_only_for_its_key() {
        let cache = ClaimsCache::new();
        let long = "x".repeat(MAX_TOKEN_BYTES + 1);
        // The cases run in order on one cache. `verdict` is what verification returns if it is
        // called, so `expected` differs from it on a cache hit.
        for (key, token, verdict, expected) in [
            ("old", "a", Err(()), Err(())),
            ("old", "a", Ok(1), Ok(1)),
            ("old", "a", Err(()), Ok(1)),
            ("old", "b", Err(()), Err(())),
            ("new", "a", Err(()), Err(())),
            ("old", &long, Ok(2), Ok(2)),
            ("old", &long, Err(()), Err(())),
        ] {
            assert_eq!(cache.get(key, token, || verdict), expected);
        }
        for number in 0..2 * MAX_ENTRIES {
            assert_eq!(
                cache.get::<()>("old", &number.to_string(), || Ok(number)),
                Ok(number)
            );
        }
        assert!(cache.0.lock().unwrap().len() <= MAX_ENTRIES);
    }
}
