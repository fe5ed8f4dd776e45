//! Directories that hold volumes of the built-in provisioner: made and removed when a server asks. Answers with the path.

use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_volumes::local_path;
use http::{Method, Response, StatusCode};

use super::query::Query;
use super::{Body, State, text};
use crate::tasks::blocking;

/// How long a request waits for the data to be deleted. A larger volume is deleted in the background.
const PURGE: Duration = Duration::from_secs(3);

pub(super) async fn answer(
    state: &State,
    method: &Method,
    name: &str,
    query: &Query,
) -> Response<Body> {
    if let Err(why) = check(&state.node, &state.places.volumes.join(name), query) {
        return text(StatusCode::CONFLICT, &why);
    }
    let (root, name) = (state.places.volumes.clone(), name.to_owned());
    let done = match *method {
        Method::PUT => blocking(move || local_path::make(&root, &name)).await,
        Method::DELETE => remove(root, name).await,
        _ => return text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed"),
    };
    match done {
        Ok(path) => text(StatusCode::OK, &path.to_string_lossy()),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
            text(StatusCode::BAD_REQUEST, &error.to_string())
        }
        Err(error) => {
            let said = format!("the directory of a volume: {error}");
            tracing::warn!(%error, "the directory of a volume was neither made nor removed");
            text(StatusCode::INTERNAL_SERVER_ERROR, &said)
        }
    }
}

async fn remove(root: PathBuf, name: String) -> std::io::Result<PathBuf> {
    let place = (root.clone(), name.clone());
    let path = blocking(move || local_path::retire(&place.0, &place.1)).await?;
    let purged = super::tasks::purge(root, vec![name]);
    let _ = tokio::time::timeout(PURGE, purged).await;
    Ok(path)
}

/// Refuses a request for another node or another directory. Servers of release 0.2 name neither.
fn check(node: &str, own: &Path, query: &Query) -> Result<(), String> {
    let given = |name| query.text(name).filter(|value| !value.is_empty());
    if let Some(other) = given("node").filter(|other| *other != node) {
        return Err(format!(
            "the address of node {other:?} leads to node {node:?}"
        ));
    }
    match given("path").filter(|path| Path::new(path) != own) {
        Some(path) => Err(format!(
            "{path} is not in this node's volume directory: remove it by hand"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_place_is_refused() {
        for (query, accepted) in [
            ("", true),
            ("node=a&path=", true),
            ("node=a&path=%2Fdata%2Fvolumes%2Fpvc-1", true),
            ("node=b&path=%2Fdata%2Fvolumes%2Fpvc-1", false),
            ("node=a&path=%2Felsewhere%2Fpvc-1", false),
        ] {
            let checked = check("a", Path::new("/data/volumes/pvc-1"), &Query::parse(query));
            assert_eq!(checked.is_ok(), accepted, "{query}");
        }
    }
}
