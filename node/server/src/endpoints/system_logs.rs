//! `/logs/`: the files below the machine's `/var/log`, as the kubelet serves them.
//!
//! A pod that mounts that directory as a `hostPath` can plant symlinks in it, so every path is
//! opened with `RESOLVE_BENEATH`.

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::path::Path;

use futures::TryStreamExt as _;
use http::{Response, StatusCode, header};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, openat2};
use tokio::io::AsyncReadExt as _;
use tokio_util::io::ReaderStream;

use crate::message::{Body, not_found, respond, text};

/// The limit on the names in one directory listing.
const MAX_ENTRIES: usize = 10_000;

enum LogPath {
    Listing(String),
    File(File, u64),
}

/// `parts` are the percent-encoded path segments after `logs`.
pub(crate) async fn serve(root: &Path, parts: &[&str]) -> Response<Body> {
    let (root, path) = (root.to_owned(), format!("./{}", parts.join("/")));
    let path = percent_encoding::percent_decode_str(&path).collect::<Vec<u8>>();
    match caravel_host::spawn_blocking(move || open(&root, &path)).await {
        Ok(LogPath::Listing(page)) => respond(StatusCode::OK, "text/html; charset=utf-8", page),
        Ok(LogPath::File(file, length)) => {
            let chunks = ReaderStream::new(tokio::fs::File::from_std(file).take(length));
            let body = StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync();
            // Take the headers of a text response, and replace its body.
            let mut response = text(StatusCode::OK, "").map(|_| body);
            let nosniff = http::HeaderValue::from_static("nosniff");
            (response.headers_mut()).insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
            response
        }
        Err(_) => not_found(),
    }
}

fn open(root: &Path, path: &[u8]) -> io::Result<LogPath> {
    let root = File::open(root)?;
    let open_beneath = |flags| {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        openat2(&root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve).map(File::from)
    };
    // Check the type with `O_PATH` first, because opening a device or a FIFO for reading can block
    // or have side effects.
    let kind = open_beneath(OFlags::PATH)?.metadata()?.file_type();
    if kind.is_dir() {
        return listing(&open_beneath(OFlags::DIRECTORY)?).map(LogPath::Listing);
    }
    if kind.is_file() {
        let file = open_beneath(OFlags::NONBLOCK | OFlags::NOCTTY)?;
        // Check again, because the path may have been replaced in the meantime.
        let metadata = file.metadata()?;
        if metadata.is_file() {
            return Ok(LogPath::File(file, metadata.len()));
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

fn listing(directory: &File) -> io::Result<String> {
    let mut entries = Vec::new();
    for entry in Dir::read_from(directory)?.take(MAX_ENTRIES) {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name != "." && name != ".." {
            let is_directory = entry.file_type() == FileType::Directory;
            entries.push((name, if is_directory { "/" } else { "" }));
        }
    }
    entries.sort();
    let mut page = String::from("<!doctype html>\n<pre>\n");
    for (name, slash) in entries {
        let link = url::form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>();
        let link = link.replace('+', "%20");
        let name = name.replace('&', "&amp;").replace('<', "&lt;");
        _ = writeln!(page, "<a href=\"{link}{slash}\">{name}{slash}</a>");
    }
    Ok(page + "</pre>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_files_beneath_the_directory_are_served() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("log");
        std::fs::create_dir_all(root.join("pods")).unwrap();
        std::fs::write(root.join("pods/<a> \"b\""), "line").unwrap();
        std::fs::write(dir.path().join("key"), "secret").unwrap();
        std::os::unix::fs::symlink(dir.path(), root.join("out")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, root.join("fifo"), Mode::RWXU).unwrap();
        for (parts, status, expected) in [
            (&[][..], 200, "<a href=\"pods/\">pods/</a>"),
            (&["pods"], 200, "\"%3Ca%3E%20%22b%22\">&lt;a> \"b\"</a>"),
            (&["pods", "%3Ca%3E%20%22b%22"], 200, "line"),
            (&["..", "key"], 404, "not found"),
            (&["%2e%2e%2fkey"], 404, "not found"),
            (&["out", "key"], 404, "not found"),
            (&["fifo"], 404, "not found"),
        ] {
            let response = serve(&root, parts).await;
            assert_eq!(response.status(), status, "{parts:?}");
            let body = response.into_body().collect().await.unwrap().to_bytes();
            let body = String::from_utf8_lossy(&body);
            assert!(body.contains(expected), "{parts:?}: {body}");
        }
    }
}
