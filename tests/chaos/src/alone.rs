//! A store in a process of its own that writes without a pause, for a test that takes its power away: short objects and long ones.
//!
//! On standard output: `has NAME NUMBER` for each object that it found, `open`, then `wrote NAME NUMBER` for each write that was
//! acknowledged.

use anyhow::Context as _;
use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{Change, Expect, Reclaim, Store, StoreConfig, Txn};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// Of these some write long objects, with a pause, lest there is nothing else.
const WRITERS: u64 = 8;
const LONG: u64 = 3;
const PAUSE: Duration = Duration::from_millis(20);
const NAMES: u64 = 2000;

pub async fn run(dir: PathBuf, keys: PathBuf, reclaim: bool, eager: bool) -> anyhow::Result<()> {
    let mut config = StoreConfig::single(dir, keys);
    let limits = &mut config.limits;
    // A life is too short for the default lag.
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
            say(&format!("has {name} {number}"))?;
        }
    }
    say("open")?;
    // Greater than in any earlier life.
    let begun = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let begun = u64::try_from(begun.as_micros())?;
    if reclaim {
        return overwrite(store, begun).await;
    }
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(store.clone(), writer, begun));
    }
    writers.join_next().await.context("nobody writes")??
}

async fn write(store: Store, writer: u64, begun: u64) -> anyhow::Result<()> {
    for count in 0.. {
        let number = begun + count;
        let (name, length) = if writer < LONG {
            tokio::time::sleep(PAUSE).await;
            let length = 100_000 + number * 7919 % 1_000_000;
            (format!("long-{writer}-{}", count % 4), length)
        } else {
            (format!("short-{writer}-{}", count * 7919 % NAMES), 900)
        };
        store.commit(object(&name, number, length)?).await?;
        say(&format!("wrote {name} {number}"))?;
    }
    Ok(())
}

async fn overwrite(store: Store, begun: u64) -> anyhow::Result<()> {
    for number in begun.. {
        let name = format!("few-{}", number * 7 % 20);
        store.commit(object(&name, number, 5000)?).await?;
        say(&format!("wrote {name} {number}"))?;
    }
    Ok(())
}

fn object(name: &str, number: u64, length: u64) -> anyhow::Result<Txn> {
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

/// A line at once, whole.
fn say(line: &str) -> std::io::Result<()> {
    std::io::stdout()
        .lock()
        .write_all(format!("{line}\n").as_bytes())
}
