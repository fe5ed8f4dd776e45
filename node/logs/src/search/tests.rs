//! Compares searches of a node's logs with a plain filter of the same lines, and tests the
//! searches' limits. Times are seconds since 1970, which `at` converts to timestamps.

use std::fs;

use caravel_log_search::Limit;
use caravel_log_search::wire::Namespace;
use rand::{RngExt as _, SeedableRng as _};

use crate::Search;
use crate::testing::{Node, at, namespace, request, run_to_end};

const MAX_ARCHIVE_BYTES: u64 = 1 << 30;
/// A limit on scanned bytes that no search here reaches.
const LARGE_SCAN_LIMIT: u64 = 1 << 30;

fn shop() -> Namespace {
    let (uid, revision) = ("1", 1);
    namespace("shop", uid, revision)
}

#[test]
fn a_search_finds_the_newest_matches_in_its_range() {
    /// Each line is its time, a space and padding. So this matches the times that end with a 7.
    const PATTERN: &str = "7 ";
    let shop = shop();
    for seed in 0..4 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let node = Node::new(MAX_ARCHIVE_BYTES);
        // Write one line per second, each to the log of one of three pods.
        let mut logs = [const { Vec::new() }; 3];
        let mut all_lines = Vec::new();
        for second in 0..1500 {
            let max_padding = if second % 97 == 0 { 16_000 } else { 300 };
            let padding = "x".repeat(random.random_range(0..max_padding));
            let line = (second, format!("{second} {padding}"));
            logs[random.random_range(0..3)].push(line.clone());
            all_lines.push(line);
        }
        for (index, lines) in logs.iter().enumerate() {
            let pod = node.start_pod("shop", &format!("pod-{index}"));
            node.write(&pod, "main/0.log", lines);
            if index == 0 {
                // This pod's log is searched in the archive of deleted pods.
                let deleted_at = 2000;
                node.delete_pod(&pod, deleted_at);
            }
        }
        for _ in 0..10 {
            let since = random.random_range(0..1500);
            let until = random.random_range(since..1600);
            let tail = random.random_range(1..150);
            let parameters = format!(
                "sinceTime={}&untilTime={}&tailLines={tail}&text={PATTERN}",
                at(since),
                at(until)
            );
            let mut search = Search::new(
                &node.archive,
                &request(&shop, &parameters),
                LARGE_SCAN_LIMIT,
            )
            .unwrap();
            // Pause and resume the search at random lines, until no work remains.
            let mut should_pause = || random.random_ratio(1, 50);
            while search.advance(&mut should_pause) {}
            let (found, summary) = run_to_end(search);
            let matching: Vec<&str> = all_lines
                .iter()
                .filter(|(second, text)| (since..=until).contains(second) && text.contains(PATTERN))
                .map(|(_, text)| text.as_str())
                .collect();
            let expected = &matching[matching.len().saturating_sub(tail)..];
            assert!(found == expected, "seed {seed}: {parameters}");
            assert_eq!(summary.truncated.is_some(), matching.len() > tail);
        }
    }
}

#[test]
fn a_truncated_log_search_reports_where_to_resume() {
    /// About a third of the log, which has 900 lines of 500 bytes.
    const SMALL_SCAN_LIMIT: u64 = 150_000;
    const ALLOWED_OVERSHOOT: u64 = 64 << 10;
    let shop = shop();
    let node = Node::new(MAX_ARCHIVE_BYTES);
    let pod = node.start_pod("shop", "web");
    let lines = Vec::from_iter((0..900).map(|n| (n, format!("{n:0500}"))));
    node.write(&pod, "main/0.log", &lines);

    // A search that is finished early reports the time limit.
    let mut paused = Search::new(&node.archive, &request(&shop, ""), LARGE_SCAN_LIMIT).unwrap();
    let mut pause_after_first_line = || true;
    let has_more_work = paused.advance(&mut pause_after_first_line);
    assert!(has_more_work);
    let (found, summary) = paused.finish();
    assert_eq!(found.len(), 1);
    assert_eq!(summary.truncated.unwrap().limit, Limit::Time);

    // Searches that each resume where the previous one was truncated find every line.
    let mut seen = std::collections::BTreeSet::new();
    let mut until = Some(at(1000));
    let mut rounds = 0;
    while let Some(time) = until {
        let resumed = request(&shop, &format!("untilTime={time}"));
        let search = Search::new(&node.archive, &resumed, SMALL_SCAN_LIMIT).unwrap();
        let (found, summary) = run_to_end(search);
        assert!(summary.scanned_bytes < SMALL_SCAN_LIMIT + ALLOWED_OVERSHOOT);
        if let Some(truncation) = summary.truncated {
            assert_eq!(truncation.limit, Limit::ScannedBytes);
            assert!(truncation.until < time);
        }
        seen.extend(found);
        until = summary.truncated.map(|truncation| truncation.until);
        rounds += 1;
    }
    assert!(rounds > 1);
    assert_eq!(seen.len(), 900);
}

#[test]
fn a_search_tolerates_rotated_archived_and_corrupt_files() {
    let shop = shop();
    let node = Node::new(MAX_ARCHIVE_BYTES);
    let [rotated, deleted, damaged] = ["rotated", "deleted", "damaged"].map(|name| {
        let pod = node.start_pod("shop", name);
        node.write(&pod, "main/0.log", &[(1, name)]);
        pod
    });
    // Surround the valid line with junk and an unfinished line.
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

    let search = Search::new(&node.archive, &request(&shop, ""), LARGE_SCAN_LIMIT).unwrap();
    // The search has listed its files. Now rotate one of them, and move another to the archive.
    let log = node.directory(&rotated).join("main/0.log");
    fs::rename(&log, log.with_extension("log.1")).unwrap();
    node.write(&rotated, "main/0.log", &[(5, "after the search began")]);
    let deleted_at = 5;
    node.delete_pod(&deleted, deleted_at);
    let (mut found, _) = run_to_end(search);
    found.sort();
    assert_eq!(found, ["damaged", "deleted", "rotated"]);
    assert_eq!(node.search(&shop, "pod=deleted"), ["deleted"]);
    assert!(node.search(&shop, "container=sidecar").is_empty());
}
