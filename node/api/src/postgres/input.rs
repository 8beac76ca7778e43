//! Reads client messages.

use std::io;

use bytes::BytesMut;
use pgwire::messages::{DecodeContext, PgWireFrontendMessage, ProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of a message, in bytes. Only parameters can use most of it, because statements have
/// a lower limit.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum amount of input to buffer while a statement runs, in bytes.
const AHEAD_BYTES_MAX: usize = 64 << 10;
const HEAD_BYTES: usize = 5;

pub struct Input {
    buffer: BytesMut,
    context: DecodeContext,
}

fn broken(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl Input {
    pub fn new() -> Self {
        let mut context = DecodeContext::new(ProtocolVersion::PROTOCOL3_0);
        (context.awaiting_frontend_ssl, context.awaiting_frontend_startup) = (false, false);
        Self { buffer: BytesMut::new(), context }
    }

    /// Whether the next message is `Sync`.
    pub fn has_sync(&self) -> bool {
        self.buffer.first() == Some(&b'S')
    }

    /// Whether no input is buffered.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the next message, or `None` at the end of the connection. Cancel-safe: buffered
    /// input is kept.
    ///
    /// # Errors
    /// The message is malformed or too long.
    pub async fn next(
        &mut self,
        from: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Option<PgWireFrontendMessage>> {
        loop {
            if let Some(length) = self.buffer.get(1..HEAD_BYTES) {
                let length =
                    u32::from_be_bytes([length[0], length[1], length[2], length[3]]) as usize;
                if length > MESSAGE_BYTES_MAX {
                    return Err(broken(format!(
                        "the message has {length} bytes, and at most {MESSAGE_BYTES_MAX} are \
                         allowed: split long lists"
                    )));
                }
                if let Some(message) =
                    PgWireFrontendMessage::decode(&mut self.buffer, &self.context)
                        .map_err(broken)?
                {
                    return Ok(Some(message));
                }
            }
            if from.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }

    /// Completes when the client disconnects. Input that arrives meanwhile is buffered.
    pub async fn disconnected(&mut self, from: &mut (impl AsyncRead + Unpin)) {
        while self.buffer.len() < AHEAD_BYTES_MAX {
            if matches!(from.read_buf(&mut self.buffer).await, Ok(0) | Err(_)) {
                return;
            }
        }
        // The buffer is full, so the client is alive.
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_come_in_pieces_and_lengths_are_not_trusted() {
        let mut input = Input::new();
        let query = [&b"Q\0\0\0\x0dselect 1\0S\0\0\0\x04"[..]].concat();
        let (mut first, mut rest) = (&query[..7], &query[7..]);
        assert!(input.next(&mut first).await.expect("no fault").is_none(), "it is not whole");
        assert!(matches!(
            input.next(&mut rest).await,
            Ok(Some(PgWireFrontendMessage::Query(query))) if query.query == "select 1"
        ));
        assert!(matches!(input.next(&mut rest).await, Ok(Some(PgWireFrontendMessage::Sync(_)))));
        assert!(input.is_empty());
        for bytes in
            [&b"Q\x7f\xff\xff\xff"[..], b"Q\0\0\0\0", b"?\0\0\0\x04", b"B\0\0\0\x08\0\0\xff\xff"]
        {
            assert!(Input::new().next(&mut &*bytes).await.is_err(), "{bytes:?}");
        }
    }
}
