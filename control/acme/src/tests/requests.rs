//! Injects faults into each of the requests that one ACME order makes. The tests run on a paused
//! clock.

use tokio::time::Instant;

use super::fake_ca::Fault;
use super::*;
use crate::order::{Order, Request, new_key};

/// The kinds of requests in an order, as the fake CA names them. All but the first two are signed.
const REQUESTS: [&str; 9] = [
    "directory",
    "nonce",
    "account",
    "new",
    "authorization",
    "challenge",
    "order",
    "finalize",
    "certificate",
];

/// Creates an account and places an order. `failed` receives the hosts that count as failed
/// validations.
async fn place(
    ca: &Arc<FakeCa>,
    hosts: &[String],
    failed: &mut Vec<String>,
) -> Result<Order, Failure> {
    let session = Session::new(ca.clone());
    let directory = config().directory.to_string();
    let (account, _) = session.account().create_from_key(key(), directory).await?;
    let request = Request {
        hosts,
        profile: None,
        replaces: None,
    };
    Order::place(&account, &session, &request, failed).await
}

/// Runs one whole order, and returns the certificate.
async fn attempt(ca: &Arc<FakeCa>) -> Result<String, Failure> {
    let hosts = ["a.test".to_owned()];
    let mut order = place(ca, &hosts, &mut Vec::new()).await?;
    order.validate().await?;
    order.finalize(&hosts, &new_key()?).await
}

fn faulty_ca(request: &'static str, fault: Fault, times: usize) -> Arc<FakeCa> {
    let ca = Arc::<FakeCa>::default();
    ca.state.lock().fault = Some((request, fault, times));
    ca
}

#[tokio::test(start_paused = true)]
async fn a_transient_failure_repeats_only_its_request() {
    let signed = &REQUESTS[2..];
    // `Fault::Error` has the HTTP status, the ACME problem type and `Retry-After` in seconds. Each
    // fault occurs twice, and `least_seconds` is the minimum total wait.
    for (requests, fault, least_seconds) in [
        (&REQUESTS[..], Fault::Error(503, "rateLimited", Some(2)), 4),
        (&REQUESTS, Fault::Error(503, "rateLimited", None), 0),
        (&REQUESTS, Fault::Error(429, "rateLimited", Some(20)), 40),
        (&REQUESTS, Fault::Error(500, "serverInternal", None), 0),
        (signed, Fault::Error(400, "badNonce", None), 0),
        (&REQUESTS, Fault::Reset, 0),
        (&REQUESTS, Fault::Hang, 60),
    ] {
        for request in requests {
            let ca = faulty_ca(request, fault, 2);
            let started = Instant::now();
            let result = attempt(&ca).await;
            let state = ca.state.lock();
            let case = format!("{request} {fault:?}: {result:?} {:?}", state.requests);
            assert!(result.is_ok(), "{case}");
            // The CA has signed one certificate, and has no fault left to inject.
            assert_eq!((state.signed, state.fault.unwrap().2), (1, 0), "{case}");
            assert!(started.elapsed().as_secs() >= least_seconds, "{case}");
            for other in ["account", "new", "challenge", "finalize", "certificate"] {
                let count = state.requests.iter().filter(|kind| *kind == other).count();
                assert!(count == 1 || other == *request, "{case}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_persistent_failure_is_reported_with_its_cause() {
    for (fault, expected, is_resumable, retry_after) in [
        (
            Fault::Error(503, "serverInternal", None),
            "serverInternal: the reason",
            true,
            None,
        ),
        (
            Fault::Error(503, "rateLimited", Some(90)),
            "rateLimited: the reason",
            true,
            Some(90),
        ),
        (
            Fault::Error(429, "rateLimited", None),
            "rateLimited: the reason",
            true,
            Some(3600),
        ),
        (
            Fault::Error(403, "unauthorized", None),
            "unauthorized: the reason",
            false,
            None,
        ),
        (
            Fault::Reset,
            "cannot reach the CA: connection reset",
            true,
            None,
        ),
        (Fault::Hang, "did not respond", true, None),
    ] {
        for request in REQUESTS {
            let failure = attempt(&faulty_ca(request, fault, 100)).await.unwrap_err();
            let seconds = failure.retry_after.map(|delay| delay.as_secs());
            let found = (
                failure.message.contains(expected),
                failure.is_resumable,
                seconds,
            );
            assert_eq!(
                found,
                (true, is_resumable, retry_after),
                "{request}: {failure}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_ca_is_polled_and_its_order_stays_open() {
    let unfinished = "the CA is still signing the certificate".to_owned();
    // The CA signs after `seconds`, and an attempt polls for 90 seconds. `expected` is the
    // failure's message, and whether the order can be resumed.
    for (seconds, expected) in [(65, None), (89, None), (600, Some((unfinished, true)))] {
        let ca = Arc::<FakeCa>::default();
        ca.state.lock().signs_at = Some(Instant::now() + Duration::from_secs(seconds));
        let failure = attempt(&ca).await.err();
        assert_eq!(
            failure.map(|failure| (failure.message, failure.is_resumable)),
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_used_authorizations_are_deactivated_and_pending_ones_count_as_failed() {
    let hosts = ["a.test", "b.test"].map(str::to_owned);
    // An earlier order has left the authorization of `a.test` in `status`, while the authorization
    // of `b.test` is unused. `expected` lists the hosts that count as failed validations.
    for (status, expected) in [("valid", &[][..]), ("processing", &["a.test"])] {
        let ca = Arc::<FakeCa>::default();
        ca.state.lock().second_host = Some("b.test");
        ca.state.lock().authorizations = hosts.iter().cloned().zip([status, "pending"]).collect();
        let mut failed = Vec::new();
        place(&ca, &hosts, &mut failed).await.unwrap();
        assert_eq!(failed, expected);
        let state = ca.state.lock();
        // A second order was needed to get a new authorization for `a.test`.
        assert_eq!(
            (state.orders.len(), state.authorizations["b.test"]),
            (2, "pending")
        );
    }
}
