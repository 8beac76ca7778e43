//! Runs [`Bootstrap`] between real nodes: sends its messages as calls to peers and persists its
//! state.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rand::RngExt;
use rand::rngs::StdRng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tallymesh_peer::{Hello, Lane, NodeId, Peers, Refusal, RefusalCode, Request, Rpc, RpcKind};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT;
use tallymesh_replica::raft::Blocking;
use tallymesh_storage::StorageError;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::disk::Disk;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::wait_reason::WaitReason;
use super::{
    Bootstrap, BootstrapConfig, Effect, Input, Membership, Message, NodeDescriptor,
    PROPOSAL_TIME_MAX, PersistentState, ROUND_TIMEOUT, To, store,
};

const TICK: Duration = Duration::from_millis(50);
/// Time limit for asking another node for its report.
const ASK_TIME_MAX: Duration = Duration::from_secs(1);
const VERSION: u8 = 1;

/// Decides, on a node that is already a member, whether other nodes may join. In production the
/// metadata group decides, by the rules of [`super::join::decide`].
pub trait JoinGate: Send + Sync + 'static {
    /// Admits a node to the cluster.
    ///
    /// # Errors
    /// Fails if the node is rejected, with the reason for its operator.
    fn admit(&self, joining: NodeDescriptor) -> BoxFuture<'static, Result<(), String>>;
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u8,
    value: T,
}

fn to_bytes<T: Serialize>(value: T) -> Result<Bytes, Refusal> {
    let json = serde_json::to_vec(&Versioned { version: VERSION, value });
    json.map(Bytes::from).map_err(|e| Refusal::new(RefusalCode::Failed, e.to_string()))
}

fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    let read: Versioned<T> = serde_json::from_slice(bytes)
        .map_err(|e| Refusal::new(RefusalCode::Invalid, e.to_string()))?;
    if read.version != VERSION {
        return Err(Refusal::new(
            RefusalCode::Invalid,
            format!(
                "version {} of the bootstrap protocol; this build speaks {VERSION}",
                read.version
            ),
        ));
    }
    Ok(read.value)
}

/// Progress of this node towards membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapStatus {
    pub membership: Option<Membership>,
    /// Why this node is not a member yet.
    pub waiting: Option<WaitReason>,
}

/// Makes this node a member of a cluster, and answers other nodes that want to become one.
pub struct BootstrapService {
    engine: tokio::sync::Mutex<(Bootstrap, StdRng)>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    clock: Arc<dyn Clock>,
    blocking: Blocking,
    status: watch::Sender<BootstrapStatus>,
}

impl BootstrapService {
    /// # Errors
    /// Returns any disk error.
    pub fn open(
        config: BootstrapConfig,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        clock: Arc<dyn Clock>,
        blocking: Blocking,
    ) -> Result<Arc<Self>, StorageError> {
        let durable = store::read(&*disk, &dir)?;
        let status = watch::Sender::new(BootstrapStatus {
            membership: durable.membership.clone(),
            waiting: None,
        });
        let engine =
            tokio::sync::Mutex::new((Bootstrap::new(config, durable), rand::make_rng::<StdRng>()));
        Ok(Arc::new(Self { engine, disk, dir, clock, blocking, status }))
    }

    pub fn watch(&self) -> watch::Receiver<BootstrapStatus> {
        self.status.subscribe()
    }

    /// Answers a request of kind [`RpcKind::Bootstrap`] or [`RpcKind::Join`].
    ///
    /// # Errors
    /// Fails if the request is invalid, the state cannot be persisted, or the node is rejected.
    pub async fn handle(
        &self,
        request: Request,
        gate: Option<Arc<dyn JoinGate>>,
    ) -> Result<Bytes, Refusal> {
        if request.kind == RpcKind::Join {
            let joining: NodeDescriptor = from_bytes(&request.body)?;
            let refuse = |reason: String| Refusal::new(RefusalCode::NotMember, reason);
            let member = self.status.borrow().membership.clone().zip(gate);
            let Some((membership, gate)) = member else {
                return Err(refuse("this node belongs to no cluster yet".to_owned()));
            };
            if joining.node != request.from {
                return Err(refuse("a node can only ask for itself".to_owned()));
            }
            gate.admit(joining).await.map_err(refuse)?;
            return to_bytes(membership.cluster_id());
        }
        let message: Message = from_bytes(&request.body)?;
        let effects = self.step(Input::Message { from: request.from, message }).await?;
        let answer = effects.into_iter().find_map(|effect| match effect {
            Effect::Send {
                to: To::Node(node),
                message: message @ (Message::Report(_) | Message::Accepted(_)),
            } if node == request.from => Some(message),
            _ => None,
        });
        match answer {
            Some(message) => to_bytes(message),
            None => {
                Err(Refusal::new(RefusalCode::Invalid, "a response where a request was expected"))
            }
        }
    }

    /// Runs until this node is a member. The future can be dropped at any time without losing
    /// state.
    ///
    /// # Errors
    /// Fails if the state cannot be persisted.
    pub async fn run(self: Arc<Self>, peers: Peers) -> Result<Membership, Refusal> {
        let mut tick = tokio::time::interval(TICK);
        let mut calls: JoinSet<Option<Input>> = JoinSet::new();
        loop {
            if let Some(membership) = self.status.borrow().membership.clone() {
                return Ok(membership);
            }
            let input = tokio::select! {
                biased;
                Some(done) = calls.join_next(), if !calls.is_empty() => match done {
                    Ok(Some(input)) => input,
                    Ok(None) => continue,
                    Err(error) => {
                        tracing::error!(%error, "a bootstrap request to another node failed");
                        continue;
                    }
                },
                _ = tick.tick() => Input::Tick,
            };
            let mut effects = Vec::new();
            if input == Input::Tick {
                for input in members_seen(&peers) {
                    effects.extend(self.step(input).await?);
                }
            }
            effects.extend(self.step(input).await?);
            for effect in effects {
                match effect {
                    Effect::Send { to, message } => ask(&mut calls, &peers, &to, message)?,
                    Effect::Join { via, request } => join(&mut calls, &peers, via, request)?,
                    Effect::Persist(_) | Effect::Member(_) | Effect::Waiting(_) => {}
                }
            }
        }
    }

    /// Runs one step and carries out its local effects. When this returns, the state is durable.
    async fn step(&self, input: Input) -> Result<Vec<Effect>, Refusal> {
        let mut engine = self.engine.lock().await;
        let (bootstrap, random) = &mut *engine;
        let before = bootstrap.durable.clone();
        let effects = bootstrap
            .step(input, self.clock.monotonic(), || format!("{:032x}", random.random::<u128>()));
        for effect in &effects {
            match effect {
                Effect::Persist(durable) => {
                    if let Err(error) = self.persist(durable.clone()).await {
                        // Rolling back is safe because no message has been sent yet.
                        bootstrap.durable = before;
                        bootstrap.round = None;
                        tracing::error!(%error, "could not save the bootstrap state");
                        return Err(Refusal::new(RefusalCode::Failed, error.to_string()));
                    }
                }
                Effect::Member(membership) => {
                    tracing::info!(
                        cluster = membership.cluster_id(),
                        "this node is a member of a cluster"
                    );
                    self.status.send_replace(BootstrapStatus {
                        membership: Some(membership.clone()),
                        waiting: None,
                    });
                }
                Effect::Waiting(waiting) => {
                    tracing::info!(%waiting, "no cluster yet");
                    self.status.send_modify(|status| status.waiting = Some(waiting.clone()));
                }
                Effect::Send { .. } | Effect::Join { .. } => {}
            }
        }
        Ok(effects)
    }

    async fn persist(&self, durable: PersistentState) -> Result<(), StorageError> {
        let (disk, dir) = (self.disk.clone(), self.dir.clone());
        let written = self.blocking.run(move || store::write(&*disk, &dir, &durable)).await;
        written.unwrap_or_else(|e| Err(StorageError::Invalid(e)))
    }
}

/// Connected nodes that belong to a cluster.
fn members_seen(peers: &Peers) -> Vec<Input> {
    let table = peers.watch();
    let table = table.borrow();
    let member = |hello: &Hello| {
        let member = NodeDescriptor {
            node: hello.node,
            name: hello.name.clone(),
            address: hello.address.clone(),
            reads: 0,
        };
        hello.cluster_id.clone().map(|cluster_id| Input::MemberSeen { member, cluster_id })
    };
    table.connected.values().filter_map(member).collect()
}

fn ask(
    calls: &mut JoinSet<Option<Input>>,
    peers: &Peers,
    to: &To,
    message: Message,
) -> Result<(), Refusal> {
    let node = match to {
        To::Everybody => {
            let connected: Vec<NodeId> = peers.watch().borrow().connected.keys().copied().collect();
            return connected
                .into_iter()
                .try_for_each(|node| ask(calls, peers, &To::Node(node), message.clone()));
        }
        To::Node(node) => Some(*node),
        // Either this node dialled the address, or the peer dialled this node and advertises the
        // address.
        To::Address(address) => {
            let table = peers.watch();
            let table = table.borrow();
            let came = || {
                table
                    .connected
                    .values()
                    .find(|hello| hello.address == *address)
                    .map(|hello| hello.node)
            };
            table.at.get(address).copied().or_else(came)
        }
    };
    let Some(node) = node.filter(|node| *node != peers.me().node) else { return Ok(()) };
    let time =
        if matches!(message, Message::Propose(_)) { PROPOSAL_TIME_MAX } else { ASK_TIME_MAX };
    let rpc = Rpc {
        kind: RpcKind::Bootstrap,
        shard: ShardId(0),
        lane: Lane::Normal,
        body: to_bytes(message)?,
    };
    let answer = peers.call(node, rpc, Instant::now() + time);
    calls.spawn(async move {
        let message: Message = from_bytes(&answer.await.ok()?).ok()?;
        Some(Input::Message { from: node, message })
    });
    Ok(())
}

fn join(
    calls: &mut JoinSet<Option<Input>>,
    peers: &Peers,
    via: NodeId,
    request: u64,
) -> Result<(), Refusal> {
    let me = peers.me();
    let joining =
        NodeDescriptor { node: me.node, name: me.name, address: me.address, reads: FORMAT };
    let rpc = Rpc {
        kind: RpcKind::Join,
        shard: ShardId(0),
        lane: Lane::Normal,
        body: to_bytes(joining)?,
    };
    let answer = peers.call(via, rpc, Instant::now() + ROUND_TIMEOUT);
    calls.spawn(async move {
        let answered = answer.await.map_err(|e| e.to_string());
        let read =
            answered.and_then(|bytes| from_bytes::<String>(&bytes).map_err(|e| e.to_string()));
        Some(match read {
            Ok(cluster_id) => Input::Admitted { request, cluster_id },
            Err(reason) => Input::Rejected { request, reason },
        })
    });
    Ok(())
}

#[cfg(test)]
mod tests;
