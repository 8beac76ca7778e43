//! The client of bulk transfers.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use tallymesh_protocol::hash::ShardId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::server::in_time;
use super::{FileRequest, REQUEST_VERSION, STATUS_BUSY, STATUS_NOT_FOUND, STATUS_OK};
use crate::NodeId;
use crate::auth::credentials::Credentials;
use crate::auth::handshake::{HandshakeError, Hello, Purpose};
use crate::dial::dial;
use crate::limits::BULK_BLOCK_BYTES;
use crate::stream::Stream;

#[derive(Debug, thiserror::Error)]
pub enum BulkError {
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("the node at {address} is {found}, not {wanted}")]
    OtherNode { address: String, found: NodeId, wanted: NodeId },
    /// The server is busy; try again later.
    #[error("the peer is serving as many files as it may at once")]
    Busy,
    #[error("the peer has no file {0}")]
    NotFound(String),
    #[error("the peer could not read {0}")]
    Failed(String),
    #[error("checksum mismatch in {name} at offset {offset}")]
    Damaged { name: String, offset: u64 },
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Progress of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub done_bytes: u64,
    pub total_bytes: u64,
}

/// Fetches files from other nodes.
#[derive(Clone)]
pub struct BulkClient {
    me: Arc<RwLock<Hello>>,
    credentials: Arc<Credentials>,
}

impl BulkClient {
    pub(crate) fn new(me: Arc<RwLock<Hello>>, credentials: Arc<Credentials>) -> Self {
        Self { me, credentials }
    }

    /// Fetches a file from `offset` on, from the node at `address`. `sink` gets each block once its
    /// checksum has been verified. If the transfer fails, the data that `sink` has received is
    /// valid, and the rest can be fetched from that offset. The caller verifies the complete file
    /// against the snapshot's manifest.
    ///
    /// # Errors
    /// Returns errors from the connection, the peer or the sink.
    pub async fn fetch(
        &self,
        (node, address): (NodeId, &str),
        (shard, name): (ShardId, &str),
        offset: u64,
        mut sink: impl FnMut(Bytes, Progress) -> io::Result<()> + Send,
    ) -> Result<Progress, BulkError> {
        let mut download = self.open((node, address), (shard, name), offset).await?;
        while let Some(block) = download.next_block().await? {
            sink(block, download.progress)?;
        }
        Ok(download.progress)
    }

    /// Like [`Self::fetch`], for a caller that has to wait between blocks.
    ///
    /// # Errors
    /// Returns errors from the connection or the peer.
    pub async fn open(
        &self,
        (node, address): (NodeId, &str),
        (shard, name): (ShardId, &str),
        offset: u64,
    ) -> Result<Download, BulkError> {
        let me = self.me.read().clone();
        let (mut stream, negotiated) = dial(address, &self.credentials, &me, Purpose::Bulk).await?;
        if negotiated.peer.node != node {
            return Err(BulkError::OtherNode {
                address: address.to_owned(),
                found: negotiated.peer.node,
                wanted: node,
            });
        }
        let request =
            FileRequest { version: REQUEST_VERSION, shard: shard.0, name: name.to_owned(), offset };
        let json = serde_json::to_vec(&request).map_err(io::Error::other)?;
        let mut message = (json.len() as u32).to_le_bytes().to_vec();
        message.extend_from_slice(&json);
        in_time(stream.write_all(&message)).await?;
        in_time(stream.flush()).await?;
        match in_time(stream.read_u8()).await? {
            STATUS_OK => {}
            STATUS_BUSY => return Err(BulkError::Busy),
            STATUS_NOT_FOUND => return Err(BulkError::NotFound(name.to_owned())),
            _ => return Err(BulkError::Failed(name.to_owned())),
        }
        let progress =
            Progress { done_bytes: offset, total_bytes: in_time(stream.read_u64_le()).await? };
        Ok(Download { stream, name: name.to_owned(), progress })
    }
}

/// A file that a peer is sending.
pub struct Download {
    stream: Box<dyn Stream>,
    name: String,
    progress: Progress,
}

impl Download {
    /// Returns the next block once its checksum has been verified, or `None` at the end.
    ///
    /// # Errors
    /// The connection fails, a block is damaged, or the file ends early.
    pub async fn next_block(&mut self) -> Result<Option<Bytes>, BulkError> {
        let block = read_block(&mut self.stream, &self.name, self.progress).await?;
        match &block {
            Some(block) => self.progress.done_bytes += block.len() as u64,
            None if self.progress.done_bytes == self.progress.total_bytes => {}
            None => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        }
        Ok(block)
    }
}

async fn read_block(
    stream: &mut Box<dyn Stream>,
    name: &str,
    progress: Progress,
) -> Result<Option<Bytes>, BulkError> {
    let damaged = || BulkError::Damaged { name: name.to_owned(), offset: progress.done_bytes };
    let length = in_time(stream.read_u32_le()).await? as usize;
    let crc32 = in_time(stream.read_u32_le()).await?;
    if length == 0 {
        return Ok(None);
    }
    if length > BULK_BLOCK_BYTES || progress.done_bytes + length as u64 > progress.total_bytes {
        return Err(damaged());
    }
    let mut block = vec![0; length];
    in_time(stream.read_exact(&mut block)).await?;
    if crc32fast::hash(&block) != crc32 {
        return Err(damaged());
    }
    Ok(Some(block.into()))
}
