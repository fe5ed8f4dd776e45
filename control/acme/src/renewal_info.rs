//! Asks the CA when to renew a certificate (ARI, RFC 9773).

use std::time::Duration;

use caravel_api::time::after;
use jiff::Timestamp;
use tokio::time::timeout;

use crate::context::{Ca, Context, digest};
use crate::failure::Failure;
use crate::ledger::{DAY, HOUR, Issued, MINUTE};
use crate::transport::Session;
use crate::{account, order};

const DEADLINE: Duration = Duration::from_secs(30);
/// The seconds to wait after a permanent error (RFC 9773, section 4.3.3). After transient errors,
/// the back-off grows up to this value.
const ERROR_PAUSE: i64 = 6 * HOUR;

/// Requests the renewal window of the certificate `id`. Updates the certificate's record, `issued`,
/// with the time of renewal and the time of the next check. After a failure, the time of renewal is
/// left unchanged.
pub async fn check(context: &Context, ca: &Ca, id: &str, issued: &mut Issued) {
    let session = Session::new(ca.transport.clone());
    let request = async {
        let account = Box::pin(account::open(context, ca, &session)).await?;
        let id = order::identifier(id).ok_or_else(|| Failure::permanent("invalid identifier"))?;
        Ok(account.renewal_info(&id).await?)
    };
    let result = timeout(DEADLINE, request).await;
    let failures = issued.check_failures.take().unwrap_or_default();
    // The next check comes after the delay that the CA `requested` with `Retry-After`, but no
    // sooner than in `shortest` seconds, and no later than in a day.
    let (shortest, requested) = match result.unwrap_or_else(|_| Err(session.timed_out())) {
        Ok((info, requested)) => {
            let start = info.suggested_window.start.unix_timestamp();
            let end = info.suggested_window.end.unix_timestamp();
            if start < end {
                // Pick a pseudo-random time in the window. The time is derived from `id`, so each
                // check picks the same one.
                let draw = i64::from_str_radix(&digest([id])[..15], 16).unwrap_or_default();
                issued.renew_at = Timestamp::from_second(start + draw % (end - start)).ok();
            }
            (MINUTE, requested)
        }
        // The error is transient, so back off. The delay quadruples with each failure.
        Err(failure) if failure.is_resumable => {
            issued.check_failures = Some(failures.saturating_add(1));
            let backoff = ERROR_PAUSE.min(MINUTE << (2 * failures.min(8)));
            (backoff, failure.retry_after.unwrap_or_default())
        }
        Err(_) => (ERROR_PAUSE, Duration::ZERO),
    };
    let requested = i64::try_from(requested.as_secs()).unwrap_or(DAY);
    issued.check_at = after(context.now(), requested.clamp(shortest, DAY));
}
