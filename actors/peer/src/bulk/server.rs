//! The server of bulk transfers.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;

use super::{
    FileRequest, REQUEST_BYTES_MAX, REQUEST_VERSION, RateLimiter, STATUS_BUSY, STATUS_FAILED,
    STATUS_NOT_FOUND, STATUS_OK, is_plain_name,
};
use crate::auth::handshake::Hello;
use crate::limits::{BULK_BLOCK_BYTES, BULK_STALL_MAX, BULK_STREAMS_MAX};

/// Storage of the files. They are immutable: the content behind a name never changes.
pub trait BulkSource: Send + Sync + 'static {
    /// Returns the length of a file in bytes, or `None` if it does not exist. `name` has been
    /// checked to be a plain file name, not a path.
    ///
    /// # Errors
    /// Returns any disk error.
    fn length(&self, shard: ShardId, name: &str) -> io::Result<Option<u64>>;

    /// Reads exactly `len` bytes from `offset`. Called where blocking is allowed.
    ///
    /// # Errors
    /// Returns any disk error.
    fn read_at(&self, shard: ShardId, name: &str, offset: u64, len: usize) -> io::Result<Bytes>;
}

pub struct BulkServer {
    source: Arc<dyn BulkSource>,
    rate_limiter: RateLimiter,
    streams: Semaphore,
    /// Bytes sent so far, by member and shard.
    given: Mutex<BTreeMap<(u64, ShardId), u64>>,
}

impl BulkServer {
    /// Creates a server. `bytes_per_second` limits the total rate of all transfers.
    pub fn new(source: Arc<dyn BulkSource>, bytes_per_second: u64) -> Self {
        Self {
            source,
            rate_limiter: RateLimiter::new(bytes_per_second),
            streams: Semaphore::new(BULK_STREAMS_MAX),
            given: Mutex::default(),
        }
    }

    /// Bytes of a shard's files that a member has fetched so far.
    pub fn given_bytes(&self, member: u64, shard: ShardId) -> u64 {
        self.given.lock().get(&(member, shard)).copied().unwrap_or(0)
    }

    /// Answers the request of an authenticated connection.
    pub async fn serve(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin, peer: &Hello) {
        if let Err(error) = self.answer(&mut stream, peer.node.member()).await {
            tracing::info!(
                node = %peer.node,
                name = peer.name,
                %error,
                "a bulk transfer to a peer was interrupted"
            );
        }
    }

    async fn answer(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        member: u64,
    ) -> io::Result<()> {
        let request = in_time(read_request(stream)).await?;
        let Ok(_stream) = self.streams.try_acquire() else {
            return only(stream, STATUS_BUSY).await;
        };
        let source = self.source.clone();
        let shard = ShardId(request.shard);
        let name: Arc<str> = request.name.into();
        let its = name.clone();
        let found =
            blocking(
                move || if is_plain_name(&its) { source.length(shard, &its) } else { Ok(None) },
            )
            .await;
        let length = match found {
            Ok(Some(length)) if request.version == REQUEST_VERSION && request.offset <= length => {
                length
            }
            Ok(_) => return only(stream, STATUS_NOT_FOUND).await,
            Err(error) => {
                tracing::error!(
                    shard = shard.0,
                    name = &*name,
                    %error,
                    "cannot read a file that a peer has asked for"
                );
                return only(stream, STATUS_FAILED).await;
            }
        };
        in_time(stream.write_all(&[STATUS_OK])).await?;
        in_time(stream.write_all(&length.to_le_bytes())).await?;
        let mut offset = request.offset;
        while offset < length {
            let len = (length - offset).min(BULK_BLOCK_BYTES as u64) as usize;
            self.rate_limiter.acquire(len).await;
            let (source, name) = (self.source.clone(), name.clone());
            let block = blocking(move || source.read_at(shard, &name, offset, len)).await?;
            let mut head = [0; 8];
            head[..4].copy_from_slice(&(block.len() as u32).to_le_bytes());
            head[4..].copy_from_slice(&crc32fast::hash(&block).to_le_bytes());
            in_time(stream.write_all(&head)).await?;
            in_time(stream.write_all(&block)).await?;
            // Flushes now: the next block may be delayed, and until then TLS would buffer the end
            // of this one.
            in_time(stream.flush()).await?;
            offset += len as u64;
            *self.given.lock().entry((member, shard)).or_default() += len as u64;
        }
        in_time(stream.write_all(&[0; 8])).await?;
        in_time(stream.flush()).await
    }
}

async fn only(stream: &mut (impl AsyncWrite + Unpin), status: u8) -> io::Result<()> {
    in_time(stream.write_all(&[status])).await?;
    in_time(stream.flush()).await
}

async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<FileRequest> {
    let length = stream.read_u32_le().await? as usize;
    if length > REQUEST_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a file request of {length} bytes: at most {REQUEST_BYTES_MAX}"),
        ));
    }
    let mut json = vec![0; length];
    stream.read_exact(&mut json).await?;
    serde_json::from_slice(&json).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

pub(super) async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(BULK_STALL_MAX, step)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(io::Error::other(e)))
}
