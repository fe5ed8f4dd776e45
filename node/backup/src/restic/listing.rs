//! Determines whether a restic repository has any keys or snapshots. This module lists the
//! repository's folders directly, because restic cannot do so if the repository's config is
//! missing.

use caravel_backup::job::Repository;

use crate::context::Control;
use crate::restic::bucket::Bucket;

const FOLDERS: [&str; 2] = ["keys", "snapshots"];
/// The length of the name of a key or snapshot file, which is its SHA-256 in hex. restic ignores
/// files with other names.
const NAME_LENGTH: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    Empty,
    Occupied,
    /// The listing failed.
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
    let Some(bucket) = Bucket::new(repository, base, control) else {
        return Listing::Unknown;
    };
    let list = || {
        classify(|folder| {
            let prefix = format!("{}/{folder}/", bucket.folder);
            let query = [
                ("list-type", "2"),
                ("max-keys", "100"),
                ("prefix", prefix.as_str()),
            ];
            object_names(&bucket.get(&query).ok_or(Listing::Unknown)?)
        })
    };
    // A request that is signed for the wrong region fails, so a failed listing is repeated once.
    match list() {
        Listing::Unknown | Listing::NotS3 if bucket.has_reported_region() => list(),
        Listing::Unknown => {
            // The response to GetBucketLocation names the region.
            bucket.get(&[("location", "")]);
            list()
        }
        listing => listing,
    }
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

    use caravel_backup::job::S3_VARIABLES;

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

    /// Classifies a repository in a store that sends these responses in turn. Also returns the
    /// request lines.
    fn classify_with(responses: Vec<String>) -> (Listing, Vec<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let base = format!("http://{}/bucket//a b", listener.local_addr().unwrap());
        let (sender, requests) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for body in responses {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                sender.send(head[0].clone()).unwrap();
                let length = body.len();
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        let listing = in_bucket(&repository(), &base, &Control::default());
        (listing, requests.try_iter().collect())
    }

    #[test]
    fn a_bucket_is_listed_in_the_region_that_the_store_names() {
        let wrong_region = "<Error><Code>Malformed</Code><Region>eu-west-1</Region></Error>";
        let denied = "<Error><Code>AccessDenied</Code></Error>";
        let location = "<LocationConstraint>eu-west-1</LocationConstraint>";
        let empty = "<ListBucketResult/>";
        for responses in [
            vec![wrong_region, empty, empty],
            vec![denied, location, empty, empty],
        ] {
            let (listing, requests) =
                classify_with(responses.into_iter().map(str::to_owned).collect());
            assert_eq!(listing, Listing::Empty, "{requests:?}");
            assert!(requests[0].contains("us-east-1"), "{requests:?}");
            assert!(
                requests.last().unwrap().contains("eu-west-1"),
                "{requests:?}"
            );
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
            // After a failure come a request for the region, and a second attempt.
            (vec![error("AccessDenied"); 3], Listing::Unknown),
            (
                vec![
                    empty_listing.clone(),
                    error("SlowDown"),
                    error("SlowDown"),
                    error("SlowDown"),
                ],
                Listing::Unknown,
            ),
            (vec!["404 page not found".to_owned()], Listing::NotS3),
            (vec!["<html>404</html>".to_owned()], Listing::NotS3),
        ] {
            let count = responses.len();
            let (listing, requests) = classify_with(responses);
            assert_eq!((listing, requests.len()), (expected, count), "{requests:?}");
            let listings = requests
                .iter()
                .take_while(|request| request.contains("list-type"));
            for (request, folder) in listings.zip(FOLDERS) {
                assert!(request.starts_with("GET /bucket/?"), "{request}");
                // The prefix has no doubled slash, and its space is encoded once.
                let prefix = format!("prefix=a%20b%2Fshop%2Fdata%2F{folder}%2F");
                assert!(request.contains(&prefix), "{request}");
            }
        }
    }
}
