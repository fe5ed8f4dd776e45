//! Tests the parser with valid and invalid *pages* (responses of a pod's metrics endpoint).

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Parses a page with a limit of five series. Returns the series, sorted and one per line, or the
/// error after a `!`. `is_complete` means that HTTP framing proves that the body is not truncated.
fn read(format: Format, body: &[u8], is_complete: bool) -> String {
    match parse(format, body, is_complete, 5) {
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
        (
            "# HELP a help\n# TYPE a counter\na{x=\"1\", y=\"\",} 3 1700000000000\n\n  b 1e3",
            "a{x=\"1\"} 3\nb 1000",
        ),
        (
            "a{p=\"C:\\\\x\\n\\\"\\d\"} +Inf\nb NaN\n",
            "a{p=\"C:\\\\x\\n\\\"\\\\d\"} inf\nb NaN",
        ),
        ("a 1\na 1\n", "a 1"),
        ("a 1\nb 3\na 2\n", "a 1\nb 3"),
        ("a 1 20\na 2 30\na 3 10\nb 1 20\nb 2\n", "a 2\nb 2"),
        ("a \t{ b = \"c\nd\" }-1\t \n", "a{b=\"c\\nd\"} -1"),
        ("{\"a.b\",\"c.d\"=\"é\"} 1\n", "a_b{c_d=\"é\"} 1"),
        ("a{\"b\"} 1\n", "! line 1: expected =\" after label b"),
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
            read(Format::Text, page.as_bytes(), true),
            expected,
            "{page}"
        );
    }
    let truncated = read(Format::Text, b"a 12\nb 34", false);
    assert_eq!(truncated, "! line 2: the response is truncated");
    let binary = read(Format::Text, b"# \xff\na{b=\"\xff\"} 1\n", true);
    assert_eq!(binary, "! line 2: the value of label b is not valid UTF-8");
}

#[test]
fn open_metrics() {
    for (page, expected) in [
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
            read(Format::OpenMetrics, page.as_bytes(), true),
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
        let samples = parse(Format::Text, page.as_bytes(), true, 1).unwrap();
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

/// Encodes a protobuf field of bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![number << 3 | 2, u8::try_from(bytes.len()).unwrap()];
    out.extend(bytes);
    out
}

fn double(number: u8, value: f64) -> Vec<u8> {
    let mut out = vec![number << 3 | 1];
    out.extend(value.to_le_bytes());
    out
}

#[test]
fn protobuf() {
    // The field numbers are those of Prometheus' `metrics.proto`. The bytes 0x18 and 0x08 start the
    // varint fields 3 (a family's type) and 1 (a count).
    let label = field(1, &[field(1, b"code"), field(2, b"200")].concat());
    let counter = field(4, &[label, field(3, &double(1, 7.0))].concat());
    let family = [field(1, b"a_total"), vec![0x18, 0], counter].concat();
    let bucket = field(3, &[vec![0x08, 2], double(2, 0.5)].concat());
    let histogram = field(7, &[vec![0x08, 3], double(2, 1.25), bucket].concat());
    let histogram_family = [field(1, b"h"), field(4, &histogram)].concat();
    // Prefixes a message with its length, by encoding it as a field and dropping the tag.
    let delimited = |family: &[u8]| field(0, family)[1..].to_vec();
    let page = [delimited(&family), delimited(&histogram_family)].concat();
    assert_eq!(
        read(Format::Protobuf, &page, true),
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
        let histogram = field(7, &field(3, &double(2, bound)));
        let page = delimited(&[field(1, b"h"), field(4, &histogram)].concat());
        let found = read(Format::Protobuf, &page, true);
        assert!(found.contains(&format!("le=\"{text}\"")), "{found}");
    }
    let truncated = read(Format::Protobuf, &page[..page.len() - 3], true);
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
            let label = (
                random_string(random, "xyz_", 4),
                random_string(random, "a\\\"\n{}=, \u{e9}\u{1f600}", 8),
            );
            let value = f64::from_bits(random.random());
            let quoted = label
                .1
                .replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\n', "\\n");
            let series = Series::new(&name, vec![(&label.0, &label.1)]).unwrap();
            if let Entry::Vacant(free) = expected.entry(series) {
                page += &format!("{name}{{{}=\"{quoted}\"}} {value}\n", label.0);
                free.insert(value);
            }
        }
        let read = parse(Format::Text, page.as_bytes(), false, 5).unwrap();
        assert_eq!(read.len(), expected.len(), "{page}");
        for (series, value) in expected {
            assert_eq!(read[&series].value.to_string(), value.to_string(), "{page}");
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
            let _ = parse(format, text.as_bytes(), true, 5);
            let _ = parse(format, &bytes, false, 5);
        }
    }
}
