//! Uploads the new binary of an upgrade to all machines, and has each machine verify the binary,
//! before any machine restarts.

use super::Upgrade;
use super::client::Failure;
use super::plan::Machine;
use crate::commands::progress;
use anyhow::Context as _;
use caravel_diagnostics::plain::plain;
use caravel_upgrade::protocol::{CHUNK, Call, Status};
use futures::{StreamExt as _, TryStreamExt as _};
use std::cell::Cell;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

const CONCURRENCY: usize = 4;
const ATTEMPTS: u32 = 5;
const BACKOFF: Duration = Duration::from_secs(1);

pub async fn to_all(upgrade: &Upgrade, machines: &[&Machine]) -> anyhow::Result<()> {
    let mut total = 0;
    for machine in machines {
        let program = upgrade.programs.for_architecture(machine.architecture())?;
        total += program.size;
    }
    let sent = Cell::new(0);
    let advance = |bytes| {
        sent.set(sent.get() + bytes);
        let text = || format!("uploading: {}", progress::format_bytes(sent.get(), total));
        upgrade.progress.borrow_mut().update(text);
    };
    let uploads = futures::stream::iter(machines).map(Ok);
    let uploads = uploads.try_for_each_concurrent(CONCURRENCY, async |machine| {
        let uploaded = to_one(upgrade, machine, &advance).await;
        uploaded.with_context(|| machine.to_string())
    });
    uploads.await?;
    upgrade.report("Each machine has verified the binary's checksum, and its own configuration");
    Ok(())
}

/// Uploads the part of the binary that the machine does not have yet. `advance` reports progress,
/// and is called with the size of each part that the machine has received.
pub async fn to_one(
    upgrade: &Upgrade,
    machine: &Machine,
    advance: &dyn Fn(u64),
) -> anyhow::Result<()> {
    let program = upgrade.programs.for_architecture(machine.architecture())?;
    let (checksum, size) = (&program.checksum, program.size);
    let status = call_with_retries(upgrade, machine, Call::Status, &[]).await?;
    // The machine already runs this binary.
    if status.sha256 == checksum.as_str() {
        advance(size);
        return Ok(());
    }
    // An interrupted upload of the same binary is resumed.
    let earlier_upload = status
        .upload
        .filter(|upload| upload.sha256 == checksum.as_str());
    let present = earlier_upload
        .as_ref()
        .map_or(0, |upload| upload.bytes.min(size));
    advance(present);
    for offset in (present..size).step_by(CHUNK) {
        let mut chunk = vec![0; CHUNK.min(usize::try_from(size - offset)?)];
        let read = program.file.read_exact_at(&mut chunk, offset);
        read.context("read the binary")?;
        let part = Call::Upload {
            checksum: checksum.clone(),
            offset,
            size,
        };
        call_with_retries(upgrade, machine, part, &chunk).await?;
        advance(chunk.len() as u64);
    }
    // The machine reports an upload's version only once it has verified the upload.
    let version = match earlier_upload.and_then(|upload| upload.version) {
        Some(version) => version,
        None => {
            let verify = Call::Verify(checksum.clone());
            let verified = call_with_retries(upgrade, machine, verify, &[])
                .await?
                .upload;
            verified
                .and_then(|upload| upload.version)
                .unwrap_or_default()
        }
    };
    anyhow::ensure!(
        version == upgrade.programs.version,
        "the file for its architecture is of release {}, not {}",
        plain(&version),
        upgrade.programs.version
    );
    Ok(())
}

/// Makes up to `ATTEMPTS` attempts, as long as the machine is unreachable.
async fn call_with_retries(
    upgrade: &Upgrade,
    machine: &Machine,
    call: Call,
    body: &[u8],
) -> Result<Status, Failure> {
    for attempt in 1..ATTEMPTS {
        match upgrade.client.call(machine.daemon(), &call, body).await {
            Err(Failure::Unreachable(_)) => tokio::time::sleep(BACKOFF * attempt).await,
            result => return result,
        }
    }
    // The result of the last attempt is final.
    upgrade.client.call(machine.daemon(), &call, body).await
}
