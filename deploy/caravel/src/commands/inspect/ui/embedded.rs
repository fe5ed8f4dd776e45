//! Embeds the web UI's files, which `make ui` builds from `ui/`. It also gives the server the
//! `caravel doctor` checks that the UI's overview page shows.

use caravel_client::kubeconfig::{Files, Kubeconfig, KubeconfigError};
use caravel_diagnostics::doctor;
use caravel_server::{UiConfig, UiFile};
use futures::FutureExt as _;
use std::path::Path;
use std::sync::OnceLock;

macro_rules! embed {
    ($name:literal, $content_type:literal) => {
        UiFile {
            name: $name,
            content_type: $content_type,
            gzip: include_bytes!(concat!("../../../../../../ui/dist/", $name, ".gz")),
            // The uncompressed content is computed on first use.
            plain: OnceLock::new(),
        }
    };
}

pub static FILES: [UiFile; 5] = [
    embed!("index.html", "text/html; charset=utf-8"),
    embed!("app.js", "text/javascript; charset=utf-8"),
    embed!("app.css", "text/css; charset=utf-8"),
    embed!("icon.svg", "image/svg+xml"),
    embed!("licenses.txt", "text/plain; charset=utf-8"),
];

pub fn config() -> UiConfig {
    UiConfig {
        files: &FILES,
        // `servers` reports the state of the cluster's servers. `doctor` runs the checks of
        // `caravel doctor`. `diagnosis` does so too, but also checks all API objects.
        servers: Some(|kubeconfig| {
            async move { doctor::machines::quorum::report(&read(&kubeconfig)?).await }.boxed()
        }),
        doctor: Some(|kubeconfig| {
            async move { Ok(doctor::report(&read(&kubeconfig)?).await) }.boxed()
        }),
        diagnosis: Some(|kubeconfig| {
            async move {
                let diagnosis = doctor::Diagnosis::of_cluster(&read(&kubeconfig)?).await;
                Ok(diagnosis.document())
            }
            .boxed()
        }),
    }
}

/// Reads a kubeconfig without running its exec plugins. A daemon must never run them.
fn read(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
    Files::read(path, None)?.without_plugins()
}
