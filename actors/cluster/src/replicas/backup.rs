//! Access to shards without a replica on this node, for backups: their leaders write snapshots, and
//! this node reads the files from there.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_peer::bulk::{BulkError, Progress};
use tallymesh_peer::{Lane, Rpc, RpcKind};
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

use super::repair::SNAPSHOT_TIMEOUT;
use crate::messages::Ask;
use crate::{Cluster, REQUEST_TIMEOUT, Route};

/// Retry delay and retry limit for requests to a peer that is busy or broke off the transfer.
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(200);
const TRIES_MAX: u32 = 50;

impl Cluster {
    /// Makes the leader of a shard write a snapshot. Returns that member and the manifest.
    pub async fn snapshot_there(&self, shard: ShardId) -> Result<(u64, Bytes), String> {
        let Route::There(leader) = self.route(shard) else {
            return Err("it has no leader".to_owned());
        };
        // Confirms the leadership: a newer leader may have acknowledged writes that this member
        // does not have.
        let rpc = Rpc { kind: RpcKind::ReadIndex, shard, lane: Lane::Normal, body: Bytes::new() };
        self.inner
            .peers
            .call_member(leader, rpc, Instant::now() + REQUEST_TIMEOUT)
            .await
            .map_err(|e| e.to_string())?;
        let manifest = self.ask(leader, Ask::Snapshot { shard: shard.0 }, SNAPSHOT_TIMEOUT).await?;
        Ok((leader, manifest))
    }

    /// Reads `len` bytes of a snapshot file on a member. Fails if the member has deleted the file
    /// by now.
    pub async fn read_there(
        &self,
        member: u64,
        shard: ShardId,
        name: &str,
        offset: u64,
        len: usize,
    ) -> Result<Bytes, String> {
        let node = self
            .state()
            .members
            .get(&member)
            .map(|member| member.node)
            .ok_or("the node is no longer a member")?;
        let address = self
            .inner
            .peers
            .watch()
            .borrow()
            .connected
            .get(&node)
            .map(|hello| hello.address.clone());
        let address = address.ok_or("the node that has the shard is not connected")?;
        let mut part: Vec<u8> = Vec::with_capacity(len);
        for tries in 1.. {
            let from = offset + part.len() as u64;
            let sink = |block: Bytes, progress: Progress| {
                let wanted = len - part.len();
                part.extend_from_slice(&block[..block.len().min(wanted)]);
                // Ends the transfer once `len` bytes have arrived; the rest of the file is
                // requested later.
                let is_enough = part.len() == len && progress.done_bytes < progress.total_bytes;
                if is_enough { Err(io::Error::from(io::ErrorKind::Interrupted)) } else { Ok(()) }
            };
            let fetched =
                self.inner.peers.bulk().fetch((node, &address), (shard, name), from, sink).await;
            match fetched {
                _ if part.len() == len => break,
                Ok(_) => {
                    return Err(format!("{name} is shorter than the snapshot's manifest says"));
                }
                Err(error @ (BulkError::NotFound(_) | BulkError::OtherNode { .. })) => {
                    return Err(error.to_string());
                }
                Err(error) if tries >= TRIES_MAX => return Err(error.to_string()),
                // The part that has arrived is kept.
                Err(_) => tokio::time::sleep(TRY_AGAIN_AFTER).await,
            }
        }
        Ok(part.into())
    }
}
