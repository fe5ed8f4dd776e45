//! Injects faults into each of the requests that one ACME order makes. The tests run on a paused
//! clock.

use tokio::time::Instant;

use super::fake_ca::Fault;
use super::*;
use crate::order::{Order, Request, new_key};

/// The kinds of requests in an order, as the fake CA names them.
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
/// The requests before this index in `REQUESTS` carry no nonce.
const FIRST_WITH_NONCE: usize = 2;
/// The requests that an order makes exactly once, unless they fail.
const SENT_ONCE: [&str; 5] = ["account", "new", "challenge", "finalize", "certificate"];
/// More failures than any request is retried.
const ALWAYS: usize = 100;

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

/// A CA that responds to the first `times` requests of the kind `request` with `fault`.
fn faulty_ca(request: &'static str, fault: Fault, times: usize) -> Arc<FakeCa> {
    let ca = Arc::<FakeCa>::default();
    ca.state.lock().fault = Some((request, fault, times));
    ca
}

#[tokio::test(start_paused = true)]
async fn a_transient_failure_repeats_only_its_request() {
    let (all, with_nonce) = (&REQUESTS[..], &REQUESTS[FIRST_WITH_NONCE..]);
    // Each fault occurs twice, and `least_seconds` is the minimum total wait. The fields of
    // `Fault::Error` are the HTTP status, the ACME problem type and `Retry-After` in seconds.
    for (requests, fault, least_seconds) in [
        (all, Fault::Error(503, "rateLimited", Some(2)), 2 * 2),
        (all, Fault::Error(503, "rateLimited", None), 0),
        (all, Fault::Error(429, "rateLimited", Some(20)), 2 * 20),
        (all, Fault::Error(500, "serverInternal", None), 0),
        (with_nonce, Fault::Error(400, "badNonce", None), 0),
        (all, Fault::Reset, 0),
        // The client waits for both requests to time out.
        (all, Fault::Hang, 60),
    ] {
        for request in requests {
            let ca = faulty_ca(request, fault, 2);
            let started = Instant::now();
            let result = attempt(&ca).await;
            let state = ca.state.lock();
            let case = format!("{request} {fault:?}: {result:?} {:?}", state.requests);
            assert!(result.is_ok(), "{case}");
            let (_, _, faults_left) = state.fault.unwrap();
            assert_eq!(faults_left, 0, "{case}");
            let certificates = state.signed;
            assert_eq!(certificates, 1, "{case}");
            assert!(started.elapsed().as_secs() >= least_seconds, "{case}");
            for other in SENT_ONCE {
                if other != *request {
                    let count = state.requests.iter().filter(|kind| *kind == other).count();
                    assert_eq!(count, 1, "{case}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_persistent_failure_is_reported_with_its_cause() {
    struct Case {
        fault: Fault,
        message: &'static str,
        is_resumable: bool,
        retry_after_seconds: Option<u64>,
    }
    let cases = [
        Case {
            fault: Fault::Error(503, "serverInternal", None),
            message: "serverInternal: the reason",
            is_resumable: true,
            retry_after_seconds: None,
        },
        Case {
            fault: Fault::Error(503, "rateLimited", Some(90)),
            message: "rateLimited: the reason",
            is_resumable: true,
            retry_after_seconds: Some(90),
        },
        // A rate limit without `Retry-After` causes a pause of one hour.
        Case {
            fault: Fault::Error(429, "rateLimited", None),
            message: "rateLimited: the reason",
            is_resumable: true,
            retry_after_seconds: Some(3600),
        },
        Case {
            fault: Fault::Error(403, "unauthorized", None),
            message: "unauthorized: the reason",
            is_resumable: false,
            retry_after_seconds: None,
        },
        Case {
            fault: Fault::Reset,
            message: "cannot reach the CA: connection reset",
            is_resumable: true,
            retry_after_seconds: None,
        },
        Case {
            fault: Fault::Hang,
            message: "did not respond",
            is_resumable: true,
            retry_after_seconds: None,
        },
    ];
    for case in cases {
        for request in REQUESTS {
            let ca = faulty_ca(request, case.fault, ALWAYS);
            let failure = attempt(&ca).await.unwrap_err();
            let shown = format!("{request}: {failure}");
            assert!(failure.message.contains(case.message), "{shown}");
            assert_eq!(failure.is_resumable, case.is_resumable, "{shown}");
            let seconds = failure.retry_after.map(|delay| delay.as_secs());
            assert_eq!(seconds, case.retry_after_seconds, "{shown}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_ca_is_polled_and_its_order_stays_open() {
    let ca_that_signs_after = |seconds: u64| {
        let ca = Arc::<FakeCa>::default();
        ca.state.lock().signs_at = Some(Instant::now() + Duration::from_secs(seconds));
        ca
    };
    // An attempt polls for 90 seconds.
    for seconds in [65, 89] {
        attempt(&ca_that_signs_after(seconds)).await.unwrap();
    }
    let failure = attempt(&ca_that_signs_after(600)).await.unwrap_err();
    assert_eq!(failure.message, "the CA is still signing the certificate");
    assert!(failure.is_resumable);
}

#[tokio::test(start_paused = true)]
async fn only_used_authorizations_are_deactivated_and_pending_ones_count_as_failed() {
    let hosts = ["a.test", "b.test"].map(str::to_owned);
    // An earlier order has used the authorization of `a.test`, and has left it in `status`. With
    // `processing`, its validation was requested and has not finished.
    for (status, expected_failed) in [("valid", &[][..]), ("processing", &["a.test"])] {
        let ca = Arc::<FakeCa>::default();
        ca.state.lock().second_host = Some("b.test");
        let used = ("a.test".to_owned(), status);
        let unused = ("b.test".to_owned(), "pending");
        ca.state.lock().authorizations = [used, unused].into();
        let mut failed = Vec::new();
        place(&ca, &hosts, &mut failed).await.unwrap();
        assert_eq!(failed, expected_failed);
        let state = ca.state.lock();
        // A second order was needed to get a new authorization for `a.test`.
        assert_eq!(state.orders.len(), 2);
        assert_eq!(state.authorizations["b.test"], "pending");
    }
}
