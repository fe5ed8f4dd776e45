//! Limits the log searches that this server runs at once, in total and for each holder.
//!
//! A *holder* is the user, or the namespace of the service account, that a request is charged to.
//! When the total is reached, a search by a new holder aborts one search of the holder that is
//! running the most.

use caravel_api::ApiError;
use caravel_apiserver::extra::Holder;
use caravel_host::shares::{Permit, Pool};

const MAX_SEARCHES: usize = 16;
const MAX_SEARCHES_PER_HOLDER: usize = 4;

pub(crate) struct Searches(Pool<Holder>);

impl Default for Searches {
    fn default() -> Self {
        Self(Pool::new(MAX_SEARCHES))
    }
}

impl Searches {
    pub(crate) fn admit(&self, holder: Holder) -> Result<Permit<Holder>, ApiError> {
        let permit = self.0.take(holder.clone(), 1).map_err(|_| busy())?;
        if self.0.held_by(&holder) > MAX_SEARCHES_PER_HOLDER {
            return Err(busy());
        }
        Ok(permit)
    }
}

pub(crate) fn busy() -> ApiError {
    ApiError::too_many_requests("too many log searches are running; try again later", 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_log_searches_are_limited_per_tenant() {
        let searches = Searches::default();
        let admit = |name: &str| searches.admit(Holder::Namespace(name.into())).ok();
        let mut held = Vec::new();
        for tenant in ["a", "b", "c", "d"] {
            let permits = Vec::from_iter(std::iter::from_fn(|| admit(tenant)));
            assert_eq!(permits.len(), MAX_SEARCHES_PER_HOLDER);
            held.extend(permits);
        }
        // All 16 searches are running. A fifth tenant still gets one, which aborts another.
        assert!(admit("another").is_some());
        assert_eq!(held.iter().filter(|permit| permit.is_revoked()).count(), 1);
    }
}
