//! Measures watch fan-out: concurrent clients create ConfigMaps, and many watchers receive the
//! events.
//!
//! Watchers count events without decoding them. Events arrive in the order of their resource
//! versions. So once the create requests are sorted by resource version, the nth event belongs to
//! the nth request.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::BytesMut;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::clients::Load;
use super::config_maps;
use super::connection::Connection;
use super::namespace::Namespace;
use super::objects::{Event, Object};
use super::requests::{Protocol, Request};
use crate::figures::{per_second, summary};

/// Watches share HTTP/2 connections, as a controller's watches do.
const WATCHES_PER_CONNECTION: usize = 10;
const DELAY_BEFORE_WRITES: Duration = Duration::from_secs(1);

pub async fn run(namespace: &Namespace, watchers: usize, load: Load) -> Result<Value> {
    anyhow::ensure!(
        load.protocol != Protocol::Grpc,
        "watches are not measured over gRPC"
    );
    let Namespace {
        endpoint, run_id, ..
    } = namespace;
    let mut connection = Connection::open(endpoint).await?;
    let version = connection.resource_version(&namespace.config_maps).await?;
    let path = format!("{}?labelSelector=run%3D{run_id}", namespace.config_maps);
    let mut tasks = JoinSet::new();
    for watcher in Box::pin(Connection::open_many(
        endpoint,
        load.protocol,
        watchers,
        WATCHES_PER_CONNECTION,
    ))
    .await?
    {
        tasks.spawn(watch(watcher, path.clone(), version.clone(), load));
    }
    let first_index = 0;
    let writers = config_maps::writers(namespace, load, first_index).await?;
    tokio::time::sleep(DELAY_BEFORE_WRITES).await;

    let meter = namespace.control_plane.start_cpu_meter()?;
    let start = Instant::now();
    let mut posts = writers.send().await?;
    let watched = tasks.join_all().await;
    let per_s = per_second(watchers * load.count, start.elapsed());
    namespace.control_plane.wait_for_background_work().await;
    let cpu = meter.per_operation(watchers * load.count)?;

    let mut versions = HashMap::<String, u64>::new();
    for Object { metadata, .. } in connection.list(&path).await?.items {
        versions.insert(metadata.name, metadata.resource_version.parse()?);
    }
    posts.sort_by_cached_key(|post| versions.get(&config_maps::name(*run_id, post.index)));
    let newest = versions.values().max().context("nothing was created")?;
    let mut delays = Vec::new();
    for result in watched {
        let (arrivals, last_version) = result?;
        ensure!(
            last_version == newest.to_string(),
            "a watch ended at {last_version}, not at {newest}"
        );
        let pairs = arrivals.iter().zip(&posts);
        delays.extend(pairs.map(|(arrival, post)| *arrival - post.sent));
    }
    Ok(json!({"per_s": per_s, "post_to_delivery": summary(delays), "cpu": cpu}))
}

/// Returns the arrival time of each event, and the last resource version. If the server closes the
/// watch, as kube-apiserver does when a watcher lags, the watch is resumed.
async fn watch(
    mut connection: Connection,
    path: String,
    mut version: String,
    load: Load,
) -> Result<(Vec<Instant>, String)> {
    let mut arrivals = Vec::with_capacity(load.count);
    while arrivals.len() < load.count {
        let request = Request::get(&format!("{path}&watch=true&resourceVersion={version}"));
        let mut body = connection
            .send(&request, load.protocol.media_type())
            .await?;
        let mut buffer = BytesMut::new();
        let mut last_event = None;
        while arrivals.len() < load.count
            && let Some(frame) = body.frame().await
        {
            let now = Instant::now();
            buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
            while let Some(event) = take_event(&mut buffer, load.protocol) {
                arrivals.push(now);
                last_event = Some(event);
            }
        }
        if let Some(event) = last_event {
            version = resource_version(&event, load.protocol)
                .with_context(|| format!("the watch sent {}", String::from_utf8_lossy(&event)))?;
        }
    }
    Ok((arrivals, version))
}

fn take_event(buffer: &mut BytesMut, protocol: Protocol) -> Option<BytesMut> {
    let length = match protocol {
        Protocol::Json | Protocol::JsonHttp2 | Protocol::Grpc => memchr::memchr(b'\n', buffer)? + 1,
        Protocol::Protobuf => 4 + u32::from_be_bytes(*buffer.first_chunk()?) as usize,
    };
    (length <= buffer.len()).then(|| buffer.split_to(length))
}

/// Returns the resource version of the event's object. It fails for an `ERROR` event.
fn resource_version(event: &[u8], protocol: Protocol) -> Result<String> {
    let object: Object = match protocol {
        Protocol::Json | Protocol::JsonHttp2 | Protocol::Grpc => {
            serde_json::from_slice::<Event>(event)?.object
        }
        Protocol::Protobuf => {
            // The object is the event's last field, and starts with these magic bytes.
            let start = memchr::memmem::find(event, b"k8s\0").context("no object")?;
            serde_json::from_slice(&caravel_protobuf::to_json(&event[start..], usize::MAX)?)?
        }
    };
    Ok(object.metadata.resource_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_counted_however_the_stream_is_split() {
        let object = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"resourceVersion":"7"}}"#;
        let line = format!("{{\"type\":\"ADDED\",\"object\":{object}}}\n");
        let frame = caravel_protobuf::watch_frame("ADDED", object.as_bytes()).unwrap();
        for (protocol, event) in [
            (Protocol::Json, line.into_bytes()),
            (Protocol::Protobuf, frame),
        ] {
            let stream = event.repeat(3);
            for size in 1..=stream.len() {
                let mut buffer = BytesMut::new();
                let mut versions = Vec::new();
                for chunk in stream.chunks(size) {
                    buffer.extend_from_slice(chunk);
                    while let Some(event) = take_event(&mut buffer, protocol) {
                        versions.push(resource_version(&event, protocol).unwrap());
                    }
                }
                assert_eq!(versions, ["7"; 3], "chunks of {size}");
            }
        }
    }
}
