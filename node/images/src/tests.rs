//! Tests of the image store: imports of valid and invalid archives, and garbage collection.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::{ImageStore, Limits, Registries, Settings};

pub(crate) fn tar_of(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, body) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(body.len() as u64);
        header.set_mode(0o644);
        header.set_cksum();
        builder.append_data(&mut header, name, *body).unwrap();
    }
    builder.into_inner().unwrap()
}

fn sha(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

struct Fixture {
    store: ImageStore,
    dir: tempfile::TempDir,
}

fn settings() -> Settings {
    Settings {
        limits: Limits {
            entries: 100,
            bytes: 20 << 20,
        },
        ..Settings::default()
    }
}

fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    Fixture {
        store: ImageStore::open(&dir.path().join("store"), Registries::default(), settings())
            .unwrap(),
        dir,
    }
}

impl Fixture {
    fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }
}

/// An image configuration with one layer. `diff_id` is the SHA-256 of the uncompressed layer.
fn image_config(diff_id: &str) -> Vec<u8> {
    format!(r#"{{"architecture":"{}","os":"linux","config":{{"Env":["A=1"],"Cmd":["sh"],"Entrypoint":null,"WorkingDir":"/w","StopSignal":"SIGQUIT"}},"rootfs":{{"type":"layers","diff_ids":["sha256:{diff_id}"]}}}}"#, crate::formats::platform::architecture()).into_bytes()
}

fn docker_archive(layer: &[u8], diff_id: &str) -> Vec<u8> {
    let config = image_config(diff_id);
    let manifest = r#"[{"Config":"c.json","RepoTags":["busybox:1.36"],"Layers":["l/layer.tar"]}]"#;
    tar_of(&[
        ("l/layer.tar", layer),
        ("c.json", &config),
        ("manifest.json", manifest.as_bytes()),
    ])
}

#[tokio::test]
async fn docker_archives_and_layouts_are_imported() {
    let fixture = fixture();
    let layer = tar_of(&[("bin/sh", b"#!"), ("etc/passwd", b"root")]);
    let image = &fixture
        .store
        .import(&fixture.file("a.tar.gz", &gzip(&docker_archive(&layer, &sha(&layer)))))
        .await
        .unwrap()[0];
    assert_eq!(image.references, ["docker.io/library/busybox:1.36"]);
    assert_eq!(image.config.cmd, ["sh"]);
    assert_eq!(image.config.stop_signal.as_deref(), Some("SIGQUIT"));
    assert_eq!(
        std::fs::read(image.layers[0].join("bin/sh")).unwrap(),
        b"#!"
    );
    assert_eq!(
        fixture.store.get("busybox:1.36").unwrap().as_ref(),
        Some(image)
    );
    assert_eq!(fixture.store.get(&image.id).unwrap().as_ref(), Some(image));
    assert_eq!(fixture.store.get("busybox:1.37").unwrap(), None);

    // Import the same content again under another name, as an OCI layout with a compressed layer.
    // Both images then share the unpacked layer.
    let zipped = gzip(&layer);
    let config = image_config(&sha(&layer));
    let descriptor = |bytes: &[u8], more: &str| {
        format!(
            r#"{{"mediaType":"x","digest":"sha256:{}","size":{}{more}}}"#,
            sha(bytes),
            bytes.len()
        )
    };
    let manifest = format!(
        r#"{{"schemaVersion":2,"config":{},"layers":[{}]}}"#,
        descriptor(&config, ""),
        descriptor(&zipped, "")
    )
    .into_bytes();
    let index = format!(
        r#"{{"schemaVersion":2,"manifests":[{}]}}"#,
        descriptor(
            &manifest,
            r#","annotations":{"org.opencontainers.image.ref.name":"other:2"}"#
        )
    );
    let blob = |bytes: &[u8]| format!("blobs/sha256/{}", sha(bytes));
    let layout = tar_of(&[
        ("index.json", index.as_bytes()),
        (&blob(&manifest), &manifest),
        (&blob(&config), &config),
        (&blob(&zipped), &zipped),
    ]);
    let other = &fixture
        .store
        .import(&fixture.file("b.tar", &layout))
        .await
        .unwrap()[0];
    assert_eq!(other.layers, image.layers);

    let by_digest = format!("other:3@sha256:{}", sha(&manifest));
    assert_eq!(fixture.store.get(&by_digest).unwrap().as_ref(), Some(other));
    assert!(fixture.store.remove(&by_digest).unwrap());
    assert_eq!(fixture.store.get(&by_digest).unwrap(), None);

    // A second store on the same directory, as in another process, sees the image. Garbage
    // collection deletes only unreferenced layers.
    let second_store = ImageStore::open(
        &fixture.dir.path().join("store"),
        Registries::default(),
        settings(),
    )
    .unwrap();
    assert_eq!(
        second_store.list().unwrap().len(),
        1,
        "both names have the same image ID"
    );
    assert!(fixture.store.remove("busybox:1.36").unwrap());
    assert!(second_store.get("busybox:1.36").unwrap().is_none());
    fixture.store.gc(&BTreeSet::new()).unwrap();
    assert!(
        second_store.get("other:2").unwrap().unwrap().layers[0]
            .join("bin/sh")
            .exists()
    );
    assert!(fixture.store.remove("other:2").unwrap());
    // A layer that a container uses is kept, even when no image refers to it.
    let in_use = image.layers.iter().cloned().collect();
    let freed = fixture.store.gc(&in_use).unwrap();
    assert!(freed > 0 && image.layers[0].join("bin/sh").exists());
    fixture.store.gc(&BTreeSet::new()).unwrap();
    assert!(!image.layers[0].exists());
}

#[tokio::test]
async fn images_are_exempt_from_garbage_collection_while_their_archive_exists() {
    let fixture = fixture();
    let layer = tar_of(&[("bin/sh", b"#!")]);
    let directory = fixture.dir.path().join("images");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(
        directory.join("a.tar"),
        docker_archive(&layer, &sha(&layer)),
    )
    .unwrap();
    let imported = fixture.store.import_directory(&directory).await;
    let id = imported[0].as_ref().unwrap()[0].id.clone();
    // `pinned` lists the images that are exempt from garbage collection.
    assert_eq!(fixture.store.pinned(), BTreeSet::from([id.clone()]));
    assert!(
        fixture.store.import_directory(&directory).await.is_empty(),
        "an unchanged archive is not imported again"
    );
    assert_eq!(
        fixture.store.pinned(),
        BTreeSet::from([id]),
        "the image stays pinned although its import was skipped"
    );
    let unmounted = directory.with_extension("away");
    std::fs::rename(&directory, &unmounted).unwrap();
    assert_eq!(fixture.store.pinned().len(), 1);
    std::fs::rename(&unmounted, &directory).unwrap();
    std::fs::remove_file(directory.join("a.tar")).unwrap();
    assert_eq!(fixture.store.pinned(), BTreeSet::new());
}

#[tokio::test]
async fn an_imported_image_is_pinned_until_it_is_replaced_or_removed() {
    let fixture = fixture();
    let path = fixture.dir.path().join("a.tar");
    let mut name = String::new();
    for layer in [tar_of(&[("one", b"1")]), tar_of(&[("two", b"2")])] {
        std::fs::write(&path, docker_archive(&layer, &sha(&layer))).unwrap();
        let image = fixture.store.import(&path).await.unwrap().remove(0);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(fixture.store.pinned(), BTreeSet::from([image.id]));
        name.clone_from(&image.references[0]);
    }
    assert!(fixture.store.remove(&name).unwrap());
    let layer = tar_of(&[("three", b"3")]);
    std::fs::write(&path, docker_archive(&layer, &sha(&layer))).unwrap();
    assert_eq!(fixture.store.import_unpinned(&path).await.unwrap().len(), 1);
    assert_eq!(fixture.store.pinned(), BTreeSet::new());
}

#[tokio::test]
async fn archives_that_misstate_their_content_are_rejected() {
    let fixture = fixture();
    let layer = tar_of(&[("bin/sh", b"#!")]);
    for (name, bytes, expected_error) in [
        (
            "wrong-diff-id.tar",
            docker_archive(&layer, &"0".repeat(64)),
            "refused",
        ),
        // The layer unpacks to more than the limit of 20 MiB in `settings`.
        (
            "bomb.tar",
            docker_archive(
                &gzip(&tar_of(&[("zeros", &vec![0; 21 << 20])])),
                &sha(&layer),
            ),
            "--image-max-layer-size",
        ),
        // This is neither a Docker archive nor an OCI layout.
        ("empty.tar", tar_of(&[("x", b"")]), "neither"),
        ("short.tar", b"junk".to_vec(), "truncated"),
        (
            "cut.tar",
            tar_of(&[("x", &[1; 2048])])[..1024].to_vec(),
            "truncated",
        ),
        (
            "garbage.tar",
            b"not a tar at all, but long enough to be looked at as if it were one".repeat(20),
            "import",
        ),
        (
            "digest.tar",
            tar_of(&[(
                "index.json",
                format!(
                    r#"{{"manifests":[{{"digest":"sha256:{}","size":1}}]}}"#,
                    "a".repeat(64)
                )
                .as_bytes(),
            )]),
            "no blob",
        ),
        (
            "traversal.tar",
            tar_of(&[(
                "index.json",
                br#"{"manifests":[{"digest":"sha256:../../../../etc/passwd","size":1}]}"#,
            )]),
            "not a sha256 digest",
        ),
    ] {
        let error = fixture
            .store
            .import(&fixture.file(name, &bytes))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected_error), "{name}: {error}");
    }
    assert!(fixture.store.list().unwrap().is_empty());
    let left: Vec<_> = std::fs::read_dir(fixture.dir.path().join("store/layers"))
        .unwrap()
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn a_directory_is_imported_once() {
    let fixture = fixture();
    let layer = tar_of(&[("bin/sh", b"#!")]);
    let images = fixture.dir.path().join("images");
    std::fs::create_dir(&images).unwrap();
    std::fs::write(images.join("b.tar"), docker_archive(&layer, &sha(&layer))).unwrap();
    std::fs::write(images.join("a.tar"), b"broken").unwrap();
    let first = fixture.store.import_directory(&images).await;
    assert_eq!(
        first.iter().map(Result::is_ok).collect::<Vec<_>>(),
        [false, true]
    );
    assert_eq!(
        fixture.store.import_directory(&images).await.len(),
        1,
        "only the broken one is tried again"
    );
    assert!(
        fixture
            .store
            .import_directory(Path::new("/does/not/exist"))
            .await
            .is_empty()
    );
}

#[tokio::test]
async fn a_refused_connection_fails_the_pull_at_once() {
    let fixture = fixture();
    let error = fixture
        .store
        .pull("127.0.0.1:1/x:1", &[])
        .await
        .unwrap_err();
    assert_eq!(error.reason.as_str(), "ErrImagePull");
    assert_eq!(
        error.message,
        "failed to pull and unpack image \"127.0.0.1:1/x:1\": 127.0.0.1:1: Connection refused (os error 111)"
    );
    assert_eq!(
        fixture
            .store
            .pull("No Such", &[])
            .await
            .unwrap_err()
            .reason
            .as_str(),
        "InvalidImageName"
    );
}

#[tokio::test]
async fn gzip_and_zstd_layers_are_unpacked_at_any_compression_ratio() {
    let layer = tar_of(&[("zeros", &vec![0; 16 << 20])]);
    // zstd's window sizes are given as powers of two.
    let (window_of_1_mib, window_of_256_mib) = (20, 28);
    let compress_zstd = |window_log| {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(window_log).unwrap();
        encoder.write_all(&layer).unwrap();
        encoder.finish().unwrap()
    };
    // This blob begins with a skippable zstd frame.
    let skippable = [
        b"\x5a\x2a\x4d\x18\x01\0\0\0x".to_vec(),
        compress_zstd(window_of_1_mib),
    ]
    .concat();
    let two_gzip_members = [gzip(&layer[..700]), gzip(&layer[700..])].concat();
    for blob in [
        two_gzip_members,
        skippable,
        compress_zstd(window_of_256_mib),
    ] {
        let fixture = fixture();
        let archive = fixture.file("a.tar", &docker_archive(&blob, &sha(&layer)));
        let image = &fixture.store.import(&archive).await.unwrap()[0];
        let file = image.layers[0].join("zeros").metadata().unwrap();
        assert_eq!(file.len(), 16 << 20);
        let bytes_on_disk = file.blocks() * 512;
        assert!(bytes_on_disk < (4 << 20), "the file of zeros is sparse");
    }
}

#[tokio::test]
async fn leftovers_of_interrupted_pulls_are_deleted_but_recent_downloads_stay() {
    let fixture = fixture();
    let layer = tar_of(&[("bin/sh", b"#!")]);
    fixture
        .store
        .import(&fixture.file("a.tar", &docker_archive(&layer, &sha(&layer))))
        .await
        .unwrap();
    let staged = format!("layers/{}a", *crate::unpack::STAGED_PREFIX);
    let blob = format!("blobs/sha256/{}", sha(&layer));
    // Each row has a path in the store, its age in seconds, and whether it is kept.
    let files = [
        // `ingest` holds partial downloads.
        ("ingest/recent", 60, true),
        ("ingest/old", 7200, false),
        ("ingest/.tmp1", 60, false),
        ("layers/.unpack-1", 60, false),
        // A staged layer is unpacked but not yet renamed. It is usable only until the next reboot.
        ("layers/.staged-of-another-boot", 60, false),
        (&staged, 60, true),
        // A finished layer is left to garbage collection.
        ("layers/unreferenced", 7200, true),
        // A blob is not needed once its layer is unpacked.
        (&blob, 60, false),
    ];
    let root = fixture.dir.path().join("store");
    for (name, age, _) in files {
        let modified = std::time::SystemTime::now() - std::time::Duration::from_secs(age);
        std::fs::File::create(root.join(name))
            .unwrap()
            .set_modified(modified)
            .unwrap();
    }
    fixture.store.collect_leftovers().unwrap();
    for (name, _, stays) in files {
        assert_eq!(root.join(name).exists(), stays, "{name}");
    }
    assert!(
        fixture.store.get("busybox:1.36").unwrap().unwrap().layers[0]
            .join("bin/sh")
            .exists()
    );
}

#[tokio::test]
async fn a_reimport_after_an_upgrade_adds_missing_tags_and_moves_none() {
    let fixture = fixture();
    let [old, new] = [b"1", b"2"].map(|version| {
        let layer = tar_of(&[("version", version)]);
        docker_archive(&layer, &sha(&layer))
    });
    let archive = fixture.file("old.tar", &old);
    fixture.store.import_directory(fixture.dir.path()).await;
    // Both archives have the tag `busybox:1.36`.
    let tagged_id = || fixture.store.get("busybox:1.36").unwrap().unwrap().id;
    let old_id = tagged_id();
    fixture
        .store
        .import(&fixture.file("new", &new))
        .await
        .unwrap();
    let new_id = tagged_id();
    // Simulates an upgrade: without the import format's version (2) in `imported.json`, the archive
    // counts as imported by an earlier release, and is imported again.
    let reimport_after_upgrade = async || {
        let record = fixture.dir.path().join("store/imported.json");
        let text = std::fs::read_to_string(&record).unwrap();
        std::fs::write(record, text.replace(" 2\"", "\"")).unwrap();
        fixture.store.import_directory(fixture.dir.path()).await
    };
    assert!(reimport_after_upgrade().await[0].is_ok());
    assert_eq!(tagged_id(), new_id, "an existing tag is not moved");
    fixture.store.remove("busybox:1.36").unwrap();
    assert!(reimport_after_upgrade().await[0].is_ok());
    assert_eq!(tagged_id(), old_id, "a missing tag is added");

    fixture
        .store
        .import(&fixture.dir.path().join("new"))
        .await
        .unwrap();
    let changed = std::fs::File::open(archive).unwrap();
    changed.set_modified(std::time::UNIX_EPOCH).unwrap();
    fixture.store.import_directory(fixture.dir.path()).await;
    assert_eq!(tagged_id(), old_id, "a changed archive moves its tags");
}
