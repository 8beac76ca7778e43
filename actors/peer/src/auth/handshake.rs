//! The handshake that opens every connection between nodes. Each side proves that it knows the
//! cookie, they negotiate a version, and each says who it is.
//!
//! There are five messages, each a length `u16` and that many bytes. The first two begin with the
//! magic number, so that other protocols are recognised at once:
//!
//! 1. client: magic, purpose `u8`, lowest and highest version `u8`, 32 random bytes
//! 2. server: the same, and its proof
//! 3. client: its proof, its [`Hello`] as JSON
//! 4. server: its verdict, its hello
//! 5. client: its verdict
//!
//! A proof is HMAC-SHA256, keyed with the cookie, over the side, both first messages and the TLS
//! channel binding ([`Secret`]). Proofs are compared in constant time, and the cookie is never
//! sent. A verdict is `ok` or a text that says why the connection is refused. The layout up to the
//! hello is the same in all versions, so that any two builds can tell each other which versions
//! they speak. Without TLS, whoever reads the network learns names and ids and may hijack the
//! connection.

use std::io;

use hmac::{Hmac, KeyInit, Mac};
use rand::RngExt;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKE_TIME_MAX, VERSION_MAX, VERSION_MIN};
use crate::{BootId, NodeId};

const MAGIC: &[u8; 5] = b"TMESH";
const OPENING_BYTES: usize = MAGIC.len() + 3 + 32;
const PROOF_BYTES: usize = 32;
const OK: &[u8] = b"ok";
/// The first bytes of a TLS handshake record and of a TLS alert. As the high byte of a message
/// length, either exceeds the limit, which is how a peer that speaks TLS is recognised.
const TLS_HANDSHAKE: usize = 0x16;
const TLS_ALERT: usize = 0x15;
const _: () = assert!(HANDSHAKE_BYTES_MAX < TLS_ALERT << 8);

/// What a connection is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    Session = 1,
    Bulk = 2,
}

/// Identity of a node, as stated by the node itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub node: NodeId,
    pub boot: BootId,
    pub name: String,
    /// The address at which other nodes dial this node.
    pub address: String,
    pub cluster_name: String,
    /// The id of the node's cluster; `None` until it belongs to one.
    pub cluster_id: Option<String>,
}

impl Hello {
    /// Returns the reason why these two nodes must not be connected, if there is one.
    fn objection(&self, other: &Self) -> Option<Refused> {
        if self.cluster_name != other.cluster_name {
            return Some(Refused::ClusterName {
                ours: self.cluster_name.clone(),
                theirs: other.cluster_name.clone(),
            });
        }
        match (&self.cluster_id, &other.cluster_id) {
            (Some(ours), Some(theirs)) if ours != theirs => Some(Refused::ClusterId {
                ours: ours.clone(),
                theirs: theirs.clone(),
                node: other.node,
                name: other.name.clone(),
            }),
            _ if self.node == other.node && self.boot == other.boot => {
                Some(Refused::SelfConnection)
            }
            _ if self.node == other.node => Some(Refused::DuplicateNodeId(self.node)),
            _ => None,
        }
    }
}

/// Part of the text of [`Refused::ClusterId`]. A peer that refuses sends only the text.
pub const OTHER_CLUSTER: &str = "belongs to cluster";

/// Why a connection is refused. The texts tell operators what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error("the cookie differs: give both nodes the same one")]
    Cookie,
    #[error(
        "it speaks versions {theirs_min} to {theirs_max}, this node {VERSION_MIN} to \
         {VERSION_MAX}: upgrade the older one"
    )]
    Version { theirs_min: u8, theirs_max: u8 },
    #[error(
        "its cluster is named `{theirs}`, this node's `{ours}`: correct the name, or the address \
         that was dialled"
    )]
    ClusterName { ours: String, theirs: String },
    #[error(
        "node {name} ({node}) {OTHER_CLUSTER} {theirs}, this node to {ours}: one of the two \
         has another cluster's data; start it with an empty directory to make it join"
    )]
    ClusterId { ours: String, theirs: String, node: NodeId, name: String },
    #[error(
        "node {0} is this node's own id at another address: a data directory was copied; start \
         one of the two with an empty directory"
    )]
    DuplicateNodeId(NodeId),
    #[error("it is this node itself")]
    SelfConnection,
    #[error("the other side is no Tallymesh node")]
    NotTallymesh,
    #[error("it speaks no TLS and this node does: give it the peer.tls_ settings")]
    PeerWithoutTls,
    #[error(
        "it speaks TLS and this node does not: give this node the peer.tls_ settings, or take \
         them from that one"
    )]
    PeerRequiresTls,
    #[error("its certificate is refused: {0}")]
    Certificate(String),
    #[error("the TLS handshake with it failed: {0}")]
    Tls(String),
    #[error("it refused this node: {0}")]
    ByPeer(String),
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("it did not say who it is within {} ms", HANDSHAKE_TIME_MAX.as_millis())]
    TimedOut,
}

/// Result of a successful handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Negotiated {
    pub peer: Hello,
    pub purpose: Purpose,
    /// Highest version that both sides speak.
    pub version: u8,
    /// Identifies this connection; both sides have the same number.
    pub connection: u64,
    /// Index of the shared cookie in this node's list of cookies.
    pub cookie: usize,
}

/// The secret with which a node proves that it belongs to the cluster.
#[derive(Clone, Copy)]
pub struct Secret<'a> {
    /// One cookie per line. During a rotation nodes have the old and the new one, and either is
    /// accepted.
    pub cookie: &'a str,
    /// TLS channel binding, known only to the two ends of the connection; empty without TLS. A man
    /// in the middle has a different one with each side, so a relayed proof is worthless.
    pub binding: &'a [u8],
}

impl<'a> Secret<'a> {
    /// Creates a secret for connections without TLS.
    pub const fn of(cookie: &'a str) -> Self {
        Self { cookie, binding: &[] }
    }

    /// Splits this into one secret for each cookie.
    fn each(self) -> impl Iterator<Item = Self> {
        cookies(self.cookie).map(move |cookie| Self { cookie, ..self })
    }

    /// Finds the first cookie that matches one of these proofs, with its index.
    fn proven_by(
        self,
        side: &[u8],
        client: &[u8],
        server: &[u8],
        proofs: &[u8],
    ) -> Option<(usize, Self)> {
        let fits = |secret: &Self| {
            proofs.chunks(PROOF_BYTES).any(|proof| proves(*secret, side, client, server, proof))
        };
        self.each().enumerate().find(|(_, secret)| fits(secret))
    }
}

/// Splits a text into cookies, one per line.
pub fn cookies(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Runs the client's side of the handshake.
///
/// # Errors
/// Why the connection was refused. The peer has been informed.
pub async fn dial<S>(
    stream: &mut S,
    secret: Secret<'_>,
    hello: &Hello,
    purpose: Purpose,
) -> Result<Negotiated, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    within_time(async {
        let ours = opening(purpose);
        send(stream, &ours).await?;
        let answer = receive(stream).await?;
        let Some((theirs, proofs)) = answer.split_first_chunk::<OPENING_BYTES>() else {
            return Err(stranger_or_refusal(&answer).into());
        };
        let (_, version) = read_opening(theirs)?;
        let version = refuse(stream, version).await?;
        let Some((cookie, secret)) = secret.proven_by(b"server", &ours, theirs, proofs) else {
            return refuse(stream, Err(Refused::Cookie)).await;
        };
        let mut message = prove(secret, b"client", &ours, theirs);
        message.extend_from_slice(&to_json(hello)?);
        send(stream, &message).await?;
        let verdict = receive(stream).await?;
        if verdict != OK {
            let said = text(&verdict);
            let itself = said == Refused::SelfConnection.to_string();
            return Err(if itself { Refused::SelfConnection } else { Refused::ByPeer(said) }.into());
        }
        let peer = read_hello(&receive(stream).await?)?;
        if let Some(objection) = hello.objection(&peer) {
            return refuse(stream, Err(objection)).await;
        }
        send(stream, OK).await?;
        Ok(Negotiated { peer, purpose, version, connection: number(secret, &ours, theirs), cookie })
    })
    .await
}

/// Runs the server's side of the handshake.
///
/// # Errors
/// Why the connection was refused. The peer has been informed.
pub async fn accept<S>(
    stream: &mut S,
    secret: Secret<'_>,
    hello: &Hello,
) -> Result<Negotiated, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    within_time(async {
        let opened = match receive(stream).await {
            // Sends the reason anyway: the peer may be able to read it before its TLS library
            // rejects it.
            Err(HandshakeError::Refused(refused @ Refused::PeerRequiresTls)) => {
                return refuse(stream, Err(refused)).await;
            }
            opened => opened?,
        };
        let Ok(theirs) = <&[u8; OPENING_BYTES]>::try_from(&opened[..]) else {
            return Err(Refused::NotTallymesh.into());
        };
        let (purpose, version) = read_opening(theirs)?;
        let ours = opening(purpose);
        let version = match version {
            Ok(version) => version,
            // The refusal is preceded by an opening message, so that the peer learns which versions
            // this side supports.
            Err(refused) => {
                send(stream, &ours).await?;
                return Err(refused.into());
            }
        };
        let mut answer = ours.to_vec();
        secret
            .each()
            .for_each(|secret| answer.extend_from_slice(&prove(secret, b"server", theirs, &ours)));
        send(stream, &answer).await?;
        let message = receive(stream).await?;
        let Some((proof, peer)) = message.split_first_chunk::<PROOF_BYTES>() else {
            return Err(Refused::ByPeer(text(&message)).into());
        };
        let Some((cookie, secret)) = secret.proven_by(b"client", theirs, &ours, proof) else {
            // A refusal is ASCII text and a proof is random bytes, so the two can be told apart.
            let refused =
                if message.is_ascii() { Refused::ByPeer(text(&message)) } else { Refused::Cookie };
            return refuse(stream, Err(refused)).await;
        };
        let peer = read_hello(peer)?;
        if let Some(objection) = hello.objection(&peer) {
            return refuse(stream, Err(objection)).await;
        }
        send(stream, OK).await?;
        send(stream, &to_json(hello)?).await?;
        let verdict = receive(stream).await?;
        if verdict != OK {
            return Err(Refused::ByPeer(text(&verdict)).into());
        }
        Ok(Negotiated { peer, purpose, version, connection: number(secret, theirs, &ours), cookie })
    })
    .await
}

pub async fn within_time<T>(
    handshake: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    tokio::time::timeout(HANDSHAKE_TIME_MAX, handshake)
        .await
        .unwrap_or(Err(HandshakeError::TimedOut))
}

fn opening(purpose: Purpose) -> [u8; OPENING_BYTES] {
    let mut opening = [0; OPENING_BYTES];
    opening[..MAGIC.len()].copy_from_slice(MAGIC);
    opening[MAGIC.len()..][..3].copy_from_slice(&[purpose as u8, VERSION_MIN, VERSION_MAX]);
    rand::make_rng::<StdRng>().fill(&mut opening[MAGIC.len() + 3..]);
    opening
}

/// Returns the purpose, and the highest version that both sides speak.
fn read_opening(opening: &[u8; OPENING_BYTES]) -> Result<(Purpose, Result<u8, Refused>), Refused> {
    let Some([purpose, theirs_min, theirs_max, ..]) = opening.strip_prefix(MAGIC) else {
        return Err(Refused::NotTallymesh);
    };
    let purpose = match purpose {
        1 => Purpose::Session,
        2 => Purpose::Bulk,
        _ => return Err(Refused::NotTallymesh),
    };
    let highest = VERSION_MAX.min(*theirs_max);
    let fits = highest >= VERSION_MIN && highest >= *theirs_min;
    Ok((
        purpose,
        fits.then_some(highest)
            .ok_or(Refused::Version { theirs_min: *theirs_min, theirs_max: *theirs_max }),
    ))
}

fn keyed(secret: Secret<'_>, side: &[u8], client: &[u8], server: &[u8]) -> Option<Hmac<Sha256>> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.cookie.as_bytes()).ok()?;
    [side, client, server, secret.binding].into_iter().for_each(|part| mac.update(part));
    Some(mac)
}

fn prove(secret: Secret<'_>, side: &[u8], client: &[u8], server: &[u8]) -> Vec<u8> {
    keyed(secret, side, client, server)
        .map(|mac| mac.finalize().into_bytes().to_vec())
        .unwrap_or_default()
}

fn proves(secret: Secret<'_>, side: &[u8], client: &[u8], server: &[u8], proof: &[u8]) -> bool {
    keyed(secret, side, client, server).is_some_and(|mac| mac.verify_slice(proof).is_ok())
}

fn number(secret: Secret<'_>, client: &[u8], server: &[u8]) -> u64 {
    prove(secret, b"number", client, server)
        .first_chunk()
        .map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// If the verdict is a refusal, tells the other side the reason.
async fn refuse<S: AsyncWrite + Unpin, T>(
    stream: &mut S,
    verdict: Result<T, Refused>,
) -> Result<T, HandshakeError> {
    if let Err(refused) = &verdict {
        // The peer may be gone already, which does not change the reason.
        let _ = send(stream, refused.to_string().as_bytes()).await;
    }
    verdict.map_err(HandshakeError::Refused)
}

fn stranger_or_refusal(answer: &[u8]) -> Refused {
    match std::str::from_utf8(answer) {
        Ok(said) if !said.is_empty() => Refused::ByPeer(said.to_owned()),
        _ => Refused::NotTallymesh,
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).chars().filter(|c| !c.is_control()).collect()
}

fn to_json(hello: &Hello) -> Result<Vec<u8>, HandshakeError> {
    serde_json::to_vec(hello).map_err(|e| io::Error::other(e).into())
}

fn read_hello(bytes: &[u8]) -> Result<Hello, HandshakeError> {
    serde_json::from_slice(bytes).map_err(|_| Refused::NotTallymesh.into())
}

async fn send<S: AsyncWrite + Unpin>(stream: &mut S, message: &[u8]) -> io::Result<()> {
    let mut framed = Vec::with_capacity(2 + message.len());
    framed.extend_from_slice(&(message.len() as u16).to_be_bytes());
    framed.extend_from_slice(message);
    stream.write_all(&framed).await?;
    stream.flush().await
}

async fn receive<S: AsyncRead + Unpin>(stream: &mut S) -> Result<Vec<u8>, HandshakeError> {
    let length = usize::from(stream.read_u16().await?);
    if [TLS_ALERT, TLS_HANDSHAKE].contains(&(length >> 8)) {
        return Err(Refused::PeerRequiresTls.into());
    }
    if length > HANDSHAKE_BYTES_MAX {
        return Err(Refused::NotTallymesh.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(node: u128) -> Hello {
        Hello {
            node: NodeId::from_u128(node),
            boot: BootId(7),
            name: format!("n{node}"),
            address: "127.0.0.1:7071".to_owned(),
            cluster_name: "main".to_owned(),
            cluster_id: None,
        }
    }

    async fn meet(
        client: (&str, Hello),
        server: (&str, Hello),
    ) -> (Result<Negotiated, HandshakeError>, Result<Negotiated, HandshakeError>) {
        let (mut a, mut b) = tokio::io::duplex(4 << 10);
        tokio::join!(
            dial(&mut a, Secret::of(client.0), &client.1, Purpose::Session),
            accept(&mut b, Secret::of(server.0), &server.1)
        )
    }

    #[tokio::test]
    async fn nodes_that_fit_know_each_other_afterwards() {
        let (a, b) = meet(
            ("secret", hello(1)),
            ("secret", Hello { cluster_id: Some("x".to_owned()), ..hello(2) }),
        )
        .await;
        assert_eq!(a.expect("negotiated").peer.node, NodeId::from_u128(2));
        let b = b.expect("negotiated");
        assert_eq!((b.peer, b.version), (hello(1), VERSION_MAX));
    }

    #[tokio::test]
    async fn a_new_cookie_takes_the_place_of_the_old_without_a_gap() {
        let (old, both, turned, new) = ("old", "old\nnew", "new\r\n old \n", "new\n");
        for (a, b) in [
            (old, both),
            (both, old),
            (both, both),
            (both, turned),
            (both, new),
            (new, both),
            (new, turned),
        ] {
            let (one, other) = meet((a, hello(1)), (b, hello(2))).await;
            let (one, other) = (one.expect("negotiated"), other.expect("negotiated"));
            assert_eq!(one.connection, other.connection);
            assert_eq!(cookies(a).nth(one.cookie), cookies(b).nth(other.cookie), "both know which");
        }
        let (one, other) = meet((old, hello(1)), (new, hello(2))).await;
        assert!(one.is_err_and(|e| e.to_string().contains("cookie")) && other.is_err());
    }

    #[tokio::test]
    async fn each_reason_to_refuse_is_told_to_both_sides() {
        let in_cluster = |node, id: &str| Hello { cluster_id: Some(id.to_owned()), ..hello(node) };
        let other_name = Hello { cluster_name: "test".to_owned(), ..hello(2) };
        let second_run = Hello { boot: BootId(8), ..hello(1) };
        for (server, says) in [
            (("wrong", hello(2)), "cookie"),
            (("secret", other_name), "is named"),
            (("secret", in_cluster(2, "y")), "belongs to cluster"),
            (("secret", second_run), "copied"),
            (("secret", in_cluster(1, "x")), "itself"),
        ] {
            let (a, b) = meet(("secret", in_cluster(1, "x")), server).await;
            let (a, b) = (a.expect_err("refused").to_string(), b.expect_err("refused").to_string());
            assert!(
                (a.contains(says) || a.contains("refused this node"))
                    && (b.contains(says) || b.contains("refused this node")),
                "{says}: {a} / {b}"
            );
            assert!(a.contains(says) || b.contains(says), "{says}: {a} / {b}");
        }
    }

    #[tokio::test]
    async fn version_that_nobody_shares_is_named() {
        let (mut a, mut b) = tokio::io::duplex(4 << 10);
        let mut of_the_future = opening(Purpose::Session);
        of_the_future[MAGIC.len() + 1] = VERSION_MAX + 1;
        of_the_future[MAGIC.len() + 2] = VERSION_MAX + 3;
        send(&mut a, &of_the_future).await.expect("sent");
        let refused =
            accept(&mut b, Secret::of("secret"), &hello(1)).await.expect_err("refused").to_string();
        assert!(refused.contains("versions 2 to 4"), "{refused}");
        assert!(
            receive(&mut a).await.expect("an opening that names the versions").starts_with(MAGIC)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_and_silent_clients_are_disconnected() {
        let (mut a, mut b) = tokio::io::duplex(4 << 10);
        a.write_all(b"GET / HTTP/1.1\r\nhost: somebody\r\n\r\n").await.expect("sent");
        assert!(matches!(
            accept(&mut b, Secret::of("secret"), &hello(1)).await,
            Err(HandshakeError::Refused(Refused::NotTallymesh))
        ));
        let (mut silent, _kept) = tokio::io::duplex(4 << 10);
        assert!(matches!(
            accept(&mut silent, Secret::of("secret"), &hello(1)).await,
            Err(HandshakeError::TimedOut)
        ));
        let (mut silent, _kept) = tokio::io::duplex(4 << 10);
        assert!(matches!(
            dial(&mut silent, Secret::of("secret"), &hello(1), Purpose::Bulk).await,
            Err(HandshakeError::TimedOut)
        ));
    }
}
