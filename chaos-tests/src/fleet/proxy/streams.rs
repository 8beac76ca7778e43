//! Forwards TCP streams between nodes. Each direction has its own network conditions.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Counts;
use super::links::{Links, Way};

const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks in transit. Beyond that, the sender's kernel has to buffer, as on a
/// slow network.
const CHUNKS_MAX: usize = 32;
/// The minimum retransmission time-out of Linux.
const REPEAT_AFTER: Duration = Duration::from_millis(200);
/// A connection opened during a partition is held for this long and then dropped; the client has
/// given up by then.
const HELD_MAX: Duration = Duration::from_secs(4);

/// Forwards one stream until either side closes it. The first node in `way` is the one that opened
/// it.
pub async fn carry(
    inner: TcpStream,
    way: Way,
    target: SocketAddr,
    source: SocketAddr,
    links: &Links,
    counts: &Counts,
) -> io::Result<()> {
    let (generation, back) = (links.generation(), (way.1, way.0));
    let both = async {
        links.passable(way).await;
        links.passable(back).await;
    };
    if tokio::time::timeout(HELD_MAX, both).await.is_err() || links.generation() != generation {
        return Ok(());
    }
    let socket = TcpSocket::new_v4()?;
    socket.bind(source)?;
    let outer = socket.connect(target).await?;
    inner.set_nodelay(true)?;
    outer.set_nodelay(true)?;
    let (inner_read, inner_write) = inner.into_split();
    let (outer_read, outer_write) = outer.into_split();
    tokio::select! {
        // The other direction ends by itself when both processes have closed the stream; a
        // half-closed stream is still forwarded.
        _ = async {
            tokio::join!(
                pump(inner_read, outer_write, way, links, |first| counts.opened_with(first)),
                pump(outer_read, inner_write, back, links, |_| {})
            )
        } => {}
        () = links.broken_off(generation) => {}
    }
    Ok(())
}

/// Forwards one direction of a stream, and calls `begins` with its first byte. Data that was read
/// but not yet written when a partition began is delivered after the partition ends, and so is the
/// end of the stream.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    way: Way,
    links: &Links,
    begins: impl FnOnce(u8),
) {
    let (chunks, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let read = async move {
        let (mut buffer, mut begins) = (vec![0; CHUNK_BYTES], Some(begins));
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if let Some(begins) = begins.take() {
                begins(buffer[0]);
            }
            let arrives = Instant::now() + lateness(links, way);
            if chunks.send((arrives, buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async {
        while let Some((arrives, chunk)) = waiting.recv().await {
            tokio::time::sleep_until(arrives).await;
            links.passable(way).await;
            if to.write_all(&chunk).await.is_err() {
                waiting.close();
                return;
            }
        }
        links.passable(way).await;
        let _ = to.shutdown().await;
    };
    tokio::join!(read, write);
}

fn lateness(links: &Links, way: Way) -> Duration {
    let link = links.now(way);
    let mut random = rand::rng();
    let mut late = link.delay;
    while link.loss > 0.0 && random.random_bool(link.loss.min(0.9)) {
        late += REPEAT_AFTER;
    }
    late
}
