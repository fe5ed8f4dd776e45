//! A single store that writes continuously, in a process of its own, for the tests that cut its
//! disk's power (`tests/power_cut.rs`). Each object holds a number that rises with every write.
//!
//! The process prints `has NAME NUMBER` for each object that it finds at its start, then `open`,
//! and then `wrote NAME NUMBER` for each acknowledged write.

use anyhow::Context as _;
use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{Change, Expect, Reclaim, Store, StoreConfig, Txn};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

const WRITERS: u64 = 8;
/// The number of writers that write large objects. They pause between writes, or they would crowd
/// out the writers of small objects.
const LARGE_WRITERS: u64 = 3;
const PAUSE: Duration = Duration::from_millis(20);
/// The number of objects of each writer of small objects.
const OBJECTS_PER_WRITER: u64 = 2000;

/// Runs until the process is killed. With `eager` or `reclaim`, changes move from the log to the
/// database almost at once. `reclaim` also keeps the store defragmenting, by overwriting a few
/// objects again and again.
pub async fn run(dir: PathBuf, keys: PathBuf, reclaim: bool, eager: bool) -> anyhow::Result<()> {
    let mut config = StoreConfig::single(dir, keys);
    let limits = &mut config.limits;
    // `behind` sets how long changes stay only in the log. With its defaults, the process would be
    // killed before any change is moved to the database.
    limits.behind.span = Duration::from_secs(5);
    limits.behind.lag = Duration::ZERO;
    if reclaim || eager {
        limits.log_bytes = 16 << 10;
        limits.behind.span = Duration::from_millis(5);
    }
    if reclaim {
        limits.reclaim = Reclaim {
            every: Duration::from_millis(40),
            min_waste: 16 << 10,
            ..Reclaim::default()
        };
    }
    let store = Store::open(config).await?;
    for entry in store.fresh_snapshot().await?.list(&KeyRange::all()) {
        let object: serde_json::Value = serde_json::from_slice(&entry.json)?;
        if let (Some(name), Some(number)) = (
            object["metadata"]["name"].as_str(),
            object["data"]["n"].as_str(),
        ) {
            print_line(&format!("has {name} {number}"))?;
        }
    }
    print_line("open")?;
    // Counting from the current time gives greater numbers than any earlier process wrote.
    let first_number = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let first_number = u64::try_from(first_number.as_micros())?;
    if reclaim {
        return overwrite(store, first_number).await;
    }
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(store.clone(), writer, first_number));
    }
    writers
        .join_next()
        .await
        .context("there are no writers")??
}

async fn write(store: Store, writer: u64, first_number: u64) -> anyhow::Result<()> {
    for count in 0.. {
        let number = first_number + count;
        // Multiplying by the prime 7919 scatters the sizes and the names.
        let (name, length) = if writer < LARGE_WRITERS {
            tokio::time::sleep(PAUSE).await;
            let length = 100_000 + number * 7919 % 1_000_000;
            (format!("long-{writer}-{}", count % 4), length)
        } else {
            (
                format!("short-{writer}-{}", count * 7919 % OBJECTS_PER_WRITER),
                900,
            )
        };
        store.commit(put_txn(&name, number, length)?).await?;
        print_line(&format!("wrote {name} {number}"))?;
    }
    Ok(())
}

/// Overwrites 20 objects again and again, in a scattered order.
async fn overwrite(store: Store, first_number: u64) -> anyhow::Result<()> {
    for number in first_number.. {
        let name = format!("few-{}", number * 7 % 20);
        store.commit(put_txn(&name, number, 5000)?).await?;
        print_line(&format!("wrote {name} {number}"))?;
    }
    Ok(())
}

fn put_txn(name: &str, number: u64, length: u64) -> anyhow::Result<Txn> {
    let letter = ["a", "b", "c"][usize::try_from(number % 3)?];
    let filling = letter.repeat(usize::try_from(length)?);
    let json = format!(
        r#"{{"metadata":{{"name":"{name}","namespace":"a","uid":"{name}"}},"data":{{"n":"{number}","x":"{filling}"}}}}"#
    );
    Ok(Txn::new().with(Change::Put {
        key: Key::from(format!("/registry/core/configmaps/a/{name}")),
        expect: Expect::Any,
        object: Encoded::new(json)?,
    }))
}

/// Prints a line with a single write, so that killing the process cannot leave half a line.
fn print_line(line: &str) -> std::io::Result<()> {
    std::io::stdout()
        .lock()
        .write_all(format!("{line}\n").as_bytes())
}
