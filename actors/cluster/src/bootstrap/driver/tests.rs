//! Bootstrap between real nodes on loopback.

use std::path::Path;

use futures::FutureExt;
use parking_lot::Mutex;
use tallymesh_peer::{BootId, Handler, PeerOptions, Target};
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::SimDisk;
use tallymesh_supervision::Supervisor;

use super::*;
use crate::bootstrap::join::{JoinDecision, KnownMember, decide};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Admits nodes by the usual rules, with a member list of its own.
struct Members(Mutex<Vec<KnownMember>>);

impl JoinGate for Members {
    fn admit(&self, joining: NodeDescriptor) -> BoxFuture<'static, Result<(), String>> {
        let mut members = self.0.lock();
        let result = match decide(&members, joining.node, &joining.name) {
            JoinDecision::AlreadyMember => Ok(()),
            JoinDecision::Refuse(reason) => Err(reason),
            JoinDecision::Replace(dead) => {
                members.retain(|member| member.node != dead);
                members.push(KnownMember { node: joining.node, name: joining.name, alive: true });
                Ok(())
            }
            JoinDecision::Add => {
                members.push(KnownMember { node: joining.node, name: joining.name, alive: true });
                Ok(())
            }
        };
        futures::future::ready(result).boxed()
    }
}

struct Answers(Arc<BootstrapService>, Arc<Members>);

impl Handler for Answers {
    fn handle(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let (service, gate) = (self.0.clone(), self.1.clone());
        async move { service.handle(request, Some(gate)).await }.boxed()
    }
}

struct Node {
    peers: Peers,
    service: Arc<BootstrapService>,
    run: tokio::task::JoinHandle<Result<Membership, Refusal>>,
}

async fn start(
    number: u128,
    name: &str,
    address: &str,
    initial_members: &[String],
    disk: Arc<SimDisk>,
    members: Arc<Members>,
) -> Node {
    let (node, dir) = (NodeId::from_u128(number << 64), Path::new("/data"));
    disk.create_dir_all(dir).expect("directory");
    let me = NodeDescriptor { node, name: name.to_owned(), address: address.to_owned(), reads: 0 };
    let config = BootstrapConfig {
        me,
        initial_members: initial_members.to_vec(),
        expect: None,
        shared_settings: "16".to_owned(),
    };
    let clock = Arc::new(SystemClock::new());
    let service =
        BootstrapService::open(config, disk, dir.to_owned(), clock.clone(), Blocking::Threads)
            .expect("opened");
    let membership = service.watch().borrow().membership.clone();
    let hello = Hello {
        node,
        boot: BootId(1),
        name: name.to_owned(),
        address: address.to_owned(),
        cluster_name: "main".to_owned(),
        cluster_id: membership.map(|membership| membership.cluster_id().to_owned()),
    };
    let listen = address.parse().expect("address");
    let options =
        PeerOptions { hello, cookie: "secret".to_owned(), listen, clock, bulk: None, tls: None };
    let peers = Peers::start(
        options,
        Arc::new(Answers(service.clone(), members)),
        &Supervisor::start("peers"),
    )
    .await
    .expect("started");
    peers.set_targets(
        initial_members
            .iter()
            .map(|address| Target { node: None, address: address.clone() })
            .collect(),
    );
    let run = tokio::spawn(service.clone().run(peers.clone()));
    Node { peers, service, run }
}

async fn member(node: &mut Node) -> Membership {
    let membership = tokio::time::timeout(TEST_TIMEOUT, &mut node.run)
        .await
        .expect("in time")
        .expect("no panic")
        .expect("member");
    node.peers.set_cluster(membership.cluster_id().to_owned());
    membership
}

/// Free ports, on a loopback address that no other test uses.
async fn addresses(count: usize) -> Vec<String> {
    let mut listeners = Vec::new();
    for _ in 0..count {
        listeners.push(tokio::net::TcpListener::bind("127.0.79.1:0").await.expect("port"));
    }
    listeners.iter().map(|listener| listener.local_addr().expect("address").to_string()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_form_a_cluster_and_a_wiped_one_rejoins() {
    let at = addresses(4).await;
    let initial_members = &at[..3];
    let members = Arc::new(Members(Mutex::default()));
    let mut nodes = Vec::new();
    for number in 1..=2 {
        let name = format!("n{number}");
        nodes.push(
            start(
                number,
                &name,
                &at[number as usize - 1],
                initial_members,
                Arc::default(),
                members.clone(),
            )
            .await,
        );
    }
    let unreachable = |status: &BootstrapStatus| {
        status.waiting == Some(WaitReason::Unreachable(vec![at[2].clone()]))
    };
    let mut watch = nodes[0].service.watch();
    tokio::time::timeout(TEST_TIMEOUT, watch.wait_for(unreachable))
        .await
        .expect("it says who is missing")
        .expect("standing");
    nodes.push(start(3, "n3", &at[2], initial_members, Arc::default(), members.clone()).await);
    let mut memberships = Vec::new();
    for node in &mut nodes {
        memberships.push(member(node).await);
    }
    assert!(memberships.iter().all(|membership| *membership == memberships[0]), "{memberships:?}");
    let Membership::Initial(accepted) = &memberships[0] else { panic!("{memberships:?}") };
    for member in &accepted.cluster.members {
        members.0.lock().push(KnownMember {
            node: member.node,
            name: member.name.clone(),
            alive: true,
        });
    }

    // The third node loses its directory. It is rejected as long as the node with its old id seems
    // alive.
    let wiped = nodes.pop().expect("third");
    wiped.peers.shutdown().await;
    let mut again = start(9, "n3", &at[2], initial_members, Arc::default(), members.clone()).await;
    let kept_out = |status: &BootstrapStatus| {
        matches!(
            &status.waiting,
            Some(WaitReason::Rejected(reason)) if reason.contains("another running node")
        )
    };
    let mut watch = again.service.watch();
    tokio::time::timeout(TEST_TIMEOUT, watch.wait_for(kept_out))
        .await
        .expect("refused")
        .expect("standing");
    members
        .0
        .lock()
        .iter_mut()
        .filter(|member| member.name == "n3")
        .for_each(|member| member.alive = false);
    let id = memberships[0].cluster_id().to_owned();
    assert_eq!(member(&mut again).await, Membership::Joined { cluster_id: id.clone() });
    assert!(members.0.lock().iter().all(|member| member.alive));
    // A node that is not an initial member joins in the same way.
    let mut fourth = start(4, "n4", &at[3], initial_members, Arc::default(), members.clone()).await;
    assert_eq!(member(&mut fourth).await, Membership::Joined { cluster_id: id });
    for node in nodes.iter().chain([&again, &fourth]) {
        node.peers.shutdown().await;
    }
}
