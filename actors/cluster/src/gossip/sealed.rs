//! Authenticated UDP for `chitchat`: only nodes with the cookie can send gossip that others accept.
//!
//! A datagram consists of a version `u8`, an HMAC-SHA256 over the version and the payload, and the
//! payload of `chitchat`. The HMAC key is derived from the cookie for this purpose only. Invalid
//! datagrams are dropped before their payload is read, counted, and logged at most once a minute.
//!
//! The HMAC proves that a member wrote the datagram, but not when or to whom, so datagrams can be
//! replayed. `chitchat` only accepts newer versions than it knows, so the worst effect is that a
//! dead and forgotten node briefly seems alive and is dialled in vain. The payload is not
//! encrypted.
//!
//! `chitchat` exposes its encoding only through its own socket type. That socket is therefore bound
//! to a loopback port, and everything is relayed through a second socket connected to it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use chitchat::ChitchatEnvelope;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket as Encoder};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tallymesh_storage::clock::Clock;
use tokio::net::UdpSocket;

use tallymesh_peer::cookies;

const VERSION: u8 = 1;
const MAC_BYTES: usize = 32;
const HEAD_BYTES: usize = 1 + MAC_BYTES;
/// Largest UDP payload over IPv4, in bytes. In clusters of more than a hundred nodes `chitchat` may
/// fill it completely, which leaves no room for the HMAC. Such a datagram is dropped; the next one
/// follows after 100 ms.
const DATAGRAM_BYTES_MAX: usize = 65_507;
/// Domain separation for the derived key.
const CONTEXT: &[u8] = b"tallymesh gossip, datagrams, version 1";
/// Timeout for a datagram to pass between two loopback sockets. After that it is considered lost.
const RELAY_TIMEOUT: Duration = Duration::from_millis(100);
/// Dropped datagrams are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Authenticates datagrams.
#[derive(Clone)]
pub struct Seal {
    /// One keyed HMAC for each cookie.
    macs: Vec<Hmac<Sha256>>,
}

impl Seal {
    /// Creates a seal from a text with one cookie per line. Returns `None` if the text has no
    /// cookie.
    pub fn new(text: &str) -> Option<Self> {
        let keyed = |cookie: &str| {
            let mut derive = Hmac::<Sha256>::new_from_slice(cookie.as_bytes()).ok()?;
            derive.update(CONTEXT);
            Hmac::new_from_slice(&derive.finalize().into_bytes()).ok()
        };
        let macs: Vec<_> = cookies(text).map(keyed).collect::<Option<_>>()?;
        (!macs.is_empty()).then_some(Self { macs })
    }

    fn over(mac: &Hmac<Sha256>, said: &[u8]) -> Hmac<Sha256> {
        let mut mac = mac.clone();
        mac.update(&[VERSION]);
        mac.update(said);
        mac
    }

    /// Fills in the header of a datagram whose payload is already in the buffer.
    fn close(mac: &Hmac<Sha256>, datagram: &mut [u8]) {
        let Some((head, said)) = datagram.split_first_chunk_mut::<HEAD_BYTES>() else { return };
        head[0] = VERSION;
        head[1..].copy_from_slice(&Self::over(mac, said).finalize().into_bytes());
    }

    /// Returns the payload if the datagram is authentic. The comparison takes constant time.
    pub fn open<'a>(&self, datagram: &'a [u8]) -> Option<&'a [u8]> {
        let (head, said) = datagram.split_first_chunk::<HEAD_BYTES>()?;
        let [VERSION, seal @ ..] = head else { return None };
        self.macs.iter().any(|mac| Self::over(mac, said).verify_slice(seal).is_ok()).then_some(said)
    }
}

/// Limits how often dropped datagrams are logged. Pure.
#[derive(Debug, Default)]
struct LogThrottle {
    suppressed: u64,
    logged_at: Option<Duration>,
}

impl LogThrottle {
    /// Counts one dropped datagram. If it is time to log, returns how many were dropped since the
    /// last time.
    fn note(&mut self, now: Duration) -> Option<u64> {
        self.suppressed += 1;
        let is_time = self.logged_at.is_none_or(|at| now >= at + LOG_INTERVAL);
        is_time.then(|| {
            self.logged_at = Some(now);
            std::mem::take(&mut self.suppressed)
        })
    }
}

/// Counts dropped datagrams. Clones share the counter.
#[derive(Clone, Debug, Default)]
pub struct Dropped(Arc<AtomicU64>);

impl Dropped {
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

pub struct SealedTransport {
    pub seal: Seal,
    pub dropped: Dropped,
    pub clock: Arc<dyn Clock>,
}

#[async_trait]
impl Transport for SealedTransport {
    async fn open(&self, listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.bind(listen).await?))
    }
}

impl SealedTransport {
    async fn bind(&self, listen: SocketAddr) -> anyhow::Result<SealedSocket> {
        let socket =
            UdpSocket::bind(listen).await.with_context(|| format!("binding {listen}/UDP"))?;
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let (encoder, relay) = (Encoder::open(loopback).await?, UdpSocket::bind(loopback).await?);
        // The relay socket is connected, so that it receives only what the encoder sends.
        relay.connect(encoder.local_addr()?).await?;
        let relay_at = relay.local_addr()?;
        Ok(SealedSocket {
            socket,
            encoder,
            relay,
            relay_at,
            seal: self.seal.clone(),
            dropped: self.dropped.clone(),
            clock: self.clock.clone(),
            sent: vec![0; DATAGRAM_BYTES_MAX + HEAD_BYTES].into(),
            received: vec![0; DATAGRAM_BYTES_MAX + 1].into(),
            pending: None,
            invalid_log: LogThrottle::default(),
            too_large_log: LogThrottle::default(),
            undecoded_log: LogThrottle::default(),
        })
    }
}

struct SealedSocket {
    socket: UdpSocket,
    /// The socket of `chitchat`, used only for encoding and decoding.
    encoder: Encoder,
    relay: UdpSocket,
    relay_at: SocketAddr,
    seal: Seal,
    dropped: Dropped,
    clock: Arc<dyn Clock>,
    sent: Box<[u8]>,
    received: Box<[u8]>,
    /// Sender and size of the datagram that the encoder is decoding.
    pending: Option<(SocketAddr, usize)>,
    invalid_log: LogThrottle,
    too_large_log: LogThrottle,
    undecoded_log: LogThrottle,
}

/// Whether the error was caused by an earlier datagram or a temporary lack of resources.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::OutOfMemory
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
    )
}

impl SealedSocket {
    /// Encodes an envelope into the buffer, after the space for the header. Returns the total size,
    /// or `None` if the relay did not deliver it in time, as on a starved machine.
    async fn encode(&mut self, envelope: ChitchatEnvelope) -> anyhow::Result<Option<usize>> {
        // Discard datagrams left over from an interrupted call.
        while self.relay.try_recv(&mut self.sent).is_ok() {}
        let encoded = self.encoder.send(self.relay_at, envelope).await?.num_bytes_sent;
        let came =
            tokio::time::timeout(RELAY_TIMEOUT, self.relay.recv(&mut self.sent[HEAD_BYTES..]))
                .await;
        let bytes = HEAD_BYTES + encoded;
        // One that is too large may have been cut short by the buffer.
        let is_known =
            bytes > DATAGRAM_BYTES_MAX || matches!(came, Ok(Ok(came)) if came == encoded);
        Ok(is_known.then_some(bytes))
    }

    fn note_invalid(&mut self, from: SocketAddr, bytes: usize) {
        self.dropped.0.fetch_add(1, Ordering::Relaxed);
        if let Some(count) = self.invalid_log.note(self.clock.monotonic()) {
            tracing::warn!(
                %from,
                bytes,
                count,
                "dropped gossip that was not sealed with this cluster's cookie: it comes from a \
                 stranger, or from a node with another cookie or build"
            );
        }
    }

    /// The encoder does not answer if it cannot read a payload, which looks the same as a delay.
    fn note_undecoded(&mut self, from: SocketAddr, bytes: usize) {
        self.dropped.0.fetch_add(1, Ordering::Relaxed);
        if let Some(count) = self.undecoded_log.note(self.clock.monotonic()) {
            tracing::warn!(
                %from,
                bytes,
                count,
                "dropped authentic gossip that was not decoded in time: this machine is \
                 overloaded, or the sender runs an incompatible build"
            );
        }
    }

    /// Receives a datagram and passes it to the encoder if it is authentic.
    async fn receive_one(&mut self) -> anyhow::Result<()> {
        let (bytes, from) = match self.socket.recv_from(&mut self.received).await {
            Ok(received) => received,
            Err(error) if is_transient(&error) => return Ok(()),
            Err(error) => return Err(error).context("receiving gossip"),
        };
        match self.received.get(..bytes).and_then(|datagram| self.seal.open(datagram)) {
            Some(said) if self.relay.send(said).await.is_ok() => self.pending = Some((from, bytes)),
            Some(_) => self.note_undecoded(from, bytes),
            None => self.note_invalid(from, bytes),
        }
        Ok(())
    }
}

#[async_trait]
impl Socket for SealedSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.socket.local_addr().context("the gossip socket has no address")
    }

    async fn send(
        &mut self,
        to: SocketAddr,
        envelope: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        let Some(bytes) = self.encode(envelope).await? else {
            tracing::debug!(%to, "did not send a gossip datagram that was not encoded in time");
            return Ok(SendOutcome { num_bytes_sent: 0 });
        };
        if bytes > DATAGRAM_BYTES_MAX {
            if let Some(count) = self.too_large_log.note(self.clock.monotonic()) {
                tracing::warn!(
                    %to, count, "did not send a gossip datagram that is too large with its seal"
                );
            }
            return Ok(SendOutcome { num_bytes_sent: 0 });
        }
        let mut num_bytes_sent = 0;
        // Sent once for each cookie: during a rotation other nodes may know only one of them.
        for mac in &self.seal.macs {
            Seal::close(mac, &mut self.sent[..bytes]);
            num_bytes_sent += self
                .socket
                .send_to(&self.sent[..bytes], to)
                .await
                .context("sending a gossip datagram")?;
        }
        Ok(SendOutcome { num_bytes_sent })
    }

    /// Receives the next message. If the future is dropped, at most one datagram is lost.
    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            let Some((from_addr, num_bytes_received)) = self.pending else {
                self.receive_one().await?;
                continue;
            };
            match tokio::time::timeout(RELAY_TIMEOUT, self.encoder.recv()).await {
                // Ignores datagrams that other processes on this host send to the encoder's port.
                Ok(read) if read.as_ref().is_ok_and(|read| read.from_addr != self.relay_at) => {}
                // One that was given up has come after all. Taking it for the pending one would
                // attribute every later message to the sender of the next.
                Ok(Ok(read)) if HEAD_BYTES + read.num_bytes_received != num_bytes_received => {}
                Ok(read) => {
                    self.pending = None;
                    return Ok(RecvOutcome { from_addr, num_bytes_received, ..read? });
                }
                Err(_) => {
                    self.pending = None;
                    self.note_undecoded(from_addr, num_bytes_received);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
