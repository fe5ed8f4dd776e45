//! Reads a container's CRI log file, with the options of `kubectl logs`.
//!
//! As in Kubernetes, only the current file is read. A *follower* is a reader that waits for more
//! output, as with `kubectl logs -f`. If the file is rotated, a follower reads the old file to its
//! end, and continues with the new file. Upstream: `pkg/kubelet/kuberuntime/logs/logs.go`.
//!
//! The file has one entry per line. A long line of output is split into partial entries (`P`),
//! and ends with a full one (`F`). These two entries are returned as the one line `hello`:
//!
//! ```text
//! 2026-01-01T00:00:03Z stdout P hel
//! 2026-01-01T00:00:04Z stdout F lo
//! ```

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use jiff::Timestamp;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

pub mod line;

/// How often a follower polls for more output at the end of the file.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const BLOCK_BYTES: usize = 32 * 1024;
/// The runtime never writes a line this long to a log file, so a longer one is dropped.
const MAX_LINE: usize = 256 * 1024;

#[derive(Clone, Default)]
pub struct LogOptions {
    pub follow: bool,
    /// Return only this many lines from the end.
    pub tail: Option<u64>,
    pub since: Option<Timestamp>,
    pub timestamps: bool,
    pub limit_bytes: Option<u64>,
    /// `Some(true)`: stderr only; `Some(false)`: stdout only.
    pub stderr: Option<bool>,
}

/// Returns whether the container may still write. Once this returns false, a follower stops at the
/// end of the file.
pub type Alive = Arc<dyn Fn() -> bool + Send + Sync>;

struct Reader {
    path: PathBuf,
    file: File,
    options: LogOptions,
    alive: Alive,
    /// The bytes that were read from the file, but not parsed yet.
    raw: Vec<u8>,
    /// Whether the next entry continues the previous line, and so gets no timestamp.
    in_partial_line: bool,
    /// The rest of `limit_bytes`.
    output_bytes_left: Option<u64>,
    /// How many more bytes may be read from the file. Reading stops at the size that the file had
    /// when the request arrived. A follower has no such limit.
    input_bytes_left: u64,
    /// Whether `limit_bytes` has been reached.
    done: bool,
}

/// Streams the log in chunks. The file must exist, but may be empty.
pub async fn read(
    path: PathBuf,
    options: LogOptions,
    alive: Alive,
) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send> {
    let mut file = File::open(&path).await?;
    let size = file.metadata().await?.len();
    let start = match options.tail {
        Some(tail) => tail_start(&mut file, size, tail).await?,
        None => 0,
    };
    file.seek(io::SeekFrom::Start(start)).await?;
    let input_bytes_left = if options.follow {
        u64::MAX
    } else {
        size - start
    };
    let output_bytes_left = options.limit_bytes;
    let reader = Reader {
        path,
        file,
        options,
        alive,
        raw: Vec::new(),
        in_partial_line: false,
        output_bytes_left,
        input_bytes_left,
        done: false,
    };
    Ok(futures::stream::try_unfold(
        reader,
        |mut reader| async move { Ok(reader.next().await?.map(|chunk| (chunk, reader))) },
    ))
}

impl Reader {
    /// Reads blocks until one yields output. Returns `None` at the end of the log.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if self.done {
                return Ok(None);
            }
            // Check before reading, so that output which is written just before the container exits is not missed.
            let may_grow = self.options.follow && (self.alive)();
            let mut block = vec![0u8; BLOCK_BYTES];
            let length = (&mut self.file)
                .take(self.input_bytes_left)
                .read(&mut block)
                .await?;
            self.input_bytes_left -= length as u64;
            if length > 0 {
                self.raw.extend_from_slice(&block[..length]);
                let chunk = self.render();
                if !chunk.is_empty() {
                    return Ok(Some(chunk.into()));
                }
                continue;
            }
            // This is the end of the file. A follower continues in a rotated file, or waits for
            // more output while the container runs.
            if !self.options.follow {
                return Ok(None);
            }
            if self.follow_rotation().await? {
                continue;
            }
            if !may_grow {
                return Ok(None);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Handles a rotation at the end of the open file. Returns true if there is more to read, in the old file or in the new one.
    async fn follow_rotation(&mut self) -> io::Result<bool> {
        let open_file = self.file.metadata().await?;
        match tokio::fs::metadata(&self.path).await {
            Ok(current) if current.ino() != open_file.ino() || current.dev() != open_file.dev() => {
                // Lines may have been written between our last read and the rename. If so, seek
                // back, so that `next` reads them.
                let mut rest = Vec::new();
                (&mut self.file)
                    .take(MAX_LINE as u64 * 4)
                    .read_to_end(&mut rest)
                    .await?;
                if !rest.is_empty() {
                    self.file
                        .seek(io::SeekFrom::Current(-(rest.len() as i64)))
                        .await?;
                    return Ok(true);
                }
                self.file = File::open(&self.path).await?;
                Ok(true)
            }
            Ok(_) => Ok(false),
            // The log was removed with its pod, or the new file has not been created yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Removes all complete lines from `raw`, and returns their filtered and formatted output.
    fn render(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        let Some(end) = self.raw.iter().rposition(|byte| *byte == b'\n') else {
            if self.raw.len() > MAX_LINE {
                self.raw.clear();
            }
            return out;
        };
        for entry in self.raw[..end].split(|byte| *byte == b'\n') {
            let Some(line) = line::parse(entry) else {
                continue;
            };
            let LogOptions { stderr, since, .. } = self.options;
            let is_other_stream = stderr.is_some_and(|stderr| stderr != line.stderr);
            if is_other_stream || since.is_some_and(|since| line.is_before(since)) {
                continue;
            }
            if self.options.timestamps && !self.in_partial_line {
                out.extend_from_slice(line.timestamp.as_bytes());
                out.push(b' ');
            }
            out.extend_from_slice(line.content);
            self.in_partial_line = line.partial;
            if !line.partial {
                out.push(b'\n');
            }
        }
        self.raw.drain(..=end);
        if let Some(bytes_left) = &mut self.output_bytes_left {
            if out.len() as u64 >= *bytes_left {
                out.truncate(*bytes_left as usize);
                self.done = true;
            }
            *bytes_left -= out.len() as u64;
        }
        out
    }
}

/// Returns the offset at which the last `lines` lines begin. It reads the file backwards, block by
/// block, and counts the newlines.
async fn tail_start(file: &mut File, size: u64, lines: u64) -> io::Result<u64> {
    if lines == 0 {
        return Ok(size);
    }
    let mut position = size;
    let mut found = 0;
    let mut block = vec![0u8; BLOCK_BYTES];
    while position > 0 {
        let length = position.min(BLOCK_BYTES as u64);
        position -= length;
        file.seek(io::SeekFrom::Start(position)).await?;
        let block = &mut block[..length as usize];
        file.read_exact(block).await?;
        for (index, _) in block
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, byte)| **byte == b'\n')
        {
            let after = position + index as u64 + 1;
            // The file's final newline does not begin another line.
            if after == size {
                continue;
            }
            found += 1;
            if found == lines {
                return Ok(after);
            }
        }
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, TryStreamExt};
    use std::io::Write;
    use std::sync::atomic::{AtomicBool, Ordering};

    const LOG: &str = "2026-01-01T00:00:01Z stdout F one\n2026-01-01T00:00:02Z stderr F oops\n\
                       2026-01-01T00:00:03Z stdout P tw\n2026-01-01T00:00:04Z stdout F o\ngarbage\n\
                       2026-01-01T00:00:05Z stdout F three\n";

    async fn read_all(path: &std::path::Path, options: LogOptions) -> String {
        let stream = read(path.to_owned(), options, Arc::new(|| false))
            .await
            .unwrap();
        let chunks: Vec<Bytes> = stream.try_collect().await.unwrap();
        String::from_utf8(chunks.concat()).unwrap()
    }

    #[tokio::test]
    async fn each_option_filters_the_output() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, LOG).unwrap();
        let default = LogOptions::default;
        for (options, want) in [
            (default(), "one\noops\ntwo\nthree\n"),
            (
                LogOptions {
                    tail: Some(1),
                    ..default()
                },
                "three\n",
            ),
            (
                LogOptions {
                    tail: Some(0),
                    ..default()
                },
                "",
            ),
            (
                LogOptions {
                    tail: Some(99),
                    ..default()
                },
                "one\noops\ntwo\nthree\n",
            ),
            (
                LogOptions {
                    since: Some("2026-01-01T00:00:05Z".parse().unwrap()),
                    ..default()
                },
                "three\n",
            ),
            (
                LogOptions {
                    limit_bytes: Some(6),
                    ..default()
                },
                "one\noo",
            ),
            (
                LogOptions {
                    stderr: Some(true),
                    ..default()
                },
                "oops\n",
            ),
            (
                LogOptions {
                    timestamps: true,
                    since: Some("2026-01-01T00:00:03Z".parse().unwrap()),
                    ..default()
                },
                "2026-01-01T00:00:03Z two\n2026-01-01T00:00:05Z three\n",
            ),
        ] {
            assert_eq!(read_all(&path, options).await, want);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_reads_across_rotation_until_the_container_exits() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        std::fs::write(&path, "T stdout F one\n").unwrap();
        let running = Arc::new(AtomicBool::new(true));
        let alive = running.clone();
        let options = LogOptions {
            follow: true,
            ..LogOptions::default()
        };
        let stream = read(
            path.clone(),
            options,
            Arc::new(move || alive.load(Ordering::SeqCst)),
        )
        .await
        .unwrap();
        let mut stream = Box::pin(stream);
        assert_eq!(stream.next().await.unwrap().unwrap(), "one\n");
        let mut file = std::fs::OpenOptions::new()
            .append(true)
            .open(&path)
            .unwrap();
        // An entry without its newline is held back.
        file.write_all(b"T stdout F two\nT stdout F thr").unwrap();
        assert_eq!(stream.next().await.unwrap().unwrap(), "two\n");
        // The entry is completed just before a rotation, and must not be lost with the old file.
        file.write_all(b"ee\n").unwrap();
        std::fs::rename(&path, dir.path().join("0.log.1")).unwrap();
        std::fs::write(&path, "T stdout F four\n").unwrap();
        assert_eq!(stream.next().await.unwrap().unwrap(), "three\n");
        assert_eq!(stream.next().await.unwrap().unwrap(), "four\n");
        running.store(false, Ordering::SeqCst);
        assert!(stream.next().await.is_none());
    }

    #[tokio::test]
    async fn lines_written_after_the_request_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        for (tail, want) in [(None, "one\ntwo\n"), (Some(1), "two\n"), (Some(0), "")] {
            std::fs::write(&path, "T stdout F one\nT stdout F two\n").unwrap();
            let options = LogOptions {
                tail,
                ..LogOptions::default()
            };
            let stream = read(path.clone(), options, Arc::new(|| true))
                .await
                .unwrap();
            let mut file = std::fs::OpenOptions::new()
                .append(true)
                .open(&path)
                .unwrap();
            file.write_all(b"T stdout F late\n").unwrap();
            let chunks: Vec<Bytes> = stream.try_collect().await.unwrap();
            assert_eq!(chunks.concat(), want.as_bytes());
        }
    }
}
