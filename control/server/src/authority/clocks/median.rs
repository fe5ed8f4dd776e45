//! Decides what time it is from the servers' clocks, without any I/O.
//!
//! Each server reports two times. Its *wall clock* is whatever its machine shows. Its *signing
//! time*, with which it dates certificates, is the latest time that it has seen. If a wall clock is
//! set back from 17:00 to 09:00, the signing time continues from 17:00.
//!
//! Two times *agree* if they differ by at most a minute. A wall clock is *not set* if it shows an
//! impossibly early date, as it does on a machine without a real-time clock.

use caravel_api::clock::{agree, distance};
use caravel_auth::signing_time::is_impossible;
use std::time::SystemTime;

/// The two times of one server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    pub wall_clock: SystemTime,
    pub signing_time: SystemTime,
}

/// Returns the time that this server is to use: the median of the wall clocks that are set, or its
/// own wall clock if that agrees with the median. If none is set, returns the latest signing time.
///
/// With an even number of clocks, the median is whichever of the middle two is nearer to
/// `previous_result`, the time that this server has used until now.
///
/// ```text
/// own     peers          previous   result
/// 17:00   09:00, 09:00   09:00      09:00    one clock jumped, and is overruled
/// 17:00   09:00          09:00      09:00    of two clocks, the one that did not jump wins
/// 09:00   17:00, 17:00   09:00      17:00    the majority jumped, and is followed
/// ```
pub(super) fn choose_time(own: Clock, peers: &[Clock], previous_result: SystemTime) -> SystemTime {
    let all = || peers.iter().chain([&own]);
    let mut times: Vec<SystemTime> = all().map(|clock| clock.wall_clock).collect();
    times.retain(|time| !is_impossible(*time));
    times.sort();
    let half = times.len() / 2;
    let middle: &[SystemTime] = match times.len() {
        0 => &[],
        count if count.is_multiple_of(2) => &times[half - 1..=half],
        _ => &times[half..=half],
    };
    let nearest = middle
        .iter()
        .min_by_key(|time| distance(**time, previous_result));
    match nearest {
        Some(time) if agree(*time, own.wall_clock) => own.wall_clock,
        Some(time) => *time,
        // No wall clock is set. Ignore the signing times that agree with this server's, or the
        // servers would drift ahead by adopting each other's measurement errors.
        None => all()
            .map(|clock| clock.signing_time)
            .filter(|signing_time| !agree(*signing_time, own.signing_time))
            .fold(own.signing_time, SystemTime::max),
    }
}

/// Whether this server may set its signing time back to `time`, after a wrong wall clock has pushed
/// it into the future. A peer confirms `time` if both of its times agree with it. The confirming
/// peers must be a majority of all `servers`: with three servers, both peers must confirm.
pub(super) fn is_confirmed(time: SystemTime, peers: &[Clock], servers: usize) -> bool {
    let confirms =
        |clock: &&Clock| agree(clock.wall_clock, time) && agree(clock.signing_time, time);
    peers.iter().filter(confirms).count() > servers / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Times in these tests are days since 1970. This day is in 2031, and day 1 stands for a clock
    /// that is not set.
    const TODAY: u64 = 22_500;

    fn day(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400)
    }

    fn clock((wall_clock, signing_time): (u64, u64)) -> Clock {
        let (wall_clock, signing_time) = (day(wall_clock), day(signing_time));
        Clock {
            wall_clock,
            signing_time,
        }
    }

    #[test]
    fn one_wrong_clock_is_overruled_but_a_jump_of_the_majority_is_followed() {
        let (later, earlier) = (TODAY + 2000, TODAY - 3);
        // `own` and `peers` are the wall clocks. Every server has used `TODAY` until now.
        for (name, own, peers, expected) in [
            ("alone", later, &[][..], later),
            ("alone and not set", 1, &[], TODAY),
            ("own jumped ahead", later, &[TODAY, TODAY], TODAY),
            ("own went back", earlier, &[TODAY, TODAY], TODAY),
            ("a peer jumped", TODAY, &[later, TODAY], TODAY),
            ("all jumped", later, &[later, later], later),
            ("the others jumped", TODAY, &[later, later], later),
            ("all differ", later, &[earlier, TODAY], TODAY),
            ("one of two jumped", later, &[TODAY], TODAY),
            ("the other of two jumped", TODAY, &[later], TODAY),
            ("both of two jumped", later, &[later], later),
            ("only one is set", 1, &[1, later], later),
            ("two of five", later, &[later, TODAY, TODAY, TODAY], TODAY),
        ] {
            let peers = Vec::from_iter(peers.iter().map(|wall_clock| clock((*wall_clock, TODAY))));
            let found = choose_time(clock((own, TODAY)), &peers, day(TODAY));
            assert_eq!(found, day(expected), "{name}");
        }
    }

    #[test]
    fn if_no_clock_is_set_the_latest_time_seen_by_any_server_is_used() {
        let peers = [(1, TODAY), (1, TODAY - 90)].map(clock);
        let own = clock((1, TODAY - 30));
        assert_eq!(choose_time(own, &peers, own.signing_time), day(TODAY));
    }

    #[test]
    fn a_later_time_is_forgotten_only_if_a_majority_never_saw_it() {
        // Each peer is `(wall_clock, signing_time)`.
        for (peers, confirmed) in [
            (&[(TODAY, TODAY), (TODAY, TODAY)][..], true),
            (&[(TODAY, TODAY), (TODAY, TODAY + 9)], false),
            (&[(TODAY, TODAY), (1, TODAY)], false),
            (&[(TODAY, TODAY)], false),
        ] {
            let clocks = Vec::from_iter(peers.iter().copied().map(clock));
            assert_eq!(is_confirmed(day(TODAY), &clocks, 3), confirmed, "{peers:?}");
        }
    }
}
