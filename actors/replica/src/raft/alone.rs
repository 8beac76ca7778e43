//! The network of a Raft group that has only one member.

use std::future::Future;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};

use crate::raft::{Peer, ShardRaft, ShardSnapshot, Snapshot, Vote};

/// A network that reports every peer as unreachable. The group has no peers, so openraft has nobody
/// to call.
#[derive(Clone, Copy, Debug)]
pub struct Alone;

fn unreachable() -> Unreachable<ShardRaft> {
    Unreachable::from_string("this node has no connection to peers")
}

impl RaftNetworkFactory<ShardRaft> for Alone {
    type Network = Self;

    async fn new_client(&mut self, _target: u64, _node: &Peer) -> Self::Network {
        Self
    }
}

impl RaftNetworkV2<ShardRaft> for Alone {
    type SnapshotData = ShardSnapshot;

    async fn append_entries(
        &mut self,
        _rpc: AppendEntriesRequest<ShardRaft>,
        _option: RPCOption,
    ) -> Result<AppendResult<ShardRaft>, RPCError<ShardRaft>> {
        Err(unreachable().into())
    }

    async fn vote(
        &mut self,
        _rpc: VoteRequest<ShardRaft>,
        _option: RPCOption,
    ) -> Result<VoteResponse<ShardRaft>, RPCError<ShardRaft>> {
        Err(unreachable().into())
    }

    async fn full_snapshot(
        &mut self,
        _vote: Vote,
        _snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<ShardRaft>, StreamingError<ShardRaft>> {
        Err(unreachable().into())
    }
}
