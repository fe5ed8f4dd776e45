//! Tests of the seat allocation of API Priority and Fairness. A *seat* is the capacity to run one
//! request. A *flow* is the requests of one client, identified here by an arbitrary number, and its
//! *hand* is the queues that it may use. Most tests use 20 seats and three priority levels:
//!
//! - `a` has 10 seats and lends half of them.
//! - `b` has 8 seats and lends none.
//! - `c` has 2 seats, lends none, and has no queues.

use super::*;

static SMALL: &[Level] = &[
    Level {
        name: Cow::Borrowed("a"),
        borrowing_percent: None,
        shares: 10,
        lendable_percent: 50,
        queues: 8,
        hand: 2,
        queue_length: 3,
    },
    Level {
        name: Cow::Borrowed("b"),
        borrowing_percent: None,
        shares: 8,
        lendable_percent: 0,
        queues: 1,
        hand: 1,
        queue_length: 2,
    },
    Level {
        name: Cow::Borrowed("c"),
        borrowing_percent: None,
        shares: 2,
        lendable_percent: 0,
        queues: 0,
        hand: 0,
        queue_length: 0,
    },
];
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const SEATS: usize = 20;
/// Two flows. Their numbers are arbitrary.
const FLOW: u64 = 1;
const OTHER_FLOW: u64 = 2;
/// A flow that sends more requests than its level can run.
const FLOOD: u64 = 7;
/// The last argument of `arrive`, which says whether a request continues a paginated list.
const NEW_REQUEST: bool = false;
const FURTHER_PAGE: bool = true;

/// Sends `count` requests of a flow, and returns the results as `runs/waits/refused`.
fn send(pool: &mut SeatPool<u64>, level: usize, flow: u64, count: usize) -> String {
    let (mut runs, mut waits, mut refused) = (0, 0, 0);
    for _ in 0..count {
        match pool.arrive(level, flow, NEW_REQUEST) {
            Arrival::Runs(_) => runs += 1,
            Arrival::Waits(ticket) => {
                pool.wait(ticket, flow);
                waits += 1;
            }
            Arrival::Refused(_) => refused += 1,
        }
    }
    format!("{runs}/{waits}/{refused}")
}

#[test]
fn a_level_borrows_what_others_lend_and_nothing_else() {
    for (level, want) in [
        // Level `a` gets all seats except the 8 and 2 that are reserved for `b` and `c`. The flow's
        // two queues hold three requests each.
        (A, "10/6/4"),
        // Level `b` gets its own 8 seats and the 5 that `a` lends. Its one queue holds two
        // requests.
        (B, "13/2/5"),
        // Level `c` gets its own 2 seats and the 5 that `a` lends.
        (C, "7/0/13"),
    ] {
        let mut pool = SeatPool::new(SMALL, SEATS);
        assert_eq!(send(&mut pool, level, FLOOD, 20), want, "level {level}");
    }
}

#[test]
fn reserved_seats_are_available_under_any_load() {
    let mut pool = SeatPool::new(SMALL, SEATS);
    assert_eq!(send(&mut pool, B, FLOW, 20), "13/2/5");
    assert_eq!(
        send(&mut pool, A, FLOW, 6),
        "5/1/0",
        "5 seats are reserved for level a"
    );
    assert_eq!(send(&mut pool, C, FLOW, 3), "2/0/1");
    assert_eq!(pool.running, SEATS, "the total is never exceeded");
}

#[test]
fn the_level_that_uses_the_least_of_its_share_is_next() {
    let mut pool = SeatPool::new(SMALL, SEATS);
    assert_eq!(send(&mut pool, B, FLOW, 20), "13/2/5");
    assert_eq!(send(&mut pool, A, OTHER_FLOW, 8), "5/3/0");
    // Level `b` owns 8 seats and uses 13, while `a` owns 10 and uses 5. So `a` gets the seat that
    // `b` frees.
    pool.leave(Ticket { level: B, queue: 0 });
    let (ticket, flow) = pool.next().unwrap();
    assert_eq!((ticket.level, flow), (A, OTHER_FLOW));
    assert_eq!(pool.next(), None);
}

#[test]
fn a_flood_does_not_starve_other_flows_of_its_level() {
    let mut pool = SeatPool::new(SMALL, SEATS);
    // The flood takes the 10 seats of `a`, and fills its two queues with three requests each.
    assert_eq!(send(&mut pool, A, FLOOD, 1000), "10/6/984");
    // Find a flow that shares no queue with the flood.
    let (queues, hand_size) = (8, 2);
    let hand_of = |flow: u64| hand(flow, queues, hand_size);
    let quiet = (0..200)
        .find(|flow| hand_of(*flow).all(|queue| !hand_of(FLOOD).any(|other| other == queue)))
        .unwrap();
    assert_eq!(send(&mut pool, A, quiet, 1), "0/1/0");
    // When a seat is freed, the quiet flow runs before all the queued requests of the flood.
    pool.leave(Ticket {
        level: A,
        queue: hand_of(FLOOD).next().unwrap(),
    });
    assert_eq!(pool.next().map(|(_, flow)| flow), Some(quiet));
}

#[test]
fn a_cancelled_request_is_not_dispatched() {
    let mut pool = SeatPool::new(SMALL, SEATS);
    send(&mut pool, B, FLOW, 13);
    let Arrival::Waits(ticket) = pool.arrive(B, FLOW, NEW_REQUEST) else {
        panic!("no seat is free");
    };
    let (queued, never_queued) = (42, 41);
    pool.wait(ticket, queued);
    assert!(!pool.give_up(ticket, |request| *request == never_queued));
    assert!(pool.give_up(ticket, |request| *request == queued));
    pool.leave(ticket);
    assert_eq!(pool.next(), None);
    assert_eq!(send(&mut pool, B, FLOW, 1), "1/0/0");
}

#[test]
fn further_pages_of_a_list_are_queued_when_new_requests_are_refused() {
    let mut pool = SeatPool::new(SMALL, SEATS);
    assert_eq!(send(&mut pool, B, FLOW, 20), "13/2/5");
    // The queue is full at two requests, but further pages may fill it to twice that length.
    for _ in 0..2 {
        let Arrival::Waits(ticket) = pool.arrive(B, FLOW, FURTHER_PAGE) else {
            panic!("a further page was not queued");
        };
        pool.wait(ticket, FLOW);
    }
    let refused = Arrival::Refused(Refused::QueueFull);
    assert_eq!(pool.arrive(B, FLOW, FURTHER_PAGE), refused);
}

#[test]
fn a_hand_contains_no_queue_twice() {
    for flow in [0, 1, 7, 12_345_678_901_234_567_890, u64::MAX] {
        for (queues, size) in [(128, 6), (64, 6), (16, 4), (2, 2), (1, 6)] {
            let mut drawn: Vec<usize> = hand(flow, queues, size).collect();
            drawn.sort_unstable();
            drawn.dedup();
            assert_eq!(drawn.len(), size.min(queues));
            assert!(drawn.iter().all(|queue| *queue < queues));
        }
    }
}

#[test]
fn random_requests_never_exceed_the_seats() {
    let defaults = crate::filters::flow::config::Config::new(Vec::new(), Vec::new()).levels;
    let (mut pool, levels) = (SeatPool::new(&defaults, 600), defaults.len());
    let mut running_tickets: Vec<Ticket> = Vec::new();
    // A xorshift generator with a fixed seed.
    let mut random = 88_172_645_463_325_252_u64;
    for _ in 0..50_000 {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let level = usize::try_from(random % levels as u64).unwrap();
        // Arrivals are a little more likely than departures, so the pool fills up.
        if random % 100 < 55 {
            match pool.arrive(level, random >> 32, random.is_multiple_of(7)) {
                Arrival::Runs(ticket) => running_tickets.push(ticket),
                Arrival::Waits(ticket) => pool.wait(ticket, random),
                Arrival::Refused(_) => {}
            }
        } else if !running_tickets.is_empty() {
            let at = usize::try_from(random >> 20).unwrap() % running_tickets.len();
            pool.leave(running_tickets.swap_remove(at));
            while let Some((ticket, _)) = pool.next() {
                running_tickets.push(ticket);
            }
        }
        assert!(running_tickets.len() <= 600);
        assert_eq!(pool.running, running_tickets.len());
    }
}

#[test]
fn a_level_borrows_no_more_than_its_limit() {
    let mut levels = SMALL.to_vec();
    // Level `b` may borrow 2 seats, a quarter of its own 8.
    levels[B].borrowing_percent = Some(25);
    assert_eq!(
        send(&mut SeatPool::new(&levels, SEATS), B, FLOOD, 20),
        "10/2/8"
    );
}

#[test]
fn a_removed_level_drains_and_then_its_index_is_reused() {
    let mut pool = SeatPool::new(SMALL, SEATS);
    assert_eq!(send(&mut pool, B, FLOOD, 15), "13/2/0");
    let with_b_replaced_by = |name: &'static str| {
        [
            SMALL[A].clone(),
            Level {
                name: name.into(),
                ..SMALL[C].clone()
            },
            SMALL[C].clone(),
        ]
    };
    pool.configure(&with_b_replaced_by("d"));
    // Level `b` still has requests, so it keeps its index, and `d` is appended.
    assert_eq!((pool.position("b"), pool.position("d")), (Some(B), Some(3)));
    let mut admitted = 0;
    for _ in 0..15 {
        pool.leave(Ticket { level: B, queue: 0 });
        admitted += std::iter::from_fn(|| pool.next()).count();
    }
    // The two queued requests of `b` still ran. Now `b` is empty, so `e` can take its index.
    assert_eq!((admitted, pool.running), (2, 0));
    pool.configure(&with_b_replaced_by("e"));
    assert_eq!((pool.position("e"), pool.levels.len()), (Some(B), 4));
}
