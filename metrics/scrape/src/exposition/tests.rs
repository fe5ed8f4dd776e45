//! Tests the parser with valid and invalid *pages* (responses of a pod's metrics endpoint).

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const MAX_SERIES: usize = 5;
/// HTTP framing proves that the body is complete.
const COMPLETE: bool = true;
const MAYBE_TRUNCATED: bool = false;

/// Parses a page. Returns the series, sorted and one per line, or the error after a `!`.
fn parsed_lines(format: Format, body: &[u8], is_complete: bool) -> String {
    match parse(format, body, is_complete, MAX_SERIES) {
        Ok(samples) => {
            let mut lines: Vec<String> = samples
                .iter()
                .map(|(series, sample)| format!("{series} {}", sample.value))
                .collect();
            lines.sort();
            lines.join("\n")
        }
        Err(BadPage(what)) => format!("! {what}"),
    }
}

#[test]
fn text() {
    for (page, expected) in [
        ("", ""),
        // Comments, a trailing comma, an empty label and the timestamp are dropped.
        (
            "# HELP a help\n# TYPE a counter\na{x=\"1\", y=\"\",} 3 1700000000000\n\n  b 1e3",
            "a{x=\"1\"} 3\nb 1000",
        ),
        // An unknown escape, here `\d`, keeps its backslash.
        (
            "a{p=\"C:\\\\x\\n\\\"\\d\"} +Inf\nb NaN\n",
            "a{p=\"C:\\\\x\\n\\\"\\\\d\"} inf\nb NaN",
        ),
        // Of a repeated series, the first sample is kept.
        ("a 1\na 1\n", "a 1"),
        ("a 1\nb 3\na 2\n", "a 1\nb 3"),
        // With timestamps the newest is kept, and a sample without one counts as the newest.
        ("a 1 20\na 2 30\na 3 10\nb 1 20\nb 2\n", "a 2\nb 2"),
        // Blanks between tokens are allowed, and so is a raw newline in a label's value.
        ("a \t{ b = \"c\nd\" }-1\t \n", "a{b=\"c\\nd\"} -1"),
        // In quoted names, dots become underscores.
        ("{\"a.b\",\"c.d\"=\"é\"} 1\n", "a_b{c_d=\"é\"} 1"),
        ("a{\"b\"} 1\n", "! line 1: expected =\" after label b"),
        // The scraper sets `pod` itself, so the page's label gets `exported_` until it is unique.
        (
            "a{pod=\"p\",exported_pod=\"q\"} 1\n",
            "a{exported_exported_pod=\"p\",exported_pod=\"q\"} 1",
        ),
        (
            "a 1\nb 1\nc 1\nd 1\ne 1\nf 1\n",
            "! line 6: more than 5 series",
        ),
        (
            "<html>\n",
            "! line 1: expected the name of a metric at \"<html>\"",
        ),
        ("a\n", "! line 1: expected the value of a at \"\""),
        (
            "a 1e999\n",
            "! line 1: expected the value of a at \"1e999\"",
        ),
        ("a 0x1\n", "! line 1: expected the value of a at \"0x1\""),
        (
            "a 1 2 3\n",
            "! line 1: expected a timestamp or the end of the line after the value of a, not \"2\"",
        ),
        (
            "a{b=\"c} 1\n",
            "! line 1: the value of label b has no closing quote",
        ),
        // The comma between labels may be missing.
        ("a{b=\"c\" d=\"e\"} 1\n", "a{b=\"c\",d=\"e\"} 1"),
        (
            "a{__name__=\"b\"} 1\n",
            "! line 1: label __name__ is reserved",
        ),
        (
            "a{b=\"1\",b=\"2\"} 1\n",
            "! line 1: series a has a label twice",
        ),
    ] {
        assert_eq!(
            parsed_lines(Format::Text, page.as_bytes(), COMPLETE),
            expected,
            "{page}"
        );
    }
    let truncated = parsed_lines(Format::Text, b"a 12\nb 34", MAYBE_TRUNCATED);
    assert_eq!(truncated, "! line 2: the response is truncated");
    let binary = parsed_lines(Format::Text, b"# \xff\na{b=\"\xff\"} 1\n", COMPLETE);
    assert_eq!(binary, "! line 2: the value of label b is not valid UTF-8");
}

#[test]
fn open_metrics() {
    for (page, expected) in [
        // Exemplars, which follow a `#`, are dropped.
        (
            "# TYPE a counter\na_total 5 1700000000.5 # {trace=\"x\"} 1 1700000000\nb 1 # {} 2\n# EOF\n",
            "a_total 5\nb 1",
        ),
        ("a 1\n", "! the response is truncated: it has no # EOF"),
        ("", ""),
        ("# EOF\na 1\n", "! line 2: unexpected data after # EOF"),
        (
            "a 1 x\n# EOF\n",
            "! line 1: expected a timestamp or the end of the line after the value of a, not \"x\"",
        ),
    ] {
        assert_eq!(
            parsed_lines(Format::OpenMetrics, page.as_bytes(), COMPLETE),
            expected,
            "{page}"
        );
    }
}

#[test]
fn a_series_has_the_type_of_its_family() {
    // The columns are the text after `# TYPE`, the series that follows it, and the series' type
    // (empty if unknown).
    for (declaration, series, expected) in [
        ("a counter", "a", "counter"),
        ("a counter", "a_total", "counter"),
        ("a counter", "a_created", ""),
        ("a_total gauge", "a_total", "gauge"),
        ("a gauge", "a_count", ""),
        ("a histogram", "a_count", "histogram"),
        ("a histogram\n# TYPE a_sum gauge", "a_sum", "gauge"),
        ("a histogram\n# TYPE b gauge", "a_bucket", "histogram"),
        ("a gaugehistogram", "a_bucket", "gauge"),
        ("a summary", "a_sum", "summary"),
        ("\"a.b\" counter", "{\"a.b\"}", "counter"),
        ("\"a counter", "a", ""),
    ] {
        let page = format!("# TYPE {declaration}\n{series} 1\n");
        let max_series = 1;
        let samples = parse(Format::Text, page.as_bytes(), COMPLETE, max_series).unwrap();
        let types = Vec::from_iter(samples.values().map(|sample| sample.metric_type.label()));
        assert_eq!(types, [expected], "{page}");
    }
}

#[test]
fn the_content_type_selects_the_format() {
    for (content_type, format) in [
        (None, Format::Text),
        (Some("text/plain; version=0.0.4"), Format::Text),
        (
            Some("application/openmetrics-text; version=1.0.0; charset=utf-8"),
            Format::OpenMetrics,
        ),
        (
            Some(
                "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited",
            ),
            Format::Protobuf,
        ),
    ] {
        assert_eq!(Format::of(content_type), format);
    }
}

// These are the field numbers of Prometheus' `metrics.proto`, as MESSAGE_FIELD.
const FAMILY_NAME: u8 = 1;
const FAMILY_TYPE: u8 = 3;
const FAMILY_METRIC: u8 = 4;
const METRIC_LABEL: u8 = 1;
const METRIC_COUNTER: u8 = 3;
const METRIC_HISTOGRAM: u8 = 7;
const LABEL_NAME: u8 = 1;
const LABEL_VALUE: u8 = 2;
const COUNTER_VALUE: u8 = 1;
const HISTOGRAM_COUNT: u8 = 1;
const HISTOGRAM_SUM: u8 = 2;
const HISTOGRAM_BUCKET: u8 = 3;
const BUCKET_COUNT: u8 = 1;
const BUCKET_BOUND: u8 = 2;

/// Prefixes fewer than 128 bytes with their length.
fn delimited(bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![u8::try_from(bytes.len()).unwrap()];
    out.extend(bytes);
    out
}

/// Encodes a field. Its first byte has the field's number and, in the low 3 bits, its wire type.
fn field(number: u8, wire_type: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | wire_type];
    out.extend(payload);
    out
}

fn varint_field(number: u8, value: u8) -> Vec<u8> {
    field(number, 0, &[value])
}

fn double_field(number: u8, value: f64) -> Vec<u8> {
    field(number, 1, &value.to_le_bytes())
}

fn bytes_field(number: u8, bytes: &[u8]) -> Vec<u8> {
    field(number, 2, &delimited(bytes))
}

/// Encodes the family `a_total`, with one counter that has the label `code="200"` and the value 7.
fn counter_family() -> Vec<u8> {
    let counter_type = 0;
    let label = [
        bytes_field(LABEL_NAME, b"code"),
        bytes_field(LABEL_VALUE, b"200"),
    ];
    let metric = [
        bytes_field(METRIC_LABEL, &label.concat()),
        bytes_field(METRIC_COUNTER, &double_field(COUNTER_VALUE, 7.0)),
    ];
    let family = [
        bytes_field(FAMILY_NAME, b"a_total"),
        varint_field(FAMILY_TYPE, counter_type),
        bytes_field(FAMILY_METRIC, &metric.concat()),
    ];
    delimited(&family.concat())
}

/// Encodes the family `h`, with one histogram.
fn histogram_family(histogram: &[u8]) -> Vec<u8> {
    let metric = bytes_field(METRIC_HISTOGRAM, histogram);
    let family = [
        bytes_field(FAMILY_NAME, b"h"),
        bytes_field(FAMILY_METRIC, &metric),
    ];
    delimited(&family.concat())
}

#[test]
fn protobuf() {
    let bucket = [
        varint_field(BUCKET_COUNT, 2),
        double_field(BUCKET_BOUND, 0.5),
    ];
    let histogram = [
        varint_field(HISTOGRAM_COUNT, 3),
        double_field(HISTOGRAM_SUM, 1.25),
        bytes_field(HISTOGRAM_BUCKET, &bucket.concat()),
    ];
    let page = [counter_family(), histogram_family(&histogram.concat())].concat();
    assert_eq!(
        parsed_lines(Format::Protobuf, &page, COMPLETE),
        "a_total{code=\"200\"} 7\nh_bucket{le=\"+Inf\"} 3\nh_bucket{le=\"0.5\"} 2\nh_count 3\nh_sum 1.25"
    );
    // A bucket's bound is formatted as in Prometheus.
    for (bound, text) in [
        (1.0, "1.0"),
        (0.0001, "0.0001"),
        (0.000_025, "2.5e-05"),
        (250_000.0, "250000.0"),
        (1_048_576.0, "1.048576e+06"),
    ] {
        let one_bucket = bytes_field(HISTOGRAM_BUCKET, &double_field(BUCKET_BOUND, bound));
        let found = parsed_lines(Format::Protobuf, &histogram_family(&one_bucket), COMPLETE);
        assert!(found.contains(&format!("le=\"{text}\"")), "{found}");
    }
    let truncated = parsed_lines(Format::Protobuf, &page[..page.len() - 3], COMPLETE);
    assert_eq!(
        truncated,
        "! invalid protobuf metrics: the message is truncated"
    );
}

/// Returns a random string of the characters in `alphabet`.
fn random_string(random: &mut StdRng, alphabet: &str, max_length: usize) -> String {
    let alphabet: Vec<char> = alphabet.chars().collect();
    let length = random.random_range(1..=max_length);
    (0..length)
        .map(|_| alphabet[random.random_range(0..alphabet.len())])
        .collect()
}

#[test]
fn text_pages_round_trip() {
    for seed in 0..300 {
        let random = &mut StdRng::seed_from_u64(seed);
        let (mut page, mut expected) = (String::new(), HashMap::new());
        for _ in 0..random.random_range(0..5) {
            let name = random_string(random, "abc_:", 6);
            let label_name = random_string(random, "xyz_", 4);
            let label_value = random_string(random, "a\\\"\n{}=, \u{e9}\u{1f600}", 8);
            let value = f64::from_bits(random.random());
            let quoted = label_value
                .replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\n', "\\n");
            let series = Series::new(&name, vec![(&label_name, &label_value)]).unwrap();
            if let Entry::Vacant(free) = expected.entry(series) {
                page += &format!("{name}{{{label_name}=\"{quoted}\"}} {value}\n");
                free.insert(value);
            }
        }
        let samples = parse(Format::Text, page.as_bytes(), MAYBE_TRUNCATED, MAX_SERIES).unwrap();
        assert_eq!(samples.len(), expected.len(), "{page}");
        for (series, value) in expected {
            // The values are compared as text, because NaN does not equal itself.
            assert_eq!(
                samples[&series].value.to_string(),
                value.to_string(),
                "{page}"
            );
        }
    }
}

#[test]
fn random_input_never_causes_a_panic() {
    for seed in 0..2000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let text = random_string(random, "ab{}=\", \\#01\n", 40);
        let bytes: Vec<u8> = (0..random.random_range(0..60))
            .map(|_| random.random())
            .collect();
        for format in [Format::Text, Format::OpenMetrics, Format::Protobuf] {
            let _ = parse(format, text.as_bytes(), COMPLETE, MAX_SERIES);
            let _ = parse(format, &bytes, MAYBE_TRUNCATED, MAX_SERIES);
        }
    }
}
