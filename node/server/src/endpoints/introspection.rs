//! `/configz`, `/flagz`, `/statusz` and `/debug/wireguard`: the daemon's settings, version and
//! tunnels.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;

use caravel_api::release::{GIT_VERSION, MAJOR, MINOR};
use http::{HeaderMap, Response, StatusCode, header};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::message::{Body, json, respond, text};

/// The paths that `/statusz` lists.
const PATHS: [&str; 4] = ["/configz", "/flagz", "/healthz", "/metrics"];
const WARNING: &str = "Warning: This endpoint is not meant to be machine parseable, has no formatting compatibility guarantees and is for debugging purposes only.";

#[derive(Default)]
pub struct Introspection {
    pub started: Timestamp,
    /// A `KubeletConfiguration`.
    pub configuration: Value,
    /// The flags of `caravel node`, with their effective values.
    pub flags: BTreeMap<&'static str, String>,
    /// The file from which the `caravel wireguard` process reads its configuration.
    pub wireguard_config: PathBuf,
    /// The file to which that process writes its status.
    pub wireguard_status: PathBuf,
}

impl Introspection {
    /// Serves the state of the WireGuard tunnel to each other node.
    pub(crate) fn wireguard(&self) -> Response<Body> {
        match std::fs::read(&self.wireguard_status) {
            Ok(bytes) if self.wireguard_config.exists() => {
                respond(StatusCode::OK, "application/json", bytes)
            }
            _ => text(
                StatusCode::NOT_FOUND,
                "WireGuard does not run on this node\n",
            ),
        }
    }

    pub(crate) fn configz(&self) -> Response<Body> {
        json(&json!({"kubeletconfig": self.configuration}))
    }

    pub(crate) fn flagz(&self, headers: &HeaderMap) -> Response<Body> {
        if let Some(mut object) = json_skeleton_if_accepted(headers, "Flagz") {
            object["flags"] = json!(self.flags);
            return json(&object);
        }
        let mut page = format!("\nkubelet flagz\n{WARNING}\n\n");
        for (name, value) in &self.flags {
            let _ = writeln!(page, "{name}={value}");
        }
        text(StatusCode::OK, &page)
    }

    pub(crate) fn statusz(&self, headers: &HeaderMap) -> Response<Body> {
        let up = caravel_host::clock::machine_now()
            .duration_since(self.started)
            .as_secs()
            .max(0);
        let started = caravel_api::time::rfc3339(self.started);
        let binary = GIT_VERSION.trim_start_matches('v');
        if let Some(mut object) = json_skeleton_if_accepted(headers, "Statusz") {
            object["startTime"] = json!(started);
            object["uptimeSeconds"] = json!(up);
            object["binaryVersion"] = json!(binary);
            object["emulationVersion"] = json!(format!("{MAJOR}.{MINOR}"));
            object["paths"] = json!(PATHS);
            return json(&object);
        }
        let (hours, minutes, seconds) = (up / 3600, up / 60 % 60, up % 60);
        let page = format!(
            "\nkubelet statusz\n{WARNING}\n\nStarted: {started}\nUp: {hours} hr {minutes:02} min {seconds:02} sec\n\
            Binary version: {binary}\nEmulation version: {MAJOR}.{MINOR}\nPaths: {}\n",
            PATHS.join(" ")
        );
        text(StatusCode::OK, &page)
    }
}

/// Returns a JSON response with only `kind`, `apiVersion` and `metadata`, if the client accepts
/// `application/json;g=config.k8s.io;v=VERSION;as=KIND`.
fn json_skeleton_if_accepted(headers: &HeaderMap, kind: &str) -> Option<Value> {
    let accepted = headers.get(header::ACCEPT)?.to_str().ok()?;
    accepted.split(',').find_map(|range| {
        let has = |wanted: &str| range.split(';').any(|part| part.trim() == wanted);
        let version = ["v1beta1", "v1alpha1"].into_iter().find(|version| has(&format!("v={version}")))?;
        (has("application/json") && has("g=config.k8s.io") && has(&format!("as={kind}"))).then(|| {
            json!({"kind": kind, "apiVersion": format!("config.k8s.io/{version}"), "metadata": {"name": "kubelet"}})
        })
    })
}
