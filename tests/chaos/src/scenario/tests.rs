//! Tests of how the chaos scenarios choose the network links to cut.

use super::*;

#[test]
fn every_combination_of_cuts_occurs_once() {
    // Three servers have six one-way links, so there are 2^6 - 1 = 63 ways to cut some of them.
    let parameters = Parameters {
        kills: 1,
        cuts: 63,
        pause: Duration::ZERO,
        fault_duration: Duration::ZERO,
        power_cuts: 1,
        damages: 1,
    };
    let cuts_scenario = SCENARIOS
        .iter()
        .find(|scenario| scenario.name == "cuts")
        .unwrap();
    let steps = (cuts_scenario.steps)(&parameters);
    let cuts: std::collections::BTreeSet<Vec<(usize, usize)>> = steps
        .into_iter()
        .filter_map(|step| match step {
            Step::CutLinks(links) => Some(links),
            _ => None,
        })
        .collect();
    assert_eq!(cuts.len(), 63);
}

#[test]
fn a_sample_is_evenly_spaced() {
    for (count, expected) in [
        (0, &[][..]),
        (1, &[6]),
        (2, &[3, 6]),
        (3, &[2, 4, 6]),
        (9, &[1, 2, 3, 4, 5, 6]),
    ] {
        let taken: Vec<i32> = sample((1..=6).collect(), count).collect();
        assert_eq!(taken, expected, "{count}");
    }
}
