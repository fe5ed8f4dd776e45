//! Compares searches of a node's logs with a plain filter of the same lines, and tests the
//! searches' limits.
//!
//! Times are in seconds, which `at` formats. `namespace` takes a name, a UID and a resource
//! version. The last argument of `Search::new` is the most bytes to scan. `advance` searches until
//! its callback returns true, and returns whether work remains.

use std::fs;

use caravel_log_search::Limit;
use rand::{RngExt as _, SeedableRng as _};

use crate::Search;
use crate::testing::{Node, at, namespace, request, run_to_end};

const GIB: u64 = 1 << 30;

#[test]
fn a_search_finds_the_newest_matches_in_its_range() {
    let shop = namespace("shop", "1", 1);
    for seed in 0..4 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let node = Node::new(GIB);
        let mut logs = [const { Vec::new() }; 3];
        let mut all = Vec::new();
        for second in 0..1500 {
            let length = if second % 97 == 0 { 16_000 } else { 300 };
            let padding = "x".repeat(random.random_range(0..length));
            let line = (second, format!("{second} {padding}"));
            logs[random.random_range(0..3)].push(line.clone());
            all.push(line);
        }
        for (index, lines) in logs.iter().enumerate() {
            let pod = node.start_pod("shop", &format!("pod-{index}"));
            node.write(&pod, "main/0.log", lines);
            if index == 0 {
                // This pod's log is searched in the archive of deleted pods.
                node.delete_pod(&pod, 2000);
            }
        }
        for _ in 0..10 {
            let since = random.random_range(0..1500);
            let until = random.random_range(since..1600);
            let tail = random.random_range(1..150);
            let parameters = format!(
                "sinceTime={}&untilTime={}&tailLines={tail}&text=7 ",
                at(since),
                at(until)
            );
            let mut search = Search::new(&node.archive, &request(&shop, &parameters), GIB).unwrap();
            while search.advance(&mut || random.random_ratio(1, 50)) {}
            let (found, summary) = run_to_end(search);
            let matching = (all.iter())
                .filter(|(second, text)| (since..=until).contains(second) && text.contains("7 "));
            let matching: Vec<&str> = matching.map(|(_, text)| text.as_str()).collect();
            let expected = &matching[matching.len().saturating_sub(tail)..];
            assert!(found == expected, "seed {seed}: {parameters}");
            assert_eq!(summary.truncated.is_some(), matching.len() > tail);
        }
    }
}

#[test]
fn a_truncated_log_search_reports_where_to_resume() {
    let shop = namespace("shop", "1", 1);
    let node = Node::new(GIB);
    let pod = node.start_pod("shop", "web");
    let lines = Vec::from_iter((0..900).map(|n| (n, format!("{n:0500}"))));
    node.write(&pod, "main/0.log", &lines);

    let mut paused = Search::new(&node.archive, &request(&shop, ""), GIB).unwrap();
    assert!(paused.advance(&mut || true));
    let (found, summary) = paused.finish();
    assert_eq!(found.len(), 1);
    assert_eq!(summary.truncated.unwrap().limit, Limit::Time);

    let mut seen = std::collections::BTreeSet::new();
    let mut until = Some(at(1000));
    let mut rounds = 0;
    while let Some(time) = until {
        let request = request(&shop, &format!("untilTime={time}"));
        let (found, summary) = run_to_end(Search::new(&node.archive, &request, 150_000).unwrap());
        assert!(summary.scanned_bytes < 150_000 + (64 << 10));
        let truncated = summary.truncated;
        assert!(truncated.is_none_or(|cut| cut.limit == Limit::ScannedBytes && cut.until < time));
        seen.extend(found);
        until = truncated.map(|cut| cut.until);
        rounds += 1;
    }
    assert!(rounds > 1);
    assert_eq!(seen.len(), 900);
}

#[test]
fn a_search_tolerates_rotated_archived_and_corrupt_files() {
    let shop = namespace("shop", "1", 1);
    let node = Node::new(GIB);
    let [rotated, deleted, damaged] = ["rotated", "deleted", "damaged"].map(|name| {
        let pod = node.start_pod("shop", name);
        node.write(&pod, "main/0.log", &[(1, name)]);
        pod
    });
    let log = node.directory(&damaged).join("main/0.log");
    let mut bytes = b"\n\nnot a line\n".to_vec();
    bytes.extend(fs::read(&log).unwrap());
    bytes.extend([0xff; 200_000]);
    bytes.extend(b"\n1970-01-01T00:00:02Z stdout F unfinished");
    fs::write(&log, bytes).unwrap();
    // The search must not follow a symlink to another namespace's log.
    let other = node.start_pod("other", "other");
    node.write(&other, "main/0.log", &[(1, "another tenant's")]);
    let link = node.directory(&damaged).join("main/1.log");
    std::os::unix::fs::symlink(node.directory(&other).join("main/0.log"), link).unwrap();

    let search = Search::new(&node.archive, &request(&shop, ""), GIB).unwrap();
    let log = node.directory(&rotated).join("main/0.log");
    fs::rename(&log, log.with_extension("log.1")).unwrap();
    node.write(&rotated, "main/0.log", &[(5, "after the search began")]);
    node.delete_pod(&deleted, 5);
    let mut found = run_to_end(search).0;
    found.sort();
    assert_eq!(found, ["damaged", "deleted", "rotated"]);
    assert_eq!(node.search(&shop, "pod=deleted"), ["deleted"]);
    assert_eq!(node.search(&shop, "container=sidecar"), [""; 0]);
}
