//! Tests on a small pool, with the levels `a` (10 of 20 shares, lends half), `b` (8, lends nothing) and `c` (2, no queues).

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

/// Sends `count` requests of a flow, and returns the results as `runs/waits/refused`.
fn send(pool: &mut SeatPool<u64>, level: usize, flow: u64, count: usize) -> String {
    let (mut runs, mut waits, mut refused) = (0, 0, 0);
    for _ in 0..count {
        match pool.arrive(level, flow, false) {
            Arrival::Runs(_) => runs += 1,
            Arrival::Waits(place) => {
                pool.wait(place, flow);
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
        // 20 seats less the 8 that b keeps and the 2 that c keeps; then two queues of three.
        (A, "10/6/4"),
        // What b has, and the half that a lends: 20 - 5 - 2; then one queue of two.
        (B, "13/2/5"),
        (C, "7/0/13"),
    ] {
        let mut pool = SeatPool::new(SMALL, 20);
        assert_eq!(send(&mut pool, level, 7, 20), want, "level {level}");
    }
}

#[test]
fn reserved_seats_are_available_under_any_load() {
    let mut pool = SeatPool::new(SMALL, 20);
    assert_eq!(send(&mut pool, B, 1, 20), "13/2/5");
    assert_eq!(send(&mut pool, A, 1, 6), "5/1/0", "a keeps half of its ten");
    assert_eq!(send(&mut pool, C, 1, 3), "2/0/1");
    assert_eq!(pool.running, 20, "never more than there are");
}

#[test]
fn the_level_that_uses_the_least_of_its_share_is_next() {
    let mut pool = SeatPool::new(SMALL, 20);
    assert_eq!(send(&mut pool, B, 1, 20), "13/2/5");
    assert_eq!(send(&mut pool, A, 2, 8), "5/3/0");
    // b has 13 of 8, a has 5 of 10: the seat that b frees is a's.
    pool.leave(Ticket { level: B, queue: 0 });
    let (place, flow) = pool.next().unwrap();
    assert_eq!((place.level, flow), (A, 2));
    assert_eq!(pool.next(), None);
}

#[test]
fn a_flood_does_not_close_the_level_to_others() {
    let mut pool = SeatPool::new(SMALL, 20);
    assert_eq!(send(&mut pool, A, 7, 1000), "10/6/984");
    let quiet = (0..200)
        .find(|flow| hand(*flow, 8, 2).all(|queue| !hand(7, 8, 2).any(|other| other == queue)))
        .unwrap();
    assert_eq!(send(&mut pool, A, quiet, 1), "0/1/0");
    // One seat comes free: the quiet flow runs before all that the flood has waiting.
    pool.leave(Ticket {
        level: A,
        queue: hand(7, 8, 2).next().unwrap(),
    });
    assert_eq!(pool.next().map(|(_, flow)| flow), Some(quiet));
}

#[test]
fn a_cancelled_request_is_not_dispatched() {
    let mut pool = SeatPool::new(SMALL, 20);
    send(&mut pool, B, 1, 13);
    let Arrival::Waits(place) = pool.arrive(B, 1, false) else {
        panic!("no seat is free");
    };
    pool.wait(place, 42);
    assert!(!pool.give_up(place, |who| *who == 41));
    assert!(pool.give_up(place, |who| *who == 42));
    pool.leave(place);
    assert_eq!(pool.next(), None);
    assert_eq!(send(&mut pool, B, 1, 1), "1/0/0");
}

#[test]
fn further_pages_of_a_list_are_queued_when_new_requests_are_refused() {
    let mut pool = SeatPool::new(SMALL, 20);
    assert_eq!(send(&mut pool, B, 1, 20), "13/2/5");
    for _ in 0..2 {
        let Arrival::Waits(place) = pool.arrive(B, 1, true) else {
            panic!("a further page was not queued");
        };
        pool.wait(place, 1);
    }
    let refused = Arrival::Refused(Refused::QueueFull);
    assert_eq!(pool.arrive(B, 1, true), refused);
}

#[test]
fn hands_are_distinct_queues() {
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
fn seats_are_never_exceeded_whatever_comes() {
    let defaults = crate::filters::flow::config::Config::new(Vec::new(), Vec::new()).levels;
    let (mut pool, levels) = (SeatPool::new(&defaults, 600), defaults.len());
    let mut inside: Vec<Ticket> = Vec::new();
    let mut random = 88_172_645_463_325_252_u64;
    for _ in 0..50_000 {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let level = usize::try_from(random % levels as u64).unwrap();
        if random % 100 < 55 {
            match pool.arrive(level, random >> 32, random.is_multiple_of(7)) {
                Arrival::Runs(place) => inside.push(place),
                Arrival::Waits(place) => pool.wait(place, random),
                Arrival::Refused(_) => {}
            }
        } else if !inside.is_empty() {
            let at = usize::try_from(random >> 20).unwrap() % inside.len();
            pool.leave(inside.swap_remove(at));
            while let Some((place, _)) = pool.next() {
                inside.push(place);
            }
        }
        assert!(inside.len() <= 600);
        assert_eq!(pool.running, inside.len());
    }
}

#[test]
fn a_level_borrows_no_more_than_its_limit() {
    let mut levels = SMALL.to_vec();
    levels[B].borrowing_percent = Some(25);
    assert_eq!(send(&mut SeatPool::new(&levels, 20), B, 7, 20), "10/2/8");
}

#[test]
fn a_removed_level_drains_and_then_gives_up_its_position() {
    let mut pool = SeatPool::new(SMALL, 20);
    assert_eq!(send(&mut pool, B, 7, 15), "13/2/0");
    let named = |name: &'static str| {
        [
            SMALL[A].clone(),
            Level {
                name: name.into(),
                ..SMALL[C].clone()
            },
            SMALL[C].clone(),
        ]
    };
    pool.configure(&named("d"));
    assert_eq!((pool.position("b"), pool.position("d")), (Some(B), Some(3)));
    let mut admitted = 0;
    for _ in 0..15 {
        pool.leave(Ticket { level: B, queue: 0 });
        admitted += std::iter::from_fn(|| pool.next()).count();
    }
    assert_eq!((admitted, pool.running), (2, 0));
    pool.configure(&named("e"));
    assert_eq!((pool.position("e"), pool.levels.len()), (Some(B), 4));
}
