//! Tests the audit log's queue while nothing drains it.

use super::*;

/// After one user has filled the pool for bodies, another user's record still has its body.
#[tokio::test]
async fn one_users_audit_backlog_does_not_drop_bodies_from_other_users_records() {
    let store = caravel_store::Store::memory().await.unwrap();
    let (log, _queue, _) = Log::new(&Registry::new(), None).unwrap();
    // Returns the record of one request, or `None` if its body was left out.
    let record = async |user: &str| {
        let json = format!(r#"{{"text":"{}"}}"#, "x".repeat(250_000));
        let request =
            Request::post("/api/v1/namespaces").header("content-type", "application/json");
        let mut request = request.body(body::full(json)).unwrap();
        let mut context = RequestContext::new(&store, &request);
        context.user = UserInfo::new(user, &[]);
        let mut audit = AuditContext::begin(Some(&log), &context, &request);
        audit.authenticated(&context).await.unwrap();
        let mut pending = audit.0.take().unwrap();
        pending.request = Some(Captured::of_request(&mut request));
        body::read(request.into_body()).await.unwrap();
        let record = pending.record(Stage::ResponseComplete);
        pending.event.request_object.is_some().then_some(record)
    };
    let mut queued = Vec::new();
    while let Some(record) = record("greedy").await {
        queued.push(record);
    }
    // Each body has 250,011 bytes, including the JSON around the text.
    assert_eq!(queued.len(), MAX_QUEUED_BODY_BYTES / 250_011);
    assert!(record("other").await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_full_audit_queue_refuses_new_requests_and_keeps_the_records_of_running_ones() {
    let store = caravel_store::Store::memory().await.unwrap();
    let (log, queue, errors) = Log::new(&Registry::new(), None).unwrap();
    let request = Request::new(body::empty());
    let context = RequestContext::new(&store, &request);
    let start = async || {
        let mut audit = AuditContext::begin(Some(&log), &context, &request);
        audit.authenticated(&context).await.map(|()| audit)
    };
    let (answered, abandoned) = (start().await.unwrap(), start().await.unwrap());
    for _ in 0..MAX_QUEUED_RECORDS {
        drop(start().await.unwrap());
    }
    let response = Response::new(body::empty());
    answered
        .record_response(response, Outcome::Responded, false)
        .await;
    drop(abandoned);
    assert_eq!((queue.len(), errors.get()), (MAX_QUEUED_RECORDS + 2, 0));

    assert_eq!(start().await.err().map(|error| error.code), Some(429));
    assert_eq!((queue.len(), errors.get()), (MAX_QUEUED_RECORDS + 2, 1));
    let drain = async { log.queued.send_replace(0) };
    assert!(tokio::join!(biased; start(), drain).0.is_ok());
}
