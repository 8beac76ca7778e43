//! The `Stream` trait for connections to the peer port, with or without TLS, and a way to close a
//! refused connection so that the other side can still read the reason.

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::limits::{HANDSHAKE_BYTES_MAX, LINGER_BYTES_MAX, LINGER_TIME_MAX};

/// A byte stream, whether it is encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// Closes a refused connection so that the other side can read the reason. Closing with unread data
/// would reset the connection and discard what was sent last.
pub async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drained = async {
        stream.shutdown().await?;
        let (mut sink, mut bytes) = ([0; HANDSHAKE_BYTES_MAX], 0);
        while bytes < LINGER_BYTES_MAX {
            match stream.read(&mut sink).await? {
                0 => break,
                read => bytes += read,
            }
        }
        std::io::Result::Ok(())
    };
    // The connection is over, whatever the result.
    let _ = tokio::time::timeout(LINGER_TIME_MAX, drained).await;
}
