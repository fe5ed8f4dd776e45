//! Tests which watchers an event wakes, and when a watch expires.
//!
//! The `WatchCache` keeps the watch history, in one ring buffer of events for each kind. A watch
//! fails with `Gone` if an event that it needs has been evicted.
//!
//! A ring may exceed its own byte limit to keep a *burst*: its events of the last 75 s, if a client
//! may still read them. All rings together also have a total limit, which applies even to bursts.
//!
//! A *router* indexes a ring's events by one set of attributes, such as the label `app`.

use std::sync::atomic::AtomicUsize;
use std::task::{Context, Wake, Waker};

use caravel_api::{Encoded, Key};
use futures::FutureExt;

use super::*;
use crate::objects::entry::Entry;
use crate::objects::query::field::{Field, digest};
use crate::watch::event::EventKind;

const PODS: &str = "/registry/core/pods/";

/// Returns a pod with the label `app`. The tests also select by that label as if it were a field.
fn pod(revision: u64, name: &str, node: &str, app: &str) -> Arc<Entry> {
    let object = serde_json::json!({
        "metadata": {"labels": {"app": app, "tier": "web"}},
        "spec": {"nodeName": node},
    });
    let object = Encoded::new(object.to_string()).unwrap();
    let key = Key::from(format!("{PODS}{name}"));
    Arc::new(Entry::new(key, Revision(revision), &object))
}

fn publish(cache: &WatchCache, previous: Option<&Arc<Entry>>, entry: &Arc<Entry>) {
    let event = Event::new(
        EventKind::Modified,
        entry.clone(),
        previous.cloned(),
        Instant::now(),
    );
    cache.publish(vec![Arc::new(event)], entry.revision, || ());
}

/// Returns a cache whose rings hold about ten events, and keep no burst.
fn small_cache() -> Arc<WatchCache> {
    let limits = RingLimits {
        bytes: 7_000,
        burst: Duration::ZERO,
        ..RingLimits::default()
    };
    Arc::new(WatchCache::new(limits, Revision(0)))
}

/// Opens seven watches, one for each way to select the pod `ns{n}/p{n}` on the node `n{n}` with the
/// label `app=a{n}`. The last watch selects by a field. All start after the revision `after`.
fn watches_of(cache: &Arc<WatchCache>, n: usize, after: u64) -> Vec<Result<Watch, WatchError>> {
    let all = KeyRange::prefix(PODS);
    let any = WatchFilter::default;
    let app = format!("a{n}");
    let field = Field::new("app", |entry| Some(digest(entry.meta.labels.get("app")?)));
    let selections = [
        (KeyRange::prefix(&format!("{PODS}ns{n}/")), any()),
        (
            KeyRange::one(&Key::from(format!("{PODS}ns{n}/p{n}"))),
            any(),
        ),
        (all.clone(), any().namespace(&format!("ns{n}"))),
        (all.clone(), any().name(&format!("p{n}"))),
        (all.clone(), any().node(&format!("n{n}"))),
        (
            all.clone(),
            any()
                .label("tier", ["web"])
                .label("app", [app.as_str(), "other"]),
        ),
        (all, any().field(&field, &app)),
    ];
    selections
        .map(|(range, filter)| cache.watch(range, filter, Revision(after)))
        .into()
}

/// Publishes an event for the pod that the watches of `watches_of(cache, n, _)` select.
fn change_pod(cache: &WatchCache, revision: u64, n: usize) {
    let name = format!("ns{n}/p{n}");
    publish(
        cache,
        None,
        &pod(revision, &name, &format!("n{n}"), &format!("a{n}")),
    );
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// A *dispatcher* is the background task that fills the router of a field selector. With a paused
/// clock, this returns once the dispatchers are idle.
async fn wait_for_dispatchers() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

fn next_revision(watch: &mut Watch) -> Result<Option<u64>, Gone> {
    Ok(watch.try_next()?.map(|event| event.revision.0))
}

#[tokio::test(start_paused = true)]
async fn an_event_wakes_only_the_watchers_that_it_concerns() {
    let cache = small_cache();
    let all = (0..200).flat_map(|n| watches_of(&cache, n, 0));
    let mut watches: Vec<Watch> = all.map(Result::unwrap).collect();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(wakes.clone());
    let mut context = Context::from_waker(&waker);
    // Poll each of the 1,400 watches once, so that it waits with the counting waker.
    // `unconstrained` keeps tokio's cooperative scheduling from causing extra wake-ups.
    let unconstrained = |watch| Box::pin(tokio::task::unconstrained(Watch::next(watch)));
    let mut waiting: Vec<_> = watches.iter_mut().map(unconstrained).collect();
    for next in &mut waiting {
        assert!(next.poll_unpin(&mut context).is_pending());
    }
    // Only the seven watches of pod 17 may be woken.
    change_pod(&cache, 1, 17);
    wait_for_dispatchers().await;
    assert_eq!(wakes.0.load(Ordering::Relaxed), 7);
    waiting.retain_mut(|next| next.poll_unpin(&mut context).is_ready());
    assert_eq!(waiting.len(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_watch_expires_only_if_an_event_that_it_selects_was_evicted() {
    let cache = small_cache();
    // The watches in `slow` have an event at revision 5, which is evicted before they read it. The
    // watches in `quiet` have only recent events.
    let (quiet_pod, slow_pod, busy_pod) = (1, 2, 3);
    let quiet = watches_of(&cache, quiet_pod, 0);
    let slow = watches_of(&cache, slow_pod, 0);
    for revision in 1..=100 {
        let n = match revision {
            5 => slow_pod,
            97 | 99 => quiet_pod,
            _ => busy_pod,
        };
        change_pod(&cache, revision, n);
        wait_for_dispatchers().await;
    }
    for mut watch in quiet.into_iter().map(Result::unwrap) {
        for expected in [Some(97), Some(99), None] {
            assert_eq!(next_revision(&mut watch), Ok(expected));
        }
        assert_eq!(watch.progress(), Revision(100));
    }
    for mut watch in slow.into_iter().map(Result::unwrap) {
        assert_eq!(next_revision(&mut watch), Err(Gone));
    }
    // Nobody watched pod 4, so the cache cannot tell whether an evicted event was for that pod. A
    // new watch of it therefore cannot start at revision 0.
    assert!(watches_of(&cache, 4, 0).iter().all(Result::is_err));
}

#[tokio::test(start_paused = true)]
async fn a_long_running_watch_can_be_resumed_briefly_and_then_its_router_is_removed() {
    let cache = small_cache();
    // The watches stay open for 100 s, while the events of another pod make the ring evict its
    // oldest events.
    let first = watches_of(&cache, 1, 0);
    for revision in 1..=100 {
        change_pod(&cache, revision, 3);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    drop(first);
    cache.evict_by_age(Instant::now());
    // The routers remain for a few seconds, and show that a watch from revision 0 missed nothing.
    assert!(watches_of(&cache, 1, 0).iter().all(Result::is_ok));
    // A minute later the routers are removed, and with them that knowledge.
    tokio::time::sleep(Duration::from_secs(60)).await;
    cache.evict_by_age(Instant::now());
    assert!(cache.ring(PODS).state.read().routers.is_empty());
    assert!(watches_of(&cache, 1, 0).iter().all(Result::is_err));
}

#[tokio::test(start_paused = true)]
async fn a_watch_gets_the_event_with_which_an_object_stops_matching() {
    let cache = small_cache();
    let watches = watches_of(&cache, 1, 0);
    let before = pod(1, "ns1/p1", "n1", "a1");
    publish(&cache, Some(&before), &pod(2, "ns1/p1", "n2", "a2"));
    wait_for_dispatchers().await;
    for mut watch in watches.into_iter().map(Result::unwrap) {
        assert_eq!(next_revision(&mut watch), Ok(Some(2)));
        assert_eq!(next_revision(&mut watch), Ok(None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_opens_while_an_event_is_published_is_woken_for_it() {
    let cache = small_cache();
    let entry = pod(1, "ns1/p1", "n1", "a1");
    let event = Event::new(EventKind::Added, entry, None, Instant::now());
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(wakes.clone());
    let mut waiting = Vec::new();
    // The closure runs after the event is added to its ring, and before the watchers are woken.
    cache.publish(vec![Arc::new(event)], Revision(1), || {
        for mut watch in watches_of(&cache, 1, 0).into_iter().map(Result::unwrap) {
            let mut next = Box::pin(async move { watch.next().await });
            assert!(
                next.poll_unpin(&mut Context::from_waker(&waker))
                    .is_pending()
            );
            waiting.push(next);
        }
    });
    assert_eq!(wakes.0.load(Ordering::Relaxed), waiting.len());
    for next in waiting {
        assert!(matches!(next.now_or_never(), Some(Ok(WatchItem::Event(_)))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_gone_after_a_reset_or_if_its_dispatcher_falls_behind() {
    let cache = small_cache();
    let mut watches = watches_of(&cache, 1, 0);
    // The dispatcher cannot run meanwhile, so events are evicted before it has indexed them.
    (1..=100).for_each(|revision| change_pod(&cache, revision, 3));
    let mut by_field = watches.pop().unwrap().unwrap();
    assert_eq!(by_field.next().await.unwrap_err(), Gone);
    // A reset discards all events, as when a Raft snapshot replaces the store's state.
    cache.reset(Revision(200), || ());
    for mut watch in watches.into_iter().map(Result::unwrap) {
        assert_eq!(watch.next().await.unwrap_err(), Gone);
    }
}

#[tokio::test(start_paused = true)]
async fn watches_beyond_the_limit_of_routers_still_get_their_events() {
    let cache = small_cache();
    let watch = |key: &str| {
        let filter = WatchFilter::default().label(key, ["a1"]);
        cache
            .watch(KeyRange::prefix(PODS), filter, Revision(0))
            .unwrap()
    };
    // Each label key needs its own router, so these watches use up the limit.
    let _others: Vec<Watch> = (0..200).map(|n| watch(&format!("key{n}"))).collect();
    let mut last = watch("app");
    change_pod(&cache, 1, 1);
    assert_eq!(next_revision(&mut last), Ok(Some(1)));
    assert_eq!(
        cache.ring(PODS).state.read().routers.len(),
        ring::MAX_ROUTERS
    );
}

#[tokio::test(start_paused = true)]
async fn old_events_expire_and_watches_that_missed_them_are_gone() {
    let cache = Arc::new(WatchCache::new(
        RingLimits {
            age: Duration::from_secs(10),
            ..RingLimits::default()
        },
        Revision(5),
    ));
    let pods = KeyRange::prefix("/registry/core/pods/");
    // The cache starts at revision 5, and has no history before it.
    assert!(matches!(
        cache.watch(pods.clone(), WatchFilter::default(), Revision(4)),
        Err(WatchError::Gone)
    ));
    let mut behind = cache
        .watch(pods.clone(), WatchFilter::default(), Revision(5))
        .unwrap();
    // Revision 6 is published at second 0, and revision 7 at second 8. Events expire after 10 s.
    publish(&cache, None, &pod(6, "a/a", "n", "x"));
    tokio::time::advance(Duration::from_secs(8)).await;
    publish(&cache, None, &pod(7, "a/a", "n", "x"));
    let mut reader = cache
        .watch(pods.clone(), WatchFilter::default(), Revision(6))
        .unwrap();
    tokio::time::advance(Duration::from_secs(8)).await;
    cache.evict_by_age(Instant::now());
    // At second 16, revision 6 has expired. `behind` needed it, and `reader` did not.
    assert_eq!(behind.try_next().unwrap_err(), Gone);
    assert_eq!(
        reader.try_next().unwrap().map(|event| event.revision),
        Some(Revision(7))
    );
    tokio::time::advance(Duration::from_secs(8)).await;
    cache.evict_by_age(Instant::now());
    // `reader` has read every event, so their expiry does not affect it.
    assert!(reader.try_next().unwrap().is_none());
    assert!(
        cache
            .watch(pods.clone(), WatchFilter::default(), Revision(7))
            .is_ok()
    );
    cache.reset(Revision(100), || ());
    assert_eq!(reader.try_next().unwrap_err(), Gone);
    assert!(
        cache
            .watch(pods, WatchFilter::default(), Revision(100))
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn the_total_watch_history_limit_evicts_events_of_busy_kinds_and_spares_quiet_ones() {
    let cache = WatchCache::new(RingLimits::default(), Revision(0));
    // Pods are the quiet kind, with five events. Ten busy kinds get about 100 events each.
    for revision in 1..=5 {
        publish(&cache, None, &pod(revision, "a/p", "n", "a"));
    }
    let object = Encoded::new(r#"{"metadata":{}}"#.to_owned()).unwrap();
    for revision in 6..1000 {
        let key = Key::from(format!("/registry/core/kind{}/a/b", revision % 10));
        publish(
            &cache,
            None,
            &Arc::new(Entry::new(key, Revision(revision), &object)),
        );
    }
    // To keep events that are younger than `MIN_AGE`, the rings may use twice the limit.
    cache.evict_to_total_limit(100_000);
    let bytes = cache.bytes();
    assert!(
        (180_000..=200_000).contains(&bytes),
        "young events: {bytes}"
    );
    tokio::time::advance(MIN_AGE).await;
    cache.evict_to_total_limit(100_000);
    assert!(
        (90_000..=100_000).contains(&cache.bytes()),
        "{}",
        cache.bytes()
    );
    let kept = |kind| {
        cache
            .changes(kind, Revision(0), Revision(1000))
            .map(|events| events.len())
    };
    assert_eq!(kept(PODS), Ok(5));
    assert_eq!(kept("/registry/core/kind0/"), Err(Gone));
}

#[tokio::test(start_paused = true)]
async fn a_filter_that_panics_loses_no_event() {
    let cache = small_cache();
    let filter = WatchFilter::default().when("panics", |event| {
        assert_ne!(event.revision.0, 2, "injected");
        true
    });
    let mut watch = cache
        .watch(KeyRange::prefix(PODS), filter, Revision(0))
        .unwrap();
    (1..=3).for_each(|revision| change_pod(&cache, revision, 1));
    wait_for_dispatchers().await;
    for revision in 1..=3 {
        assert_eq!(next_revision(&mut watch), Ok(Some(revision)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_kept_for_a_while_as_far_as_the_memory_allows() {
    let limits = RingLimits {
        bytes: 7_000,
        ..RingLimits::default()
    };
    let cache = WatchCache::new(limits, Revision(0));
    (1..=500).for_each(|revision| change_pod(&cache, revision, 1));
    cache.evict_to_total_limit(100_000);
    let kept = || cache.changes(PODS, Revision(400), Revision(500));
    let event = kept().unwrap().remove(0);
    assert!(
        (90_000..=100_000).contains(&cache.bytes()),
        "{}",
        cache.bytes()
    );
    // This caches the event's encoding, its *frame*.
    event.frame(|| event.entry.json.clone());
    // The steps end at 1 s, 74 s and 75 s. The frame is freed at 5 s, and the event at 75 s.
    for (seconds, has_frame, is_kept) in [(1, true, true), (73, false, true), (1, false, false)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        cache.evict_past_bursts(Instant::now());
        assert_eq!((event.has_frame(), kept().is_ok()), (has_frame, is_kept));
    }
    assert!(
        (6_000..=7_000).contains(&cache.bytes()),
        "{}",
        cache.bytes()
    );
}

#[tokio::test(start_paused = true)]
async fn old_object_versions_count_towards_the_total_limit_and_the_read_ahead_limit() {
    let cache = Arc::new(WatchCache::new(RingLimits::default(), Revision(0)));
    let large = format!(r#"{{"metadata":{{}},"x":"{}"}}"#, "x".repeat(200_000));
    let [large, small] =
        [large, r#"{"metadata":{}}"#.into()].map(|json| Encoded::new(json).unwrap());
    for revision in 1..=200 {
        let key = Key::from(format!("/registry/core/kind{}/a/{revision}", revision % 20));
        let entry = |object| Arc::new(Entry::new(key.clone(), Revision(revision), object));
        publish(&cache, Some(&entry(&large)), &entry(&small));
    }
    // Each event is small, but holds a replaced object of 200 kB. One such event exceeds the bytes
    // that a watch may read ahead.
    let kind = KeyRange::prefix("/registry/core/kind0/");
    let watch = cache.watch(kind, WatchFilter::default(), Revision(0));
    let oldest = cache.changes("/registry/core/kind0/", Revision(0), Revision(40));
    // `oldest` has the events of `kind0` at the revisions 20 and 40. The ring and `oldest` hold a
    // reference to each. A third reference shows that the watch has read the event ahead.
    let references = Vec::from_iter(oldest.unwrap().iter().map(Arc::strong_count));
    assert_eq!(
        references,
        [3, 2],
        "the watch has read only one event ahead"
    );
    drop(watch);

    tokio::time::advance(MIN_AGE).await;
    cache.evict_to_total_limit(1 << 20);
    assert!(
        cache.old_version_bytes() <= 1 << 20,
        "{}",
        cache.old_version_bytes()
    );
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_kept_only_for_a_kind_that_somebody_may_read() {
    /// A client's action before the burst. A watch has the key prefix that it selects.
    #[derive(Clone, Copy, Debug)]
    enum Client {
        Absent,
        ListsPods,
        OpensAndClosesWatch(&'static str),
        WatchesAndReads(&'static str),
        WatchesWithoutReading(&'static str),
    }
    const NODES: &str = "/registry/core/nodes/";
    const ALL_KINDS: &str = "/";
    const KEPT: bool = true;
    const EVICTED: bool = false;
    for (client, seconds_until_burst, is_kept) in [
        (Client::Absent, 0, EVICTED),
        // A list or a closed watch counts for 75 s, and an open watch for as long as it is open.
        (Client::ListsPods, 74, KEPT),
        (Client::ListsPods, 75, EVICTED),
        (Client::WatchesAndReads(PODS), 1000, KEPT),
        (Client::OpensAndClosesWatch(PODS), 74, KEPT),
        (Client::OpensAndClosesWatch(PODS), 75, EVICTED),
        (Client::WatchesWithoutReading(NODES), 0, EVICTED),
        // A watch of all kinds counts only while it is behind.
        (Client::WatchesAndReads(ALL_KINDS), 0, EVICTED),
        (Client::WatchesWithoutReading(ALL_KINDS), 0, KEPT),
    ] {
        let limits = RingLimits {
            bytes: 7_000,
            ..RingLimits::default()
        };
        let cache = Arc::new(WatchCache::new(limits, Revision(0)));
        // Leave the startup phase, in which the store replays its log.
        cache.end_replay();
        let watch = |prefix: &str| {
            let range = KeyRange::prefix(prefix);
            cache.watch(range, WatchFilter::default(), Revision(0)).ok()
        };
        let mut open = None;
        match client {
            Client::Absent => {}
            Client::ListsPods => {
                cache.record_list(PODS);
            }
            Client::OpensAndClosesWatch(prefix) => drop(watch(prefix)),
            Client::WatchesAndReads(prefix) | Client::WatchesWithoutReading(prefix) => {
                open = watch(prefix);
            }
        }
        tokio::time::advance(Duration::from_secs(seconds_until_burst)).await;
        for revision in 1..=100 {
            change_pod(&cache, revision, 1);
            if matches!(client, Client::WatchesAndReads(_)) {
                assert_eq!(next_revision(open.as_mut().unwrap()), Ok(Some(revision)));
            }
        }
        cache.evict_past_bursts(Instant::now());
        let kept = cache.changes(PODS, Revision(0), Revision(100));
        assert_eq!(kept.is_ok(), is_kept, "{client:?}, {seconds_until_burst} s");
    }
}

#[test]
fn a_long_name_counts_towards_the_history() {
    let cache = WatchCache::new(RingLimits::default(), Revision(0));
    publish(&cache, None, &pod(1, &"x".repeat(100_000), "n", "a"));
    // The name is not in this pod's JSON, but counts twice: for the key, and for the parsed
    // metadata.
    assert!(cache.bytes() > 200_000);
}
