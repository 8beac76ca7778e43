//! Tests that a cluster is not disturbed by hostile bytes at the peer port, or by a peer that
//! accepts connections and never answers.

use std::time::Duration;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tallymesh_chaos_tests::fleet::Fleet;
use tallymesh_chaos_tests::fleet::node::StartOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::test_cluster::{PATIENCE, TestCluster, options};

const STRANGERS: usize = 300;

#[tokio::test(flavor = "multi_thread")]
async fn hostile_bytes_at_the_peer_port_change_nothing() -> Result<()> {
    let mut test = TestCluster::start(options(3)?).await?;
    let (tcp, mut random) = (test.fleet.proxy.subnet.peer(0), StdRng::seed_from_u64(11));
    let udp = UdpSocket::bind("127.0.0.1:0").await?;
    let mut open = Vec::new();
    for stranger in 0..STRANGERS {
        let Ok(mut stream) = TcpStream::connect(tcp).await else { continue };
        let mut bytes = vec![0; random.random_range(1..9_000)];
        random.fill_bytes(&mut bytes);
        match stranger % 4 {
            0 => bytes = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
            // The largest possible length prefix.
            1 => bytes[..1].fill(0xff),
            2 => bytes.clear(),
            _ => {}
        }
        let _ = stream.write_all(&bytes).await;
        // Half of them stay connected and send nothing more.
        if stranger % 2 == 0 {
            open.push(stream);
        } else {
            let _ = tokio::time::timeout(Duration::from_millis(20), stream.read_u8()).await;
        }
        let mut datagram = vec![0; random.random_range(0..1_400)];
        random.fill_bytes(&mut datagram);
        let _ = udp.send_to(&datagram, tcp).await;
        if stranger % 30 == 0 {
            test.write_some(&[0, 1, 2], 1).await?;
        }
    }
    // A peer connection that breaks meanwhile must be restored despite all the unknown clients.
    test.fleet.nodes[0].kill().await?;
    test.fleet.nodes[0].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    drop(open);
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_accepts_and_never_answers_keeps_nobody_from_joining() -> Result<()> {
    let mut options = options(4)?;
    options.initial_members = Some(3);
    let fleet = Fleet::prepare(options).await?;
    for node in &fleet.nodes[..3] {
        node.start().await?;
    }
    fleet.all_ready(PATIENCE).await?;
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let join = format!("{},{}", silent.local_addr()?, fleet.proxy.subnet.advertised(1));
    fleet.nodes[3]
        .set_start_options(StartOptions {
            flags: vec![("--join", join.into())],
            ..StartOptions::default()
        })
        .await;
    fleet.nodes[3].start().await?;
    fleet.all_ready(PATIENCE).await?;
    let mut test = TestCluster::at(fleet);
    test.write_some(&[3, 0], 5).await?;
    test.settle_and_compare().await
}
