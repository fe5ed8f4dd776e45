//! The benchmark's requests, which are encoded before a measurement starts. Pods are encoded as a
//! Go client would send them, and status patches as a kubelet would.

use anyhow::Result;
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};

pub const JSON: &str = "application/json";
const POD: &str = include_str!("../../requests/pod.json");
/// The two status patches that a kubelet sends while a pod starts.
const STATUS: [&str; 2] = [
    include_str!("../../requests/status-creating.json"),
    include_str!("../../requests/status-running.json"),
];
pub const STATUS_WRITES: usize = STATUS.len();

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum Protocol {
    /// JSON, with an HTTP/1.1 connection for each client
    Json,
    /// Protobuf on shared HTTP/2 connections, as in client-go
    Protobuf,
    /// JSON on shared HTTP/2 connections
    JsonHttp2,
    /// Caravel's gRPC API, on shared HTTP/2 connections; it only creates, gets and lists
    Grpc,
}

impl Protocol {
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Json | Self::JsonHttp2 | Self::Grpc => JSON,
            Self::Protobuf => caravel_protobuf::MEDIA_TYPE,
        }
    }
}

pub struct Request {
    pub method: Method,
    pub path: String,
    pub content_type: &'static str,
    pub body: Bytes,
    pub is_write: bool,
}

impl Request {
    pub fn get(path: &str) -> Self {
        Self {
            method: Method::GET,
            path: path.to_owned(),
            content_type: JSON,
            body: Bytes::new(),
            is_write: false,
        }
    }

    pub fn create(collection: &str, json: String, protocol: Protocol) -> Result<Self> {
        let body = match protocol {
            Protocol::Json | Protocol::JsonHttp2 | Protocol::Grpc => json.into_bytes(),
            Protocol::Protobuf => caravel_protobuf::from_json(&with_zero_values(&json)?)?,
        };
        Ok(Self {
            method: Method::POST,
            path: collection.to_owned(),
            content_type: protocol.media_type(),
            body: body.into(),
            is_write: true,
        })
    }

    /// A kubelet's status patch. `step` selects the patch, and must be less than [`STATUS_WRITES`].
    pub fn status(pod_path: &str, uid: &str, ip: &str, step: usize) -> Self {
        let patch = STATUS[step].replace('\n', "");
        Self {
            method: Method::PATCH,
            path: format!("{pod_path}/status?fieldManager=kubelet"),
            content_type: "application/strategic-merge-patch+json",
            body: patch.replace("$UID", uid).replace("$IP", ip).into(),
            is_write: true,
        }
    }
}

/// Returns the JSON of a pod whose spec sets `field` to `value`. `field` is `nodeName` or
/// `schedulerName`.
pub fn pod(name: &str, field: &str, value: &str) -> String {
    POD.replace('\n', "")
        .replace("$NAME", name)
        .replace("$PLACEMENT", &format!("\"{field}\":\"{value}\""))
}

/// Adds the unset fields with their zero values, because Go's protobuf encoder writes every scalar
/// field that is not a pointer.
fn with_zero_values(json: &str) -> Result<Vec<u8>> {
    let mut object: Value = serde_json::from_str(json)?;
    let metadata = json!({"generateName": "", "namespace": "", "selfLink": "", "uid": "", "resourceVersion": "", "generation": 0});
    add_missing(&mut object["metadata"], &metadata);
    if object["kind"] == "Pod" {
        let spec = json!({"restartPolicy": "", "dnsPolicy": "", "serviceAccountName": "", "serviceAccount": "", "nodeName": "", "hostname": "",
            "subdomain": "", "schedulerName": "", "priorityClassName": "", "hostNetwork": false, "hostPID": false, "hostIPC": false});
        let container = json!({"workingDir": "", "terminationMessagePath": "", "terminationMessagePolicy": "",
            "stdin": false, "stdinOnce": false, "tty": false});
        let status = json!({"phase": "", "message": "", "reason": "", "hostIP": "", "podIP": "", "qosClass": "", "nominatedNodeName": "",
            "resize": "", "observedGeneration": 0});
        add_missing(&mut object["spec"], &spec);
        add_missing(&mut object["spec"]["containers"][0], &container);
        add_missing(&mut object["status"], &status);
    }
    Ok(serde_json::to_vec(&object)?)
}

fn add_missing(object: &mut Value, fields: &Value) {
    for (name, zero) in fields.as_object().into_iter().flatten() {
        if object[name].is_null() {
            object[name] = zero.clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use caravel_protobuf::{from_json, to_json};

    use super::*;

    #[test]
    fn zero_values_are_sent_but_do_not_change_the_decoded_object() {
        let json = pod("a", "nodeName", "b");
        let plain = from_json(json.as_bytes()).unwrap();
        let sent = Request::create("/", json, Protocol::Protobuf).unwrap().body;
        assert!(sent.len() > plain.len());
        let decoded = |document: &[u8]| -> Value {
            serde_json::from_slice(&to_json(document, usize::MAX).unwrap()).unwrap()
        };
        assert_eq!(decoded(&sent), decoded(&plain));
    }
}
