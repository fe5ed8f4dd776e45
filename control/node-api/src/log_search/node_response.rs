//! Reads one node's response to a log search. The node is not trusted, so the search's limits are
//! enforced again here.

use caravel_apiserver::Body;
use caravel_log_search::wire::{Record, Summary};
use caravel_log_search::{Line, MAX_BYTES, Newest, Query};
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;

/// The maximum bytes of one JSON record. It fits a log line of 16 KiB in which every byte is
/// escaped.
const MAX_RECORD: usize = 128 << 10;
/// The maximum bytes of a response: its lines, and one more record for the summary.
const MAX_RESPONSE: usize = MAX_BYTES + MAX_RECORD;
const MAX_NAME: usize = 253;
const INVALID: &str = "the node sent an invalid response";
const TOO_LARGE: &str = "the node sent more than a search may return";

/// Adds the node's log lines to `newest`, which keeps only the newest lines of all nodes. Lines are
/// added as they arrive, so that waiting for many nodes takes little memory.
pub(super) async fn read(
    response: Response<Body>,
    node: &str,
    query: &Query,
    newest: &Mutex<Newest>,
) -> Result<Summary, String> {
    match response.status() {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND => return Err("the node's release cannot search logs".into()),
        StatusCode::TOO_MANY_REQUESTS => return Err("the node is running too many searches".into()),
        status => return Err(format!("the node responded with {status}")),
    }
    let mut body = response.into_body();
    // Each record is JSON that ends with a newline, and may be split across frames.
    let mut record_json = Vec::new();
    let mut total_bytes = 0;
    let mut lines = 0;
    while let Some(Ok(frame)) = body.frame().await {
        let data = frame.into_data().unwrap_or_default();
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            total_bytes += piece.len();
            if record_json.len() + piece.len() > MAX_RECORD || total_bytes > MAX_RESPONSE {
                return Err(TOO_LARGE.into());
            }
            record_json.extend_from_slice(piece);
            if !piece.ends_with(b"\n") {
                continue;
            }
            match serde_json::from_slice(&record_json).map_err(|_| INVALID)? {
                Record::End(summary) => return Ok(summary),
                Record::Line(_) if lines == query.lines => return Err(TOO_LARGE.into()),
                Record::Line(line) if !is_plausible(&line, query) => return Err(INVALID.into()),
                Record::Line(line) => newest.lock().push(Line {
                    node: node.to_owned(),
                    ..line
                }),
            }
            lines += 1;
            record_json.clear();
        }
    }
    Err("the node's response was cut off".into())
}

fn is_plausible(line: &Line, query: &Query) -> bool {
    (query.since..=query.until).contains(&line.time)
        && query.pod.as_ref().is_none_or(|pod| *pod == line.pod)
        && line.pod.len().max(line.container.len()) <= MAX_NAME
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::StreamExt as _;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    const END: &str = "{\"end\":{\"scannedBytes\":7}}\n";

    fn line(pod: &str, text: &str) -> String {
        let line = serde_json::json!({"line": {
            "time": "2026-01-01T00:00:00Z", "node": "forged", "pod": pod, "podDeleted": true, "container": "main", "restart": 0,
            "stream": "stdout", "text": text,
        }});
        format!("{line}\n")
    }

    /// Reads a response whose body is `chunks`, repeated for ever if `is_endless`. Returns its
    /// first line or the error.
    async fn outcome(status: u16, chunks: &[&str], is_endless: bool) -> String {
        let get = |name: &str| (name == "tailLines").then_some("100");
        let query = Query::parse("web", &get, jiff::Timestamp::UNIX_EPOCH).unwrap();
        let count = if is_endless { usize::MAX } else { chunks.len() };
        let chunks = Vec::from_iter(chunks.iter().map(|chunk| Bytes::from((*chunk).to_owned())));
        let frames = futures::stream::iter(chunks.into_iter().cycle().take(count));
        let body = StreamBody::new(frames.map(|data| Ok(Frame::data(data)))).boxed_unsync();
        let response = Response::builder().status(status).body(body).unwrap();
        let newest = Mutex::new(Newest::new(query.lines));
        match read(response, "node-1", &query, &newest).await {
            Ok(_) => {
                let (lines, _) = newest.into_inner().finish();
                format!("{} from {}", lines[0].text, lines[0].node)
            }
            Err(reason) => reason,
        }
    }

    #[tokio::test]
    async fn oversized_or_invalid_log_search_responses_from_a_node_are_rejected() {
        let good = line("web", "hello");
        let (start, rest) = good.split_at(20);
        let long = line("web", &"x".repeat(100_000));
        let foreign = line("db", "hello");
        let nested = format!("{{\"line\":{}\n", "[".repeat(100_000));
        for (status, chunks, is_endless, expected) in [
            // The node name in the record is forged, and is replaced.
            (200, &[start, rest, END][..], false, "hello from node-1"),
            (200, &[&good], false, "cut off"),
            // The node sends too many lines, too many bytes, or a record that never ends.
            (200, &[&good], true, TOO_LARGE),
            (200, &[&long], true, TOO_LARGE),
            (200, &[start], true, TOO_LARGE),
            (200, &["\n"], true, INVALID),
            // The query is for the pod `web`.
            (200, &[&foreign, END], false, INVALID),
            (200, &[&nested], false, INVALID),
            // The body of an error response is not read.
            (404, &["404 page not found"], true, "release cannot search"),
            (500, &["\u{1b}[2J"], true, "responded with 500"),
        ] {
            let got = outcome(status, chunks, is_endless).await;
            assert!(got.contains(expected), "{expected}: {got}");
        }
    }
}
