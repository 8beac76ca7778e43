//! The only actor of this node that peers can send to. It decodes frames and dispatches them to
//! their sessions.

use std::sync::Weak;

use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use super::registry::Registry;
use crate::limits::INVALID_FRAME_LOG_INTERVAL;
use crate::session::wire::{self, FrameError};

/// A received frame, not decoded yet.
pub struct ReceivedFrame(Vec<u8>);

impl ractor::Message for ReceivedFrame {
    fn serializable() -> bool {
        true
    }

    fn serialize(self) -> Result<SerializedMessage, BoxedDowncastErr> {
        Ok(SerializedMessage::Cast { variant: String::new(), args: self.0, metadata: None })
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        match message {
            SerializedMessage::Cast { args, .. } => Ok(Self(args)),
            // Calls and replies of `ractor` are not used: answers are sent as frames of their own.
            SerializedMessage::Call { .. } | SerializedMessage::CallReply(..) => {
                Err(BoxedDowncastErr)
            }
        }
    }
}

pub struct Endpoint;

pub struct State {
    registry: Weak<Registry>,
    /// When an invalid frame was last logged.
    said: Option<Instant>,
}

impl State {
    /// Logs an invalid frame. Its session is unknown, and a peer can send many, so the log is
    /// throttled.
    fn no_frame(&mut self, error: &FrameError) {
        if self.said.is_none_or(|said| said.elapsed() >= INVALID_FRAME_LOG_INTERVAL) {
            self.said = Some(Instant::now());
            tracing::warn!(%error, "dropped an invalid frame from a peer");
        }
    }
}

impl Actor for Endpoint {
    type Msg = ReceivedFrame;
    type State = State;
    type Arguments = Weak<Registry>;

    async fn pre_start(
        &self,
        _myself: ActorRef<ReceivedFrame>,
        registry: Weak<Registry>,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(State { registry, said: None })
    }

    async fn handle(
        &self,
        _myself: ActorRef<ReceivedFrame>,
        message: ReceivedFrame,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let Some(registry) = state.registry.upgrade() else { return Ok(()) };
        match wire::decode(message.0) {
            Ok(frame) => registry.dispatch(frame),
            // Not a transmission error: TCP and TLS have checksums of their own.
            Err(error @ FrameError::Checksum { connection }) => {
                registry.end_for_violation(connection, &error.to_string())
            }
            Err(error) => state.no_frame(&error),
        }
        Ok(())
    }
}
