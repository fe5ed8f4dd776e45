//! Tests the parser's limits with *pages* (responses of a metrics endpoint) that are built to be
//! expensive to parse, or to inject text into a query.

use prost::encoding::encode_varint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::{is_label_name, is_metric_name};

/// The `is_complete` argument of `parse`.
const COMPLETE: bool = true;
const MANY_SERIES: usize = 10_000;
const FEW_SERIES: usize = 9;

// The protobuf field numbers of `MetricFamily`, `Metric`, `LabelPair` and `Histogram`.
const FAMILY_NAME: u8 = 1;
const FAMILY_METRIC: u8 = 4;
const METRIC_LABEL: u8 = 1;
const METRIC_GAUGE: u8 = 2;
const METRIC_HISTOGRAM: u8 = 7;
const LABEL_NAME: u8 = 1;
const LABEL_VALUE: u8 = 2;
const HISTOGRAM_BUCKET: u8 = 3;

/// Prefixes `bytes` with their length.
fn delimited(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(bytes.len() as u64, &mut out);
    [&out, bytes].concat()
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [vec![number << 3 | 2], delimited(bytes)].concat()
}

/// Encodes a protobuf `MetricFamily` that has one `Metric`. `samples` are the encoded fields that
/// follow the metric's labels.
fn page(name: &str, labels: &[(String, String)], samples: &[u8]) -> Vec<u8> {
    let label = |(name, value): &(String, String)| {
        field(
            METRIC_LABEL,
            &[
                field(LABEL_NAME, name.as_bytes()),
                field(LABEL_VALUE, value.as_bytes()),
            ]
            .concat(),
        )
    };
    let labels: Vec<u8> = labels.iter().flat_map(label).collect();
    let metric = field(FAMILY_METRIC, &[&labels, samples].concat());
    delimited(&[field(FAMILY_NAME, name.as_bytes()), metric].concat())
}

/// Encodes the `histogram` field of a `Metric`, with `count` buckets.
fn buckets(count: u32) -> Vec<u8> {
    // 0x11 is the tag of the bucket's `upper_bound`, a double.
    let bucket = |index: u32| {
        field(
            HISTOGRAM_BUCKET,
            &[&[0x11][..], &f64::from(index).to_le_bytes()].concat(),
        )
    };
    field(
        METRIC_HISTOGRAM,
        &(0..count).flat_map(bucket).collect::<Vec<u8>>(),
    )
}

/// Returns `count` labels whose values have `size` bytes each.
fn labels(count: usize, size: usize) -> Vec<(String, String)> {
    (0..count)
        .map(|index| (format!("l{index}"), "x".repeat(size)))
        .collect()
}

#[test]
fn scrapes_that_exceed_name_and_label_limits_are_rejected() {
    // An empty `gauge` field of a `Metric`, which counts as one sample.
    let gauge = field(METRIC_GAUGE, &[]);
    // The limit is 8 MiB for the series that are kept, and 32 MiB for all that are parsed.
    let parse_limit_error = "more than 32 MiB of names and labels";
    let repeated_label = vec![("pod".to_owned(), "a".to_owned()); 1000];
    for (body, expected) in [
        (
            page("wide", &labels(10, 4000), &buckets(2500)),
            "more than 8 MiB of names and labels",
        ),
        (
            page("repeated", &labels(10, 4000), &gauge.repeat(100_000)),
            parse_limit_error,
        ),
        (
            page("empty", &labels(1000, 0), &gauge.repeat(100_000)),
            parse_limit_error,
        ),
        (
            page("many", &labels(2000, 1), &gauge),
            "a series has more than 1024 labels",
        ),
        (
            page("twice", &repeated_label, &gauge),
            "series twice has a label twice",
        ),
        (
            page(&"n".repeat(5000), &[], &gauge),
            "a name of more than 4096 bytes",
        ),
    ] {
        let BadPage(why) = parse(Format::Protobuf, &body, COMPLETE, MANY_SERIES).unwrap_err();
        assert!(why.starts_with(expected), "{why}");
    }
    let text = format!("x{{{}}} 1\n", "a=\"\",".repeat(2000));
    let BadPage(why) = parse(Format::Text, text.as_bytes(), COMPLETE, FEW_SERIES).unwrap_err();
    assert_eq!(why, "line 1: a series has more than 1024 labels");
    let BadPage(why) = parse(
        Format::Text,
        "x".repeat(100_000).as_bytes(),
        COMPLETE,
        FEW_SERIES,
    )
    .unwrap_err();
    assert_eq!(why.len(), MAX_ERROR_BYTES);
}

#[test]
fn an_accepted_page_is_within_the_size_limit_and_has_only_valid_names() {
    let mut accepted = 0;
    for seed in 0..60 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut text = || -> String {
            let alphabet: Vec<char> = "ab1_:.{}()\"=+ \\\né".chars().collect();
            (0..8)
                .map(|_| alphabet[random.random_range(0..alphabet.len())])
                .collect()
        };
        let (name, label) = (text(), (text(), text()));
        let mut labels = labels(random.random_range(0..10), random.random_range(1..4000));
        labels.push(label);
        let body = page(&name, &labels, &buckets(random.random_range(0..1000)));
        let Ok(samples) = parse(Format::Protobuf, &body, COMPLETE, MANY_SERIES) else {
            continue;
        };
        accepted += 1;
        assert!(
            samples.keys().map(Series::size).sum::<usize>() <= MAX_KEPT_BYTES,
            "seed {seed}"
        );
        for series in samples.keys().take(3) {
            assert!(is_metric_name(series.name()), "seed {seed}: {series}");
            assert!(
                series.labels().all(|(label, _)| is_label_name(label)),
                "seed {seed}"
            );
        }
    }
    assert!((20..60).contains(&accepted), "{accepted}");
}
