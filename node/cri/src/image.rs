//! Describes and finds images in the CRI's terms, and reads the credentials of a `PullImage`
//! request.

use std::collections::{BTreeMap, BTreeSet};

use caravel_images::{Credential, Image, Reference};
use caravel_kubelet::cri;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tonic::{Code, Status};

use crate::snapshot::by_prefix;

const SHA256: &str = "sha256:";

pub fn describe(image: &Image, pinned: &BTreeSet<String>) -> cri::Image {
    // An image without a name has its bare digest as its reference. Such references are left out,
    // because the CRI does not list them.
    let names = (image.references.iter()).filter(|name| !name.starts_with(SHA256));
    let (repo_digests, repo_tags) = names.cloned().partition(|name| name.contains('@'));
    let user = image.config.user.split(':').next().unwrap_or_default();
    let uid = user.parse().ok().map(|value| cri::Signed { value });
    cri::Image {
        id: image.id.clone(),
        repo_tags,
        repo_digests,
        size: image.size,
        username: if uid.is_none() { user } else { "" }.to_owned(),
        uid,
        pinned: pinned.contains(&image.id),
    }
}

/// The images that a list filter selects. A name without a tag or a digest selects all images of its repository.
pub fn matching<'a>(images: &'a [Image], filter: &str) -> Result<Vec<&'a Image>, Status> {
    let has_version = filter
        .rsplit('/')
        .next()
        .is_some_and(|last| last.contains([':', '@']));
    let repository = |name: &str| {
        Reference::parse(name)
            .ok()
            .map(|reference| reference.name())
    };
    if !has_version && let Some(wanted) = repository(filter) {
        let is_of_repository = |image: &&Image| {
            let mut names = image.references.iter();
            names.any(|name| repository(name).as_ref() == Some(&wanted))
        };
        let of_repository = Vec::from_iter(images.iter().filter(is_of_repository));
        if !of_repository.is_empty() {
            return Ok(of_repository);
        }
    }
    let single_image = find(images, filter)?;
    Ok(Vec::from_iter(single_image))
}

/// Finds an image by its name, or else by a prefix of its ID.
pub fn find<'a>(images: &'a [Image], name: &str) -> Result<Option<&'a Image>, Status> {
    if let Ok(reference) = Reference::parse(name) {
        let by_digest = reference.digest.as_ref().map(|digest| reference.at(digest));
        let keys = [Some(reference.to_string()), by_digest];
        let is_named = |image: &&Image| {
            keys.iter()
                .flatten()
                .any(|key| image.references.contains(key))
        };
        if let Some(image) = images.iter().find(is_named) {
            return Ok(Some(image));
        }
    }
    let prefix = name.strip_prefix(SHA256).unwrap_or(name);
    match by_prefix(
        "image",
        images,
        |image| image.id.trim_start_matches(SHA256),
        prefix,
    ) {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// The `info` of a verbose image status, built from the image's configuration blob.
pub fn info(configuration: &[u8]) -> BTreeMap<String, String> {
    let spec: Value = serde_json::from_slice(configuration).unwrap_or_default();
    let layers = spec["rootfs"]["diff_ids"].as_array().into_iter().flatten();
    // Compute the ChainID of the layers, as the OCI image specification defines it.
    let chain = (layers.filter_map(Value::as_str).map(str::to_owned)).reduce(|chain, layer| {
        format!(
            "{SHA256}{}",
            hex::encode(Sha256::digest(format!("{chain} {layer}")))
        )
    });
    crate::info::wrap(&json!({"chainID": chain, "imageSpec": spec}))
}

/// The credentials of a `PullImage` request. Returns `None` if it has none, or if they are for a
/// different registry.
pub fn credential(auth: &cri::Auth, image: &Reference) -> Result<Option<Credential>, Status> {
    let server = auth.server_address.rsplit("://").next().unwrap_or_default();
    let server = match server.split('/').next().unwrap_or_default() {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    };
    if !server.is_empty() && server != image.registry {
        return Ok(None);
    }
    if !auth.username.is_empty() {
        Ok(Some(Credential::from_cri_request(
            &auth.username,
            &auth.password,
        )))
    } else if !auth.identity_token.is_empty() {
        Ok(Some(Credential::from_cri_request("", &auth.identity_token)))
    } else if !auth.auth.is_empty() {
        let invalid = || Status::invalid_argument("auth is not base64 of USERNAME:PASSWORD");
        Credential::from_cri_auth(&auth.auth)
            .map(Some)
            .ok_or_else(invalid)
    } else if !auth.registry_token.is_empty() {
        Err(Status::invalid_argument(
            "a registry token is not supported: give a username and a password, or an identity token",
        ))
    } else {
        Ok(None)
    }
}
