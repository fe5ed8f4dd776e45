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

/// Reads a kubeconfig without running its exec plugins, which a daemon must never do.
fn read(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
    Files::read(path, None)?.without_plugins()
}
