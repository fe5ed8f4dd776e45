//! Determines whether a restic repository has any keys or snapshots. This module lists the
//! repository's folders directly, because restic cannot do so if the repository's config is
//! missing.

use std::time::Duration;

use caravel_backup::job::{Repository, S3_VARIABLES};
use caravel_http::{Roots, Tls};
use reqwest::Url;
use rusty_s3::Method;

use crate::context::{Control, POLL};

const FOLDERS: [&str; 2] = ["keys", "snapshots"];
/// The length of the name of a key or snapshot file, which is its SHA-256 in hex. restic ignores
/// files with other names.
const NAME_LENGTH: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a signed URL is valid. This equals the clock skew that S3 allows.
const VALID_SECONDS: u64 = 900;
const MAX_XML: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    Empty,
    Occupied,
    /// The listing failed. restic may still reach the store, because it discovers a bucket's
    /// region, and this module does not.
    Unknown,
    /// The response did not come from an S3 store, but perhaps from a proxy in front of it. restic
    /// would mistake a proxy's 404 for a missing config.
    NotS3,
}

/// Classifies a repository. `list_folder` returns the file names in one of the repository's
/// folders, or else the result for the whole repository.
pub(crate) fn classify(list_folder: impl Fn(&str) -> Result<Vec<String>, Listing>) -> Listing {
    for folder in FOLDERS {
        let names = match list_folder(folder) {
            Ok(names) => names,
            Err(failure) => return failure,
        };
        if names.iter().any(|name| name.len() == NAME_LENGTH) {
            return Listing::Occupied;
        }
    }
    Listing::Empty
}

/// Classifies a repository in S3. `base` is its base URL without the prefix `s3:`.
pub(crate) fn in_bucket(repository: &Repository, base: &str, control: &Control) -> Listing {
    classify(|folder| {
        let url = signed_url(repository, base, folder);
        let body = url.and_then(|url| request_listing(repository, url, control));
        object_names(&body.ok_or(Listing::Unknown)?)
    })
}

fn request_listing(repository: &Repository, url: Url, control: &Control) -> Option<String> {
    let mut tls = Tls::default();
    if let Some(pem) = &repository.ca {
        tls.roots = Roots::Only(pem.clone().into_bytes());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    let xml = runtime.block_on(async {
        let mut response = std::pin::pin!(get(url, &tls));
        // Wait for the response in short periods, so that a cancellation is noticed.
        loop {
            if control.check_cancelled().is_err() {
                return None;
            }
            if let Ok(xml) = tokio::time::timeout(POLL, &mut response).await {
                return xml;
            }
        }
    });
    // Dropping the runtime would wait for a hung name resolution.
    runtime.shutdown_background();
    xml
}

/// Returns the signed URL of the ListObjectsV2 request for `folder`. `base` is
/// `https://HOST/BUCKET/PREFIX`. The repository is below it, at `repository.claim`, which is
/// `NAMESPACE/CLAIM`.
fn signed_url(repository: &Repository, base: &str, folder: &str) -> Option<Url> {
    let mut url = Url::parse(&format!("{base}/{}/{folder}", repository.claim)).ok()?;
    // restic percent-decodes the path, and this function does not. So give up on a path with `%`,
    // for which the two would list different prefixes.
    if url.path().contains('%') || !matches!(url.scheme(), "http" | "https") {
        return None;
    }
    let path = url.path().to_owned();
    let mut segments = path.split('/').filter(|segment| !segment.is_empty());
    let bucket = segments.next()?;
    url.set_path(&format!("/{bucket}/"));
    let prefix = format!("{}/", Vec::from_iter(segments).join("/"));
    let [id, secret, token, region] =
        S3_VARIABLES.map(|name| repository.variables.get(name).map(String::as_str));
    // The signature requires the parameters in alphabetical order.
    let query = [
        ("list-type", "2"),
        ("max-keys", "100"),
        ("prefix", prefix.as_str()),
    ];
    Some(rusty_s3::signing::sign(
        &caravel_host::clock::trusted().try_into().ok()?,
        Method::Get,
        url,
        id?,
        secret?,
        token,
        region.unwrap_or("us-east-1"),
        VALID_SECONDS,
        query.iter().copied(),
        std::iter::empty(),
    ))
}

/// Returns the body of the response, whatever its status is.
async fn get(url: Url, tls: &Tls) -> Option<String> {
    let client = caravel_http::client(tls)
        .ok()?
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT)
        .build()
        .ok()?;
    let mut response = client.get(url).send().await.ok()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_XML {
            return None;
        }
    }
    String::from_utf8(body).ok()
}

/// Returns the last path segment of each key in a listing. A missing bucket counts as empty.
fn object_names(xml: &str) -> Result<Vec<String>, Listing> {
    let document = roxmltree::Document::parse(xml).or(Err(Listing::NotS3))?;
    let texts = |tag: &str| {
        let nodes = document.descendants().filter(|node| node.has_tag_name(tag));
        Vec::from_iter(nodes.filter_map(|node| node.text().map(str::to_owned)))
    };
    if !document.root_element().has_tag_name("ListBucketResult") {
        return match texts("Code").first().map(String::as_str) {
            Some("NoSuchBucket") => Ok(Vec::new()),
            Some(_) => Err(Listing::Unknown),
            None => Err(Listing::NotS3),
        };
    }
    let keys = texts("Key");
    let names = keys.iter().filter_map(|key| key.rsplit('/').next());
    Ok(names.map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    fn repository() -> Repository {
        let [id, secret, ..] = S3_VARIABLES;
        let credentials = [id, secret].into_iter();
        Repository {
            base: String::new(),
            claim: "shop/data".into(),
            password: String::new(),
            variables: credentials
                .map(|name| (name.to_owned(), "x".to_owned()))
                .collect(),
            ca: None,
        }
    }

    #[test]
    fn a_bucket_is_empty_only_if_the_store_says_so() {
        let objects = |key: &str| {
            let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
            let contents = format!("<Contents><Key>a/shop/data/{key}</Key></Contents>");
            format!("<ListBucketResult xmlns='{namespace}'>{contents}</ListBucketResult>")
        };
        let error = |code: &str| format!("<Error><Code>{code}</Code></Error>");
        let id = "0".repeat(NAME_LENGTH);
        let key = objects(&format!("keys/{id}"));
        let snapshot = objects(&format!("snapshots/{id}"));
        let empty_listing = "<ListBucketResult/>".to_owned();
        // The first response is for the folder `keys`, and the second is for `snapshots`.
        for (responses, expected) in [
            (
                vec![objects("keys/"), empty_listing.clone()],
                Listing::Empty,
            ),
            (vec![error("NoSuchBucket"); 2], Listing::Empty),
            (vec![key], Listing::Occupied),
            (vec![empty_listing.clone(), snapshot], Listing::Occupied),
            (vec![error("AccessDenied")], Listing::Unknown),
            (
                vec![empty_listing.clone(), error("SlowDown")],
                Listing::Unknown,
            ),
            (vec!["404 page not found".to_owned()], Listing::NotS3),
            (vec!["<html>404</html>".to_owned()], Listing::NotS3),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            // The doubled slash must not reach the prefix, which the store's thread checks.
            let base = format!("http://{}/bucket//a", listener.local_addr().unwrap());
            let store = std::thread::spawn(move || {
                for (body, folder) in responses.iter().zip(FOLDERS) {
                    let (mut stream, _) = listener.accept().unwrap();
                    let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                    assert!(head[0].starts_with("GET /bucket/?"), "{head:?}");
                    let prefix = format!("prefix=a%2Fshop%2Fdata%2F{folder}%2F");
                    assert!(head[0].contains(&prefix), "{head:?}");
                    let length = body.len();
                    let response =
                        format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
                    stream.write_all(response.as_bytes()).unwrap();
                }
            });
            assert_eq!(
                in_bucket(&repository(), &base, &Control::default()),
                expected
            );
            store.join().unwrap();
        }
    }
}
