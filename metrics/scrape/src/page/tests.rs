//! Tests how a scrape's response is decompressed, and how the relabelings and limits of a
//! ServiceMonitor or PodMonitor apply to it.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};

use super::*;
use crate::wire::{Limits, Relabeling};

fn uncompressed(text: &str) -> Response {
    Response {
        content_type: None,
        body: text.to_owned().into(),
        is_gzip: false,
        is_complete: true,
    }
}

/// Parses a response of the pod `web`. Returns the error, or else the series that are kept, sorted
/// and without quotes. Each series is directly followed by its value, as in `x{c=a}1`. `monitored`
/// has the settings of the monitor that selects the pod, if there is one.
fn outcome(monitored: Option<&Monitored>, response: &Response) -> String {
    let origin = Origin {
        // The pod's namespace, node and name.
        owner: &["shop", "n1", "web"].map(String::from),
        has_services: true,
        monitored,
    };
    let is_past_deadline = || false;
    match samples(response, &origin, is_past_deadline) {
        Ok(samples) => {
            let lines = samples.iter();
            let mut lines =
                Vec::from_iter(lines.map(|(name, sample)| format!("{name}{}", sample.value)));
            lines.sort();
            lines.join(" ").replace('"', "")
        }
        Err(BadPage(why)) => why,
    }
}

/// Builds a monitor with one relabeling rule. `rule` has five words: the action, the source label,
/// the regex, the target label and the replacement. `-` fills a field that the action ignores.
fn monitor(rule: &str) -> Monitored {
    let words = Vec::from_iter(rule.split(' '));
    let [action, source_label, regex, target_label, replacement] = words[..] else {
        panic!("not five words: {rule}");
    };
    let relabelings = vec![Relabeling {
        action: action.into(),
        source_labels: vec![source_label.into()],
        separator: ";".into(),
        regex: regex.into(),
        target_label: target_label.into(),
        replacement: replacement.into(),
        modulus: 1000,
    }];
    Monitored {
        relabelings,
        ..Monitored::default()
    }
}

#[test]
fn relabeling_actions() {
    let page = uncompressed("x{c=\"a\"} 1\nx{c=\"aB\"} 2\n");
    for (rule, expected) in [
        ("keep c a - -", "x{c=a}1"),
        // The case of an action does not matter.
        ("Drop c a - -", "x{c=aB}2"),
        ("keepequal c - c -", "x{c=a}1 x{c=aB}2"),
        ("dropequal c - c -", ""),
        ("replace c a(.) __name__ y_$1", "x{c=a}1 y_B{c=aB}2"),
        ("replace pod (.*) p $1", "x{c=a,p=web}1 x{c=aB,p=web}2"),
        // Characters that are invalid in a name become underscores.
        ("replace c a(.) __name__ y{$1}+z", "x{c=a}1 y_B__z{c=aB}2"),
        ("replace c a(.*) ${1} v", "x{B=v,c=aB}2 x{c=a}1"),
        ("lowercase c - c -", "x{c=a}1 x{c=ab}2"),
        ("uppercase c - c -", "x{c=A}1 x{c=AB}2"),
        ("labelmap - c - d.e", "x{c=a,d_e=a}1 x{c=aB,d_e=aB}2"),
        ("labelkeep - c|__name__ - -", "x{c=a}1 x{c=aB}2"),
        // Without `c`, the two series are the same, and only the first is kept.
        ("labeldrop - c - -", "x1"),
        // The last 8 bytes of the MD5 sum of "web" are 0xc2c984033e06189d, or 669 modulo 1000.
        ("hashmod pod - c -", "x{c=669}1"),
        // A rule may not change the labels that identify the pod.
        (
            "labelmap - c - pod",
            "line 1: metricRelabelings: changing the label pod is not supported",
        ),
        ("shuffle c - d -", "action: \"shuffle\" is not supported"),
    ] {
        assert_eq!(outcome(Some(&monitor(rule)), &page), expected, "{rule}");
    }
}

#[test]
fn a_label_that_conflicts_with_a_target_label_is_renamed_unless_honor_labels_is_set() {
    let mut monitored = Monitored {
        labels: [("job".into(), "j".into())].into(),
        ..Monitored::default()
    };
    let page = uncompressed("x{job=\"own\"} 1\ny{job=\"\"} 2\n");
    let exported = "x{exported_job=own,job=j}1 y{job=j}2";
    assert_eq!(outcome(Some(&monitored), &page), exported);
    // Now the page's value of `job` wins. The empty value removes the label from `y`.
    monitored.honor_labels = true;
    assert_eq!(outcome(Some(&monitored), &page), "x{job=own}1 y2");
    // Without a monitor, `service` is still a target label, because a Service selects the pod.
    // The page already has `exported_service`, so the prefix is added twice.
    assert_eq!(
        outcome(
            None,
            &uncompressed("x{service=\"a\",exported_service=\"b\"} 1\n")
        ),
        "x{exported_exported_service=a,exported_service=b}1"
    );
}

#[test]
fn limits_count_only_the_series_that_relabeling_keeps() {
    let many =
        String::from_iter((0..=MAX_SERIES).map(|index| format!("noise{{n=\"{index}\"}} 1\n")));
    let long = "v".repeat(20_000);
    let page = uncompressed(&format!("{many}noise{{n=\"{long}\"}} 1\nx 1\n"));
    let mut monitored = monitor("keep __name__ x - -");
    monitored.sample_limit = 1;
    assert_eq!(outcome(Some(&monitored), &page), "x1");
    assert!(outcome(None, &page).ends_with("more than 10000 series"));
    let two_series = uncompressed("x 1\nx{a=\"b\"} 1\n");
    assert!(outcome(Some(&monitored), &two_series).starts_with("sample limit exceeded"));

    let page = uncompressed("x{long_label=\"value\"} 1\n");
    let unlimited = || Limits {
        labels: 0,
        name_length: 0,
        value_length: 0,
        body_bytes: 0,
    };
    for (limits, expected) in [
        // The page just fits these limits. Its series has 4 labels, because `__name__`, `namespace`
        // and `pod` count too. Each later row lowers one limit by 1, and 0 means no limit.
        (
            Limits {
                labels: 4,
                name_length: 10,
                value_length: 5,
                body_bytes: 25,
            },
            "x{long_label=value}1",
        ),
        (
            Limits {
                labels: 3,
                ..unlimited()
            },
            "line 1: labelLimit exceeded: x has 4",
        ),
        (
            Limits {
                name_length: 9,
                ..unlimited()
            },
            "line 1: labelNameLengthLimit exceeded",
        ),
        (
            Limits {
                value_length: 4,
                ..unlimited()
            },
            "line 1: labelValueLengthLimit exceeded",
        ),
        (
            Limits {
                body_bytes: 24,
                ..unlimited()
            },
            "bodySizeLimit exceeded",
        ),
    ] {
        monitored.limits = Some(limits);
        let found = outcome(Some(&monitored), &page);
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn slow_relabeling_is_aborted() {
    let origin = Origin {
        owner: &Default::default(),
        has_services: false,
        monitored: Some(&Monitored::default()),
    };
    let is_past_deadline = || true;
    let BadPage(why) = samples(&uncompressed("x 1\n"), &origin, is_past_deadline).unwrap_err();
    assert!(why.contains("too long"), "{why}");
}

#[test]
fn decompression_is_bounded() {
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    // A gzip stream may consist of several concatenated members.
    let two_members = [gzip(b"x 1\n"), gzip(b"y 2")].concat();
    for (body, expected) in [
        (two_members.clone(), "x1 y2"),
        (
            two_members[..two_members.len() - 3].to_vec(),
            "cannot decompress",
        ),
        (
            gzip(&vec![b'\n'; 1 << 20]).repeat(1000),
            "more than 16 MiB once decompressed",
        ),
    ] {
        let response = Response {
            body: body.into(),
            is_gzip: true,
            is_complete: false,
            content_type: None,
        };
        let found = outcome(None, &response);
        assert!(found.starts_with(expected), "{found}");
    }
}
