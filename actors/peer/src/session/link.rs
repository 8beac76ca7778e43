//! State machine of a session with one peer: pending calls, requests being processed, queued
//! messages and partly received ones. No I/O and no clock: the caller ([`super`]) feeds frames in,
//! carries effects out and keeps the time.
//!
//! Flow control: each lane has a window of bytes that may be in flight. The receiver returns credit
//! as it takes frames in ([`FrameKind::Credit`]), because `ractor_cluster` queues without bound.
//! The messages of a lane are sent in turn, one frame at a time, so that a small one overtakes a
//! large one.

mod outbox;
mod reassembly;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use tallymesh_protocol::hash::ShardId;

use super::wire::{self, Frame, FrameKind, Head};
use crate::NodeId;
use crate::limits::{
    CALLS_MAX, DETAIL_BYTES_MAX, FRAME_COST_BYTES, MESSAGE_BYTES_MAX, QUEUED_BYTES_MAX,
    REQUESTS_MAX, URGENT_BYTES_MAX, URGENT_WINDOW_BYTES, WINDOW_BYTES,
};
use crate::rpc::{Lane, PeerError, Refusal, RefusalCode, Rpc, RpcKind};
use outbox::Outbox;
use reassembly::{Reassembled, Reassembler};

/// An action for the caller to carry out. Effects must be carried out in order.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    Send(Vec<u8>),
    /// Process a request of the peer, and call [`Link::answer`] when done.
    Serve {
        request: u64,
        kind: RpcKind,
        shard: ShardId,
        timeout: Duration,
        body: Bytes,
    },
    /// Abort a request: nobody waits for its answer any more.
    Abandon {
        request: u64,
    },
    /// A call made by this node has completed.
    Complete {
        request: u64,
        result: Result<Bytes, PeerError>,
    },
    /// The peer violated the protocol: end the session.
    Violation(String),
}

pub(super) fn window(lane: Lane) -> usize {
    match lane {
        Lane::Urgent => URGENT_WINDOW_BYTES,
        Lane::Normal => WINDOW_BYTES,
    }
}

fn slot(lane: Lane) -> usize {
    match lane {
        Lane::Urgent => 0,
        Lane::Normal => 1,
    }
}

/// A session with one run of a peer.
pub struct Link {
    peer: NodeId,
    /// Fields that all frames have in common.
    sender: Head,
    next_request: u64,
    out: Outbox,
    reassembler: Reassembler,
    /// Calls made by this node that have not been answered yet.
    pending: HashSet<u64>,
    /// Requests of the peer that are being processed.
    serving: HashMap<u64, Lane>,
    /// Bytes received and not yet credited, by lane.
    credit_due: [usize; 2],
    /// Whether both nodes are known to belong to the same cluster.
    one_cluster: bool,
}

impl Link {
    pub fn new(connection: u64, peer: NodeId, one_cluster: bool) -> Self {
        Self {
            peer,
            sender: Head { connection, ..Head::default() },
            next_request: 1,
            out: Outbox::default(),
            reassembler: Reassembler::default(),
            pending: HashSet::new(),
            serving: HashMap::new(),
            credit_due: [0; 2],
            one_cluster,
        }
    }

    /// Sends a request and returns its number.
    ///
    /// # Errors
    /// Fails without sending anything if a limit is reached.
    pub fn call(
        &mut self,
        rpc: Rpc,
        timeout: Duration,
        effects: &mut Vec<Effect>,
    ) -> Result<u64, PeerError> {
        let (node, bytes) = (self.peer, rpc.body.len());
        if bytes > MESSAGE_BYTES_MAX {
            return Err(PeerError::TooLarge { node, bytes, limit_bytes: MESSAGE_BYTES_MAX });
        }
        if !self.one_cluster && !rpc.kind.allowed_before_bootstrap() {
            let detail = "one of the two nodes belongs to no cluster yet".to_owned();
            return Err(PeerError::Refused {
                node,
                refusal: Refusal { code: RefusalCode::NotMember, detail },
            });
        }
        if self.pending.len() >= CALLS_MAX {
            return Err(PeerError::Overloaded { node, limit: CALLS_MAX, what: "calls" });
        }
        let lane = if bytes > URGENT_BYTES_MAX { Lane::Normal } else { rpc.lane };
        if self.out.queued_bytes(lane) + bytes > QUEUED_BYTES_MAX {
            return Err(PeerError::Overloaded { node, limit: QUEUED_BYTES_MAX, what: "bytes" });
        }
        let request = self.next_request;
        self.next_request += 1;
        self.pending.insert(request);
        let head = Head {
            request,
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            rpc: rpc.kind as u16,
            shard: rpc.shard.0,
            kind: FrameKind::Request as u8,
            ..self.sender
        };
        self.out.push(lane, head, rpc.body);
        self.pump(effects);
        Ok(request)
    }

    /// Cancels a call: frames that are still queued are not sent, and the peer is asked to stop
    /// working on it.
    pub fn cancel(&mut self, request: u64, effects: &mut Vec<Effect>) {
        if !self.pending.remove(&request) {
            return;
        }
        self.reassembler.forget(true, request);
        let untouched = self.out.withdraw(FrameKind::Request, request);
        if !untouched {
            effects.push(self.control(Head {
                request,
                kind: FrameKind::Cancel as u8,
                ..self.sender
            }));
        }
        self.pump(effects);
    }

    /// Answers a request of the peer. An answer that exceeds the limits becomes a refusal, so that
    /// the caller still gets a response.
    pub fn answer(
        &mut self,
        request: u64,
        result: Result<Bytes, Refusal>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(lane) = self.serving.remove(&request) else { return };
        let result = result.and_then(|body| {
            let bytes = body.len();
            if bytes > MESSAGE_BYTES_MAX {
                let detail = format!("the answer has {bytes} bytes: at most {MESSAGE_BYTES_MAX}");
                return Err(Refusal { code: RefusalCode::Failed, detail });
            }
            if self.out.queued_bytes(lane) + bytes > QUEUED_BYTES_MAX {
                return Err(Refusal {
                    code: RefusalCode::Overloaded,
                    detail: "too many answers are queued".to_owned(),
                });
            }
            Ok(body)
        });
        match result {
            Ok(body) => {
                let lane = if body.len() > URGENT_BYTES_MAX { Lane::Normal } else { lane };
                self.out.push(
                    lane,
                    Head { request, kind: FrameKind::Answer as u8, ..self.sender },
                    body,
                );
            }
            Err(refusal) => self.refuse(request, lane, &refusal),
        }
        self.pump(effects);
    }

    /// Handles a frame of the peer.
    pub fn frame(&mut self, frame: Frame, effects: &mut Vec<Effect>) {
        let Frame { head, body } = frame;
        let Some(kind) = FrameKind::from_wire(head.kind) else {
            effects.push(Effect::Violation(format!("a frame of kind {}", head.kind)));
            return;
        };
        match kind {
            FrameKind::Request | FrameKind::Answer | FrameKind::Refusal => {
                self.give_back(head.lane(), FRAME_COST_BYTES + body.len(), effects);
                self.part(kind, head, &body, effects);
            }
            FrameKind::Cancel => {
                self.reassembler.forget(false, head.request);
                if self.serving.remove(&head.request).is_some() {
                    effects.push(Effect::Abandon { request: head.request });
                }
            }
            FrameKind::Credit => {
                if !self.out.credit(head.lane(), head.total as usize) {
                    effects.push(Effect::Violation(
                        "it returned more credit than it was sent".to_owned(),
                    ));
                }
            }
        }
        self.pump(effects);
    }

    /// Ends the session: all pending calls fail, and all work for the peer is abandoned.
    pub fn close(self) -> Vec<Effect> {
        let mut pending: Vec<u64> = self.pending.into_iter().collect();
        pending.sort_unstable();
        let mut serving: Vec<u64> = self.serving.into_keys().collect();
        serving.sort_unstable();
        let completed = pending
            .into_iter()
            .map(|request| Effect::Complete { request, result: Err(PeerError::Lost(self.peer)) });
        completed.chain(serving.into_iter().map(|request| Effect::Abandon { request })).collect()
    }

    /// Bytes queued or in flight.
    pub fn outgoing_bytes(&self) -> usize {
        self.out.queued_bytes(Lane::Urgent)
            + self.out.queued_bytes(Lane::Normal)
            + self.out.in_flight_bytes()
    }

    fn part(&mut self, kind: FrameKind, head: Head, body: &[u8], effects: &mut Vec<Effect>) {
        let is_answer = kind != FrameKind::Request;
        let request = head.request;
        if is_answer && !self.pending.contains(&request) {
            // The request was cancelled in the meantime.
            return;
        }
        match self.reassembler.push(is_answer, &head, body) {
            Reassembled::Incomplete | Reassembled::Ignored => {}
            Reassembled::Violation(what) => effects.push(Effect::Violation(what)),
            Reassembled::OverLimit => {
                let detail = "too many incomplete messages from this node";
                if is_answer {
                    self.pending.remove(&request);
                    let refusal = Refusal::new(RefusalCode::Overloaded, detail);
                    effects.push(Effect::Complete {
                        request,
                        result: Err(PeerError::Refused { node: self.peer, refusal }),
                    });
                } else {
                    self.refuse(
                        request,
                        head.lane(),
                        &Refusal::new(RefusalCode::Overloaded, detail),
                    );
                }
            }
            Reassembled::Complete(whole) if is_answer => {
                self.pending.remove(&request);
                let result = match kind {
                    FrameKind::Refusal => {
                        let (code, detail) = (
                            RefusalCode::from_wire(head.code),
                            String::from_utf8_lossy(&whole).into_owned(),
                        );
                        Err(PeerError::Refused {
                            node: self.peer,
                            refusal: Refusal { code, detail },
                        })
                    }
                    _ => Ok(whole),
                };
                effects.push(Effect::Complete { request, result });
            }
            Reassembled::Complete(whole) => self.serve(&head, whole, effects),
        }
    }

    fn serve(&mut self, head: &Head, body: Bytes, effects: &mut Vec<Effect>) {
        let request = head.request;
        let refusal = match RpcKind::from_wire(head.rpc) {
            None => {
                Refusal::new(RefusalCode::Unknown, format!("unknown kind of request: {}", head.rpc))
            }
            Some(kind) if !self.one_cluster && !kind.allowed_before_bootstrap() => Refusal::new(
                RefusalCode::NotMember,
                "one of the two nodes belongs to no cluster yet",
            ),
            Some(_) if self.serving.len() >= REQUESTS_MAX => Refusal::new(
                RefusalCode::Overloaded,
                format!("{REQUESTS_MAX} requests of this node are being processed already"),
            ),
            Some(_) if self.serving.contains_key(&request) => {
                effects.push(Effect::Violation(format!("request {request} came twice")));
                return;
            }
            Some(kind) => {
                self.serving.insert(request, head.lane());
                let timeout = Duration::from_millis(u64::from(head.timeout_ms));
                effects.push(Effect::Serve {
                    request,
                    kind,
                    shard: ShardId(head.shard),
                    timeout,
                    body,
                });
                return;
            }
        };
        self.refuse(request, head.lane(), &refusal);
    }

    fn refuse(&mut self, request: u64, lane: Lane, refusal: &Refusal) {
        let detail = refusal.detail.as_bytes();
        let detail = Bytes::copy_from_slice(&detail[..detail.len().min(DETAIL_BYTES_MAX)]);
        let head = Head {
            request,
            kind: FrameKind::Refusal as u8,
            code: refusal.code as u8,
            ..self.sender
        };
        self.out.push(lane, head, detail);
    }

    /// Counts received bytes, and returns flow-control credit to the peer a quarter of a window at
    /// a time.
    fn give_back(&mut self, lane: Lane, bytes: usize, effects: &mut Vec<Effect>) {
        let due = &mut self.credit_due[slot(lane)];
        *due += bytes;
        if *due < window(lane) / 4 {
            return;
        }
        let total = std::mem::take(due) as u32;
        effects.push(self.control(Head {
            kind: FrameKind::Credit as u8,
            urgent: lane == Lane::Urgent,
            total,
            ..self.sender
        }));
    }

    /// Encodes a control frame. Such frames have no body and need no credit, because their number
    /// is bounded: at most one per call or per quarter of a window.
    fn control(&self, head: Head) -> Effect {
        Effect::Send(wire::encode(head, &[]))
    }

    fn pump(&mut self, effects: &mut Vec<Effect>) {
        while let Some((head, chunk)) = self.out.next() {
            effects.push(Effect::Send(wire::encode(head, &chunk)));
        }
    }
}

#[cfg(test)]
mod tests;
