//! Serves an exec or attach session over SPDY. The client opens one stream each for stdin, stdout,
//! stderr, terminal resizes, and the command's outcome (the `error` stream). Upstream:
//! `k8s.io/kubelet/pkg/cri/streaming/remotecommand/httpstream.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::connection::{Closer, Connection, Stream, StreamWriter};
use crate::command::{Channel, OPEN_TIMEOUT, Outgoing, RemoteCommand, SendFuture, Size};
use crate::{StreamError, StreamOptions, spawn};

struct OutgoingStreams {
    error: StreamWriter,
    stdout: Option<StreamWriter>,
    stderr: Option<StreamWriter>,
    closer: Closer,
}

impl Outgoing for OutgoingStreams {
    fn send(&self, channel: Channel, bytes: Bytes) -> SendFuture {
        let to = match channel {
            Channel::Error => Some(&self.error),
            Channel::Stdout => self.stdout.as_ref(),
            Channel::Stderr => self.stderr.as_ref(),
        };
        match to.cloned() {
            Some(to) => Box::pin(async move { to.send(bytes).await }),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }

    fn close(&self) -> SendFuture {
        let writers: Vec<StreamWriter> = [
            self.stdout.clone(),
            self.stderr.clone(),
            Some(self.error.clone()),
        ]
        .into_iter()
        .flatten()
        .collect();
        let close = self.closer.close();
        Box::pin(async move {
            for writer in writers {
                writer.finish().await?;
            }
            close.await
        })
    }
}

/// Waits for the client to open its streams. `as_status` means that the command's outcome is sent
/// as a `Status` object instead of as text. `resizable` means that the protocol version has a
/// resize stream.
pub(crate) async fn open(
    connection: Connection,
    wanted: StreamOptions,
    as_status: bool,
    resizable: bool,
) -> Result<RemoteCommand, StreamError> {
    // `streams` yields the streams that the client opens.
    let (mut streams, disconnected, closer) = connection.split();
    let mut expected = vec!["error"];
    for (is_wanted, name) in [
        (wanted.stdin, "stdin"),
        (wanted.stdout, "stdout"),
        (wanted.stderr, "stderr"),
        (wanted.tty && resizable, "resize"),
    ] {
        if is_wanted {
            expected.push(name);
        }
    }
    let mut opened: BTreeMap<String, Stream> = BTreeMap::new();
    let collect = async {
        while !expected.iter().all(|name| opened.contains_key(*name)) {
            let stream = streams.recv().await.ok_or(StreamError::Gone)?;
            let name = stream
                .headers
                .get("streamtype")
                .cloned()
                .unwrap_or_default();
            if !expected.contains(&name.as_str()) {
                return Err(StreamError::Protocol(format!(
                    "unexpected stream type: {name:?}"
                )));
            }
            opened.insert(name, stream);
        }
        Ok(())
    };
    tokio::time::timeout(OPEN_TIMEOUT, collect)
        .await
        .map_err(|_| StreamError::NoStreams(OPEN_TIMEOUT))??;
    let error = opened.remove("error").ok_or(StreamError::Gone)?;
    let stdin = opened.remove("stdin").map(|stream| stream.incoming);
    let resize = opened.remove("resize").map(|stream| {
        let (sizes, resize) = mpsc::channel(8);
        spawn::task(read_sizes(stream.incoming, sizes));
        resize
    });
    let mut writer = |name| opened.remove(name).map(|stream| stream.writer);
    let out = Arc::new(OutgoingStreams {
        error: error.writer,
        stdout: writer("stdout"),
        stderr: writer("stderr"),
        closer,
    });
    Ok(RemoteCommand {
        stdin,
        resize,
        out,
        disconnected,
        as_status,
        reader_task: None,
    })
}

/// Parses terminal sizes from a stream of concatenated JSON objects.
async fn read_sizes(mut from: mpsc::Receiver<Bytes>, to: mpsc::Sender<Size>) {
    let mut buffer = Vec::new();
    while let Some(bytes) = from.recv().await {
        buffer.extend_from_slice(&bytes);
        let mut read = 0;
        let mut values = serde_json::Deserializer::from_slice(&buffer).into_iter::<Size>();
        while let Some(Ok(size)) = values.next() {
            read = values.byte_offset();
            let _ = to.try_send(size);
        }
        buffer.drain(..read);
        // This much unparsed input cannot be a terminal size, so give up.
        if buffer.len() > 4096 {
            return;
        }
    }
}
