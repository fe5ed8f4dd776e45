//! `caravel snapshot`: saves, lists, verifies and restores backups of the datastore.
//!
//! A snapshot is *proven* once it has been restored to a temporary directory and the restored
//! datastore has been opened. A snapshot's *head* is its header, which has the cluster ID, the
//! revision and the time.

use crate::cli::{AdminArgs, Output, SnapshotCommand};
use crate::commands::progress::{self, Progress, mib};
use crate::commands::quorum::member;
use crate::daemons::server;
use anyhow::Context as _;
use caravel_diagnostics::plain::plain;
use caravel_rpc::cluster::v1::{SaveSnapshotRequest, SnapshotInfo};
use caravel_server::backups::s3::{Name, Remote, Stored};
use caravel_server::backups::{self, Proof, Restore, Restored, S3Config};
use caravel_store::backup::BackupHead;
use serde_json::json;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The exit status if a snapshot is intact, but no trial restore was possible.
const UNPROVEN: u8 = 3;

/// A snapshot that was written to a file.
pub struct Saved {
    head: BackupHead,
    pub path: PathBuf,
    /// The reason why no trial restore has succeeded, unless one has.
    pub unproven: Option<String>,
}

pub async fn run(command: SnapshotCommand) -> anyhow::Result<ExitCode> {
    match command {
        SnapshotCommand::Save {
            admin,
            file,
            keys,
            location,
        } => {
            let bucket = location.into_config()?;
            let Saved {
                head,
                path,
                unproven,
            } = save_to(&admin, file, keys).await?;
            println!("{}", path.display());
            if let Some(bucket) = bucket {
                let name = Name::new(&head, None);
                let upload = async { Remote::open(&bucket)?.upload(&name, &path).await };
                let uploaded = Box::pin(upload).await;
                uploaded.with_context(|| format!("the snapshot is only in {}", path.display()))?;
                println!("{}", bucket.url(&name.to_string()));
            }
            if let Some(reason) = unproven {
                eprintln!("The snapshot is saved and intact, but not proven: {reason}");
                return Ok(ExitCode::from(UNPROVEN));
            }
        }
        SnapshotCommand::List {
            dir,
            output,
            location,
        } => {
            if let Some(bucket) = location.into_config()? {
                let stored = Box::pin(Remote::open(&bucket)?.list()).await?;
                match output {
                    Output::Table => print!("{}", s3_table(&stored)),
                    Output::Json => println!("{:#}", s3_json_output(&bucket, &stored)),
                }
                return Ok(ExitCode::SUCCESS);
            }
            let found = backups::list_checked(&dir)?;
            match output {
                Output::Table => print!("{}", table(&found)),
                Output::Json => println!("{:#}", json_output(&found)),
            }
        }
        SnapshotCommand::Verify {
            file,
            keys,
            location,
        } => {
            let file = fetch(file, location.into_config()?).await?;
            let verified = caravel_host::spawn_blocking(move || {
                backups::verify((*file).as_ref(), &keys, &mut restore_progress())
            });
            let verified = verified.await?;
            let summary = summarize(&verified.head);
            if let Some(reason) = verified.unproven {
                eprintln!(
                    "The snapshot is intact ({summary}), but not proven, because {reason}. Set TMPDIR to a writable directory with more space"
                );
                return Ok(ExitCode::from(UNPROVEN));
            }
            eprintln!("The snapshot is valid: {summary}");
            // Scripts match this line. "whole" means that the snapshot is proven.
            if !std::io::stdout().is_terminal() {
                println!("whole: {summary}");
            }
        }
        SnapshotCommand::Restore {
            file,
            keys,
            replace,
            s3,
            server,
        } => {
            let bucket = server.s3.clone().if_selected(s3)?;
            let config = server::config(*server)?;
            let file = fetch(file, bucket).await?;
            let restored = caravel_host::spawn_blocking(move || {
                let request = Restore {
                    file: (*file).as_ref(),
                    keys: keys.as_deref(),
                    replace,
                };
                backups::restore(&config, request, &mut restore_progress())
            });
            report(&restored.await?);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn report(restored: &Restored) {
    println!("restored: {}", summarize(&restored.head));
    if let Some(old_datastore) = &restored.old_datastore {
        println!("the old datastore is now {}", old_datastore.display());
    }
    match &restored.kept {
        Ok(kept) => kept
            .iter()
            .for_each(|what| println!("kept from the old datastore: {what}")),
        Err(reason) => eprintln!(
            "warning: {reason}, so the CA, the token key, the join tokens and the revocations are those of the snapshot. Repeat every rotation and revocation since then"
        ),
    }
    println!(
        "start this server (on a new machine: `caravel install server`, or `caravel install up` to run pods there too). For each other server, move its data directory away and run the command that `caravel member add` prints"
    );
}

/// Returns the path of the snapshot `file`. With a `bucket`, the snapshot is first downloaded from
/// S3 to a temporary file, which is deleted when the result is dropped.
async fn fetch(
    file: PathBuf,
    bucket: Option<S3Config>,
) -> anyhow::Result<Box<dyn AsRef<Path> + Send>> {
    let name = file.to_string_lossy();
    let Some(bucket) = bucket else {
        anyhow::ensure!(!name.starts_with("s3://"), "{name} is in S3: add --s3");
        return Ok(Box::new(file));
    };
    let remote = Remote::open(&bucket)?;
    Ok(Box::new(Box::pin(remote.download(&name)).await?))
}

/// Saves a snapshot to `file`, or under a generated name in the current directory. If the server
/// cannot prove it, this machine tries, with the encryption keys in the directory `keys`.
pub async fn save_to(
    admin: &AdminArgs,
    file: Option<PathBuf>,
    keys: PathBuf,
) -> anyhow::Result<Saved> {
    let (_, mut client) = member::connect(admin).await?;
    let response = client.save_snapshot(SaveSnapshotRequest {}).await;
    let response = response.map_err(|status| member::refused(&status))?;
    let mut saved = save(response.into_inner(), file).await?;
    let (path, on_server) = (saved.path.clone(), saved.unproven.take());
    saved.unproven = caravel_host::spawn_blocking(move || {
        let is_intact = backups::is_intact(&path);
        anyhow::ensure!(
            is_intact.with_context(|| format!("read {}", path.display()))?,
            "{} differs from what the server sent: check its disk",
            path.display()
        );
        let Some(on_server) = on_server else {
            return Ok(None);
        };
        let here = match backups::verify(&path, &keys, &mut restore_progress()) {
            Ok(verified) => verified.unproven,
            Err(error) => Some(caravel_client::describe(&error)),
        };
        Ok(here.map(|here| format!("on the server, {on_server}. On this machine, {here}")))
    })
    .await?;
    Ok(saved)
}

/// Writes the streamed snapshot to a file, which appears only once it is complete.
async fn save(
    mut stream: tonic::Streaming<caravel_rpc::cluster::v1::SaveSnapshotResponse>,
    file: Option<PathBuf>,
) -> anyhow::Result<Saved> {
    let next = stream.message().await;
    let first = next
        .map_err(|status| member::refused(&status))?
        .context("the server sent nothing")?;
    let info = first.info.context("the server sent no snapshot header")?;
    let path = file.unwrap_or_else(|| backups::file_name(&head_of(&info)).into());
    let writing = || format!("write {}", path.display());
    // Remove the temporary files that interrupted saves have left in the target's directory.
    caravel_host::files::remove_abandoned(&path.with_file_name("."));
    let mut out = caravel_host::files::Replacement::new(&path, 0o600).with_context(writing)?;
    let (mut bytes, mut progress) = (0, Progress::begin());
    let mut piece = first.piece;
    let mut unproven = Some("no trial restore ran".to_owned());
    loop {
        out.write_all(&piece).with_context(writing)?;
        bytes += piece.len();
        // `about_bytes` is the server's estimate of the total size.
        progress.update(|| {
            let (objects, revision) = (info.objects, info.revision);
            let amount = progress::format_bytes(bytes as u64, info.about_bytes.max(bytes as u64));
            format!("saving revision {revision}, {objects} objects: about {amount}")
        });
        match stream.message().await {
            Ok(Some(next)) => {
                piece = next.piece;
                if next.proven {
                    unproven = None;
                } else if !next.unproven_reason.is_empty() {
                    unproven = Some(plain(&next.unproven_reason).to_string());
                }
            }
            Ok(None) => break,
            Err(status) => return Err(member::refused(&status)),
        }
    }
    out.commit().with_context(writing)?;
    drop(progress);
    eprintln!(
        "Saved {} ({:.1} MiB): {}",
        path.display(),
        mib(bytes as u64),
        summarize(&head_of(&info))
    );
    Ok(Saved {
        head: head_of(&info),
        path,
        unproven,
    })
}

fn head_of(info: &SnapshotInfo) -> BackupHead {
    BackupHead {
        cluster: info.cluster.clone(),
        revision: info.revision,
        objects: info.objects,
        created: info.created,
        scheduled_by: None,
    }
}

fn restore_progress() -> impl FnMut(u64, u64) {
    let mut progress = Progress::begin();
    move |objects, total| {
        if objects < total {
            progress.update(|| format!("writing: {objects} of {total} objects"));
        } else {
            progress.next_phase(&format!("opening the {total} restored objects"));
        }
    }
}

fn proof_label(proof: &Proof) -> &'static str {
    match proof {
        Proof::Proven => "proven",
        Proof::Failed(_) => "failed",
        Proof::Unchecked => "unchecked",
    }
}

fn summarize(head: &BackupHead) -> String {
    format!(
        "revision {}, {} objects, taken at {}",
        head.revision,
        head.objects,
        format_time(head.created)
    )
}

fn format_time(seconds: u64) -> String {
    let at = i64::try_from(seconds)
        .ok()
        .and_then(|seconds| k8s_openapi::jiff::Timestamp::from_second(seconds).ok());
    at.map_or_else(|| seconds.to_string(), |at| at.to_string())
}

fn table(found: &[backups::BackupFile]) -> String {
    let mut text = format!(
        "{:<22} {:<17} {:<10} {:<10} {:<10} FILE\n",
        "TAKEN", "REVISION", "OBJECTS", "MIB", "PROOF"
    );
    for file in found {
        let unknown = || "unreadable".to_owned();
        let head = file.head.as_ref();
        text.push_str(&format!(
            "{:<22} {:<17} {:<10} {:<10.1} {:<10} {}\n",
            head.map_or_else(unknown, |head| format_time(head.created)),
            head.map_or_else(String::new, |head| head.revision.to_string()),
            head.map_or_else(String::new, |head| head.objects.to_string()),
            mib(file.bytes),
            proof_label(&file.proof),
            file.path.display()
        ));
    }
    text
}

fn json_output(found: &[backups::BackupFile]) -> serde_json::Value {
    let all = found.iter().map(|file| {
        let failure = match &file.proof {
            Proof::Failed(reason) => Some(reason),
            Proof::Proven | Proof::Unchecked => None,
        };
        json!({
            "path": file.path,
            "bytes": file.bytes,
            "snapshot": file.head,
            "proof": proof_label(&file.proof),
            "proofFailure": failure,
        })
    });
    json!({ "snapshots": all.collect::<Vec<_>>() })
}

fn s3_table(stored: &[Stored]) -> String {
    let mut text = format!("{:<22} {:<17} {:<10} NAME\n", "TAKEN", "REVISION", "MIB");
    for Stored { name, bytes } in stored {
        let (taken, revision, size) = (format_time(name.created), name.revision, mib(*bytes));
        text += &format!("{taken:<22} {revision:<17} {size:<10.1} {name}\n");
    }
    text
}

fn s3_json_output(bucket: &S3Config, stored: &[Stored]) -> serde_json::Value {
    let all = stored.iter().map(|Stored { name, bytes }| {
        json!({
            "path": bucket.url(&name.to_string()),
            "bytes": bytes,
            "server": name.server,
            "snapshot": {"cluster": name.cluster, "revision": name.revision, "created": name.created},
        })
    });
    json!({ "snapshots": all.collect::<Vec<_>>() })
}
