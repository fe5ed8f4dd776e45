//! Finds the images in an image archive, and their names. They are listed in the archive's
//! `index.json` (OCI layout) or `manifest.json` (`docker save`). The archive's files have already
//! been copied into `Blobs`, the content-addressed store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use crate::formats::json;
use crate::formats::manifest::{Descriptor, DockerImage, Document, MAX_DOCUMENT_BYTES};
use crate::formats::platform::{self, Documents, SelectError};
use crate::formats::reference::{InvalidReference, Reference};
use crate::store::blobs::{BlobError, Blobs};
use crate::unpack::rooted::clean;

#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    #[error("it holds neither an index.json (OCI layout) nor a manifest.json (docker archive)")]
    Unknown,
    #[error("it holds no image for this machine")]
    Empty,
    #[error("manifest.json names {0:?}, which is not in the archive")]
    Missing(String),
    #[error("{0} cannot be read: {1}")]
    Unreadable(&'static str, #[source] serde_json::Error),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Name(#[from] InvalidReference),
}

/// Each image's manifest digest, with the image's names, such as `NAME:TAG` and `NAME@DIGEST`.
type Images = Vec<(String, Vec<String>)>;
/// The digests of the archive's files, by their paths in the archive.
type Files = BTreeMap<PathBuf, String>;

pub(super) fn images(blobs: &Blobs, files: &Files, archive: &Path) -> Result<Images, LayoutError> {
    let oci_images = files
        .get(Path::new("index.json"))
        .map(|digest| oci(blobs, digest, archive));
    let docker_images = files
        .get(Path::new("manifest.json"))
        .map(|digest| docker(blobs, files, digest))
        .transpose()?;
    let mut images = match (oci_images, docker_images) {
        (None, None) => return Err(LayoutError::Unknown),
        (Some(oci_result), None) => oci_result?,
        // Docker 25 and later write both files. `index.json` is preferred, because only it has the
        // same manifest digests as the registry.
        (Some(Ok(oci_images)), Some(docker_images))
            if has_all_names(&oci_images, &docker_images) =>
        {
            oci_images
        }
        // `index.json` is absent or unreadable, or lacks some names.
        (_, Some(docker_images)) => docker_images,
    };
    // An image without a name is stored under its digest.
    for (manifest_digest, names) in &mut images {
        if names.is_empty() {
            names.push(manifest_digest.clone());
        }
    }
    if images.is_empty() {
        return Err(LayoutError::Empty);
    }
    Ok(images)
}

/// Whether `index.json` names every one of its images, and has all the tags of `manifest.json`.
fn has_all_names(oci_images: &Images, docker_images: &Images) -> bool {
    if oci_images.is_empty() || oci_images.iter().any(|(_, names)| names.is_empty()) {
        return false;
    }
    let oci_names: BTreeSet<&String> = oci_images.iter().flat_map(|(_, names)| names).collect();
    let mut docker_tags = docker_images.iter().flat_map(|(_, tags)| tags);
    docker_tags.all(|tag| oci_names.contains(tag))
}

fn parse<T: DeserializeOwned>(
    blobs: &Blobs,
    name: &'static str,
    digest: &str,
) -> Result<T, LayoutError> {
    json::from_slice(&blobs.read(digest, MAX_DOCUMENT_BYTES)?)
        .map_err(|error| LayoutError::Unreadable(name, error))
}

/// Reads `manifest.json`, which has this `digest`, and stores a generated manifest for each image.
fn docker(blobs: &Blobs, files: &Files, digest: &str) -> Result<Images, LayoutError> {
    let describe = |name: &String, media_type: &str| match files.get(&clean(Path::new(name))) {
        Some(digest) => Ok(Descriptor {
            media_type: media_type.into(),
            digest: digest.clone(),
            size: blobs.size(digest),
            ..Descriptor::default()
        }),
        None => Err(LayoutError::Missing(name.clone())),
    };
    let mut images = Vec::new();
    for image in parse::<Vec<DockerImage>>(blobs, "manifest.json", digest)? {
        let layers = image
            .layers
            .iter()
            .map(|layer| describe(layer, "application/vnd.docker.image.rootfs.diff.tar"));
        let document = Document {
            schema_version: 2,
            media_type: Some("application/vnd.docker.distribution.manifest.v2+json".into()),
            config: Some(describe(
                &image.config,
                "application/vnd.docker.container.image.v1+json",
            )?),
            layers: layers.collect::<Result<_, _>>()?,
            manifests: Vec::new(),
        };
        let bytes = serde_json::to_vec(&document).expect("a manifest has only strings as keys");
        let mut names = Vec::new();
        for name in &image.repo_tags {
            names.extend(references(name, None)?);
        }
        images.push((blobs.put(&bytes)?, names));
    }
    Ok(images)
}

/// Reads `index.json`, which has this `digest`.
fn oci(blobs: &Blobs, digest: &str, archive: &Path) -> Result<Images, LayoutError> {
    let index: Document = parse(blobs, "index.json", digest)?;
    let mut images = Vec::new();
    let mut seen_names = BTreeSet::new();
    // List the entries for this machine's platform, the best first. Then add all named entries, so
    // that a name which exists only for another platform is tried too.
    let mut entries = platform::candidates(&index.manifests);
    entries.extend(
        index
            .manifests
            .iter()
            .filter(|entry| annotated_name(entry, archive).is_some()),
    );
    for entry in entries {
        let name = annotated_name(entry, archive);
        // Only the first entry of each name is used. An unnamed entry is identified by its digest.
        let identity = name.clone().unwrap_or_else(|| entry.digest.clone());
        let is_first = seen_names.insert(identity);
        if !is_first {
            continue;
        }
        // The entry may be a nested index, so follow it to the manifest for this machine.
        let manifest_digest =
            match futures::executor::block_on(platform::select(blobs, &entry.digest)) {
                Ok((manifest_digest, _)) => manifest_digest,
                Err(LayoutError::Select(SelectError::NoMatch)) => continue,
                Err(error) => return Err(error),
            };
        let names = match name {
            Some(name) => references(&name, Some(&entry.digest))?,
            None => Vec::new(),
        };
        images.push((manifest_digest, names));
    }
    Ok(images)
}

impl Documents for Blobs {
    type Error = LayoutError;

    async fn manifest(&self, digest: &str) -> Result<Vec<u8>, LayoutError> {
        Ok(self.read(digest, MAX_DOCUMENT_BYTES)?)
    }

    async fn config(&self, blob: &Descriptor) -> Result<Vec<u8>, LayoutError> {
        Ok(self.read(&blob.digest, MAX_DOCUMENT_BYTES)?)
    }
}

/// Returns the image name from an entry's annotations. If the OCI annotation has only a tag, the
/// archive's file name serves as the repository.
fn annotated_name(entry: &Descriptor, archive: &Path) -> Option<String> {
    let annotations = entry.annotations.as_ref()?;
    if let Some(name) = annotations.get("io.containerd.image.name") {
        return Some(name.clone());
    }
    let name = annotations.get("org.opencontainers.image.ref.name")?;
    if name.contains([':', '/', '@']) {
        return Some(name.clone());
    }
    let repository = archive
        .file_prefix()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    Some(format!("{repository}:{name}"))
}

/// Returns the references to store for an image, as k3s does. These are `NAME:TAG` if `name` has a
/// tag, and `NAME@DIGEST` for each known digest: the one in `name`, and `index_digest` from the
/// archive's `index.json`.
fn references(name: &str, index_digest: Option<&String>) -> Result<Vec<String>, InvalidReference> {
    let parsed = Reference::parse(name)?;
    let by_tag = parsed
        .tag
        .iter()
        .map(|tag| format!("{}:{tag}", parsed.name()));
    let digests = parsed.digest.iter().chain(index_digest);
    let by_digest = digests.map(|digest| parsed.at(digest));
    Ok(by_tag.chain(by_digest).collect())
}
