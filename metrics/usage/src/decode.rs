//! Parses a node's `/metrics/resource`, which is in Prometheus' text format. Only five metrics are
//! read.
//!
//! This is not a general parser, for speed: a thousand nodes send about 20,000 lines per second,
//! and nearly all of them repeat the labels of an earlier line.

use crate::series::Point;
use caravel_gather::Unreadable;
use memchr::memchr;
use std::collections::HashMap;

/// One node's parsed response. Names are borrowed from its body.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Page<'a> {
    pub node: Option<Point>,
    /// The pods whose containers all have complete samples, sorted by namespace and name.
    pub pods: Vec<PodPoints<'a>>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct PodPoints<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    /// Sorted by name.
    pub containers: Vec<(&'a str, Point)>,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    cpu_nanos: Option<u64>,
    memory: Option<u64>,
    /// The timestamp of the CPU counter, on which the rate depends.
    at: i64,
    started: Option<i64>,
}

impl Sample {
    /// Returns the sample as a [`Point`], or `None` if it lacks the CPU or the memory value.
    fn complete(self) -> Option<Point> {
        Some(Point {
            at: self.at,
            cpu_nanos: self.cpu_nanos?,
            memory: self.memory?,
            started: self.started,
        })
    }
}

/// The quantity that a metric measures: CPU time, memory, or a container's start time.
#[derive(Clone, Copy)]
enum Measure {
    Cpu,
    Memory,
    Start,
}

/// Parses a response. Times are milliseconds since 1970. `now` is used for samples without a
/// timestamp, as sent by nodes of older releases.
pub(crate) fn page(body: &[u8], now: i64) -> Result<Page<'_>, Unreadable> {
    let mut node = Sample::default();
    let mut containers: Vec<(&str, Sample)> = Vec::new();
    // Containers are keyed by their unparsed labels, which a node formats the same way for each
    // metric.
    let mut index_by_labels: HashMap<&str, usize> = HashMap::new();
    let mut rest = body;
    let mut number = 0;
    while !rest.is_empty() {
        let end = memchr(b'\n', rest).unwrap_or(rest.len());
        let line = &rest[..end];
        rest = rest.get(end + 1..).unwrap_or_default();
        number += 1;
        let Some((measure, is_node_metric)) = measure(line) else {
            continue;
        };
        let bad = || Unreadable(format!("line {number} is not a valid sample"));
        let line = std::str::from_utf8(line).map_err(|_| bad())?;
        let (labels, value, at) = split(line).ok_or_else(bad)?;
        let sample = if is_node_metric {
            &mut node
        } else {
            let index = *index_by_labels.entry(labels).or_insert_with(|| {
                containers.push((labels, Sample::default()));
                containers.len() - 1
            });
            &mut containers[index].1
        };
        match measure {
            Measure::Cpu => {
                sample.cpu_nanos = Some((value * 1e9) as u64);
                sample.at = at.unwrap_or(now);
            }
            Measure::Memory => sample.memory = Some(value as u64),
            Measure::Start => sample.started = Some((value * 1e3) as i64),
        }
    }
    Ok(Page {
        node: node.complete(),
        pods: by_pod(&containers)?,
    })
}

/// Returns what a line measures, and whether it is about the node rather than a container. Returns
/// `None` for a metric that is not read.
fn measure(line: &[u8]) -> Option<(Measure, bool)> {
    let end = line.iter().position(|byte| matches!(byte, b'{' | b' '))?;
    Some(match &line[..end] {
        b"container_cpu_usage_seconds_total" => (Measure::Cpu, false),
        b"container_memory_working_set_bytes" => (Measure::Memory, false),
        b"container_start_time_seconds" => (Measure::Start, false),
        b"node_cpu_usage_seconds_total" => (Measure::Cpu, true),
        b"node_memory_working_set_bytes" => (Measure::Memory, true),
        _ => return None,
    })
}

/// Splits a line into its labels, value and timestamp. A negative or non-finite value is rejected.
fn split(line: &str) -> Option<(&str, f64, Option<i64>)> {
    let (labels, numbers) = match line.split_once('{') {
        Some((_, rest)) => rest.rsplit_once('}')?,
        None => ("", line.split_once(' ')?.1),
    };
    let mut numbers = numbers.split_ascii_whitespace();
    let value: f64 = numbers.next()?.parse().ok()?;
    let at = numbers.next().map(str::parse).transpose().ok()?;
    (value.is_finite() && value >= 0.0 && numbers.next().is_none()).then_some((labels, value, at))
}

/// Groups the containers by pod. As upstream, a pod with an incomplete sample is omitted, since the
/// sum over its containers would be too small.
fn by_pod<'a>(containers: &[(&'a str, Sample)]) -> Result<Vec<PodPoints<'a>>, Unreadable> {
    let mut named = Vec::with_capacity(containers.len());
    for (labels, sample) in containers {
        let (namespace, pod, container) = container_names(labels).ok_or_else(|| {
            Unreadable(format!("the labels do not identify a container: {labels}"))
        })?;
        named.push((namespace, pod, container, sample.complete()));
    }
    named.sort_unstable_by_key(|(namespace, pod, container, _)| (*namespace, *pod, *container));
    let pods = named.chunk_by(|(namespace, pod, ..), (next_namespace, next_pod, ..)| {
        namespace == next_namespace && pod == next_pod
    });
    Ok(pods
        .filter_map(|pod| {
            let containers = pod.iter().map(|(.., name, point)| Some((*name, (*point)?)));
            Some(PodPoints {
                namespace: pod.first()?.0,
                name: pod.first()?.1,
                containers: containers.collect::<Option<_>>()?,
            })
        })
        .collect())
}

/// Returns the namespace, the pod and the container that the labels name.
fn container_names(labels: &str) -> Option<(&str, &str, &str)> {
    Some((
        label(labels, "namespace")?,
        label(labels, "pod")?,
        label(labels, "container")?,
    ))
}

/// Returns the value of a label. Kubernetes names contain nothing that needs escaping.
fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    labels.split(',').find_map(|pair| {
        let value = pair.strip_prefix(name)?.strip_prefix("=\"")?;
        value.strip_suffix('"').filter(|value| !value.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = r#"# HELP container_cpu_usage_seconds_total x
container_cpu_usage_seconds_total{container="b",namespace="n",pod="p"} 2.5 2000
container_cpu_usage_seconds_total{container="a",namespace="n",pod="p"} 1e-3 2001
container_cpu_usage_seconds_total{container="a",namespace="m",pod="incomplete"} 1 2001
container_memory_working_set_bytes{container="b",namespace="n",pod="p"} 4096 2000
container_memory_working_set_bytes{container="a",namespace="n",pod="p"} 8192 2001
container_start_time_seconds{container="b",namespace="n",pod="p"} 1.5
container_start_time_seconds_more 1
node_cpu_usage_seconds_total 12.000000001 2002
node_memory_working_set_bytes 1.2e+09 2002
pod_cpu_usage_seconds_total{namespace="n",pod="p"} 2.5 2000
"#;

    #[test]
    fn a_response_is_parsed() {
        let point = |at, cpu_nanos, memory, started| Point {
            at,
            cpu_nanos,
            memory,
            started,
        };
        let expected = Page {
            node: Some(point(2002, 12_000_000_001, 1_200_000_000, None)),
            pods: vec![PodPoints {
                namespace: "n",
                name: "p",
                containers: vec![
                    ("a", point(2001, 1_000_000, 8192, None)),
                    ("b", point(2000, 2_500_000_000, 4096, Some(1500))),
                ],
            }],
        };
        assert_eq!(page(PAGE.as_bytes(), 9).unwrap(), expected);
        assert_eq!(page(b"", 9).unwrap(), Page::default());
        let without_timestamps = b"node_cpu_usage_seconds_total 1\nnode_memory_working_set_bytes 2";
        assert_eq!(
            page(without_timestamps, 9).unwrap().node,
            Some(point(9, 1_000_000_000, 2, None))
        );
    }

    #[test]
    fn invalid_numbers_are_rejected() {
        for value in ["NaN", "+Inf", "-1", "", "x", "1 2 3", "1 x", "\u{1}"] {
            let text = format!("up 1\nnode_cpu_usage_seconds_total {value}\n");
            let error = page(text.as_bytes(), 9).unwrap_err();
            assert_eq!(error.0, "line 2 is not a valid sample", "{value:?}");
        }
        for labels in [
            "",
            "{}",
            "{container=\"a\",pod=\"p\"}",
            "{x",
            "{container=\"\",pod=\"p\",namespace=\"n\"}",
        ] {
            let text = format!("container_start_time_seconds{labels} 1\n");
            assert!(page(text.as_bytes(), 9).is_err(), "{labels}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_response_causes_a_panic(noise in ".{0,60}", cut in 0..PAGE.len()) {
            let _ = page(noise.as_bytes(), 9);
            let mixed = [&PAGE.as_bytes()[..cut], noise.as_bytes(), &PAGE.as_bytes()[cut..]].concat();
            let _ = page(&mixed, 9);
        }
    }
}
