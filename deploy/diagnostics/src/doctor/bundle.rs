//! Writes a support bundle: a cluster's status and events in one file. It never contains the contents of pods, ConfigMaps or
//! Secrets, and all text passes through `redact`.

use super::facts::Facts;
use super::redact::redact;
use anyhow::Context as _;
use caravel_client::{Kubeconfig, connect};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout for each API request, and for `journalctl`.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_JOURNAL_LINES: &str = "5000";
const MAX_OBJECTS_PER_KIND: usize = 5000;

/// The API requests. Each row has the file name in the bundle, the request's path, and the fields
/// to keep of each object. If no fields are listed, the whole response is kept.
const REQUESTS: &[(&str, &str, &[&str])] = &[
    ("version.json", "/version", &[]),
    ("readyz.txt", "/readyz?verbose", &[]),
    ("metrics.txt", "/metrics", &[]),
    ("nodes.json", "/api/v1/nodes", &["status"]),
    ("pods.json", "/api/v1/pods", &["status"]),
    ("namespaces.json", "/api/v1/namespaces", &["status"]),
    ("services.json", "/api/v1/services", &["spec"]),
    ("deployments.json", "/apis/apps/v1/deployments", &["status"]),
    (
        "leases.json",
        "/apis/coordination.k8s.io/v1/leases",
        &["spec"],
    ),
    (
        "events.json",
        "/api/v1/events",
        &[
            "reason",
            "type",
            "message",
            "count",
            "involvedObject",
            "lastTimestamp",
            "source",
        ],
    ),
];

/// Writes the bundle to `file`, which only its owner can read.
///
/// # Errors
/// Fails if the file cannot be written. A failed request is only noted in the bundle.
pub async fn write(
    file: &Path,
    kubeconfig: &Kubeconfig,
    facts: &Facts,
    findings: &Value,
) -> anyhow::Result<()> {
    let mut files = vec![
        ("findings.json".to_owned(), format!("{findings:#}\n")),
        ("servers.txt".to_owned(), format!("{:#?}\n", facts.servers)),
        (
            "members.txt".to_owned(),
            format!(
                "{:#?}\n",
                facts.members.as_ref().map_err(ToString::to_string)
            ),
        ),
        (
            "program.txt".to_owned(),
            format!("caravel {}\n", env!("CARGO_PKG_VERSION")),
        ),
    ];
    let client = connect::connect(&kubeconfig.config()).await;
    for (name, path, kept) in REQUESTS {
        let text = match &client {
            Ok(client) => fetch(client, path, kept).await,
            Err(error) => format!("request not sent: {error}\n"),
        };
        files.push(((*name).to_owned(), text));
    }
    files.push(("journal.txt".to_owned(), journal().await));
    for path in [
        "/proc/version",
        "/proc/mounts",
        "/proc/meminfo",
        "/proc/loadavg",
    ] {
        if let Ok(text) = fs::read_to_string(path) {
            files.push((format!("machine{path}.txt"), text));
        }
    }
    pack(file, &files).with_context(|| format!("write {}", file.display()))
}

fn pack(file: &Path, files: &[(String, String)]) -> std::io::Result<()> {
    let out = fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(file)?;
    // The mode above applies only to a new file. A device such as /dev/stdout keeps its mode.
    if out.metadata()?.is_file() {
        out.set_permissions(fs::Permissions::from_mode(0o600))?;
    }
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    let now = caravel_host::clock::machine_now().as_second();
    for (name, text) in files {
        let text = redact(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(u64::try_from(now).unwrap_or(0));
        archive.append_data(&mut header, format!("caravel/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}

async fn fetch(client: &kube::Client, path: &str, kept: &[&str]) -> String {
    let request = http::Request::get(path).body(Vec::new());
    let request = match request {
        Ok(request) => request,
        Err(error) => return format!("request not sent: {error}\n"),
    };
    let text = match timeout(TIMEOUT, client.request_text(request)).await {
        Ok(Ok(text)) => text,
        Ok(Err(error)) => return format!("request failed: {error}\n"),
        Err(_) => return format!("no response within {} s\n", TIMEOUT.as_secs()),
    };
    if kept.is_empty() {
        return text;
    }
    match serde_json::from_str::<Value>(&text) {
        Ok(list) => format!("{:#}\n", reduced(&list, kept)),
        Err(error) => format!("invalid response: {error}\n"),
    }
}

/// Reduces each object of `list` to its name, its timestamps and the `kept` fields. This omits
/// user-supplied values, such as annotations and environment variables.
fn reduced(list: &Value, kept: &[&str]) -> Value {
    let items = list["items"].as_array().map_or(&[][..], Vec::as_slice);
    let reduced = items.iter().take(MAX_OBJECTS_PER_KIND).map(|item| {
        let mut object = serde_json::Map::new();
        for name in [
            "namespace",
            "name",
            "creationTimestamp",
            "deletionTimestamp",
        ] {
            let value = &item["metadata"][name];
            if !value.is_null() {
                object.insert(name.to_owned(), value.clone());
            }
        }
        for field in kept {
            let mut value = item[*field].clone();
            // A termination message is the container's own output, and may be confidential.
            remove_nested_field(&mut value, "terminated", "message");
            if !value.is_null() {
                object.insert((*field).to_owned(), value);
            }
        }
        Value::Object(object)
    });
    json!({ "count": items.len(), "items": reduced.collect::<Vec<_>>() })
}

fn remove_nested_field(value: &mut Value, within: &str, field: &str) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                if name == within
                    && let Value::Object(inner) = member
                {
                    inner.remove(field);
                }
                remove_nested_field(member, within, field);
            }
        }
        Value::Array(members) => members
            .iter_mut()
            .for_each(|member| remove_nested_field(member, within, field)),
        _ => {}
    }
}

/// Returns the last lines that Caravel's units wrote to this machine's journal, or why they cannot
/// be read.
async fn journal() -> String {
    let command = tokio::process::Command::new("journalctl")
        .args([
            "--unit",
            "caravel*",
            "--no-pager",
            "--lines",
            MAX_JOURNAL_LINES,
        ])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    match timeout(TIMEOUT, command).await {
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Ok(Err(error)) => format!("cannot read the journal: {error}\n"),
        Err(_) => "journalctl timed out\n".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_supplied_values_are_left_out_of_a_bundle() {
        let pods = json!({ "items": [{
            "metadata": { "name": "a", "namespace": "b", "annotations": { "x": "hunter2" } },
            "spec": { "containers": [{ "env": [{ "name": "P", "value": "hunter2" }] }] },
            "status": { "phase": "Running", "containerStatuses": [{
                "lastState": { "terminated": { "exitCode": 1, "message": "hunter2" } } }] },
        }] });
        let kept = reduced(&pods, &["status"]);
        assert!(!kept.to_string().contains("hunter2"), "{kept}");
        assert_eq!(kept["items"][0]["name"], "a");
        assert_eq!(kept["items"][0]["status"]["phase"], "Running");
    }

    #[test]
    fn a_bundle_is_a_tar_archive_of_redacted_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("b.tar.gz");
        let files = [("x/y.txt".to_owned(), "a token=abc b\n".to_owned())];
        pack(&file, &files).unwrap();
        let read = flate2::read::GzDecoder::new(fs::File::open(&file).unwrap());
        let mut archive = tar::Archive::new(read);
        let mut found = Vec::new();
        for entry in archive.entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            std::io::Read::read_to_string(&mut entry, &mut text).unwrap();
            found.push((entry.path().unwrap().display().to_string(), text));
        }
        assert_eq!(
            found,
            [(
                "caravel/x/y.txt".to_owned(),
                "a token=<redacted> b\n".to_owned()
            )]
        );
    }

    #[test]
    fn a_bundle_that_replaces_a_readable_file_is_private() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        pack(file.path(), &[]).unwrap();
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
