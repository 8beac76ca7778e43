use proptest::prelude::*;
use tallymesh_storage::clock::SystemClock;

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn seal_of(cookie: &str) -> Seal {
    Seal::new(cookie).expect("a cookie")
}

fn sealed(seal: &Seal, said: &[u8]) -> Vec<u8> {
    let mut datagram = [&[0; HEAD_BYTES], said].concat();
    Seal::close(&seal.macs[0], &mut datagram);
    datagram
}

/// The bytes that `chitchat` sends for [`chitchat::ChitchatMessage::BadCluster`].
fn bad_cluster() -> Vec<u8> {
    [&45_139_u16.to_le_bytes()[..], &[0, 3]].concat()
}

proptest! {
    #[test]
    fn sealed_datagram_opens_and_any_altered_bit_or_length_is_detected(
        said in prop::collection::vec(any::<u8>(), 0..300),
        at in any::<prop::sample::Index>(),
        bit in 0..8_u32,
        cut in any::<prop::sample::Index>(),
    ) {
        let seal = seal_of("of this cluster");
        let datagram = sealed(&seal, &said);
        prop_assert_eq!(seal.open(&datagram), Some(&said[..]));
        let mut changed = datagram.clone();
        changed[at.index(datagram.len())] ^= 1 << bit;
        prop_assert_eq!(seal.open(&changed), None);
        prop_assert_eq!(seal.open(&datagram[..cut.index(datagram.len())]), None);
        let longer = [&datagram[..], &[0]].concat();
        prop_assert_eq!(seal.open(&longer), None);
        prop_assert_eq!(seal_of("of another").open(&datagram), None);
    }

    #[test]
    fn random_bytes_do_not_open(datagram in prop::collection::vec(any::<u8>(), 0..400)) {
        prop_assert_eq!(seal_of("of this cluster").open(&datagram), None);
    }
}

#[test]
fn seal_is_stable_and_does_not_use_the_raw_cookie() {
    let datagram = sealed(&seal_of("0123456789abcdef"), b"said");
    let hex: String = datagram.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("testdata/datagram-v1.hex").trim());
    let mut plain = Hmac::<Sha256>::new_from_slice(b"0123456789abcdef").expect("a key");
    plain.update(&[VERSION]);
    plain.update(b"said");
    assert_ne!(datagram[1..HEAD_BYTES], plain.finalize().into_bytes()[..]);
    assert!(Seal::new("").is_none());
}

#[test]
fn node_with_two_cookies_accepts_both() {
    let (both, old, new) = (seal_of("old\nnew"), seal_of("old"), seal_of("new"));
    for one in [&old, &new] {
        assert_eq!(both.open(&sealed(one, b"said")), Some(&b"said"[..]));
    }
    assert_eq!(old.open(&sealed(&both, b"said")), Some(&b"said"[..]));
    assert_eq!(new.open(&sealed(&both, b"said")), None, "the other datagram is for that one");
}

#[test]
fn dropped_datagrams_are_logged_once_a_minute() {
    let mut silence = LogThrottle::default();
    let told: Vec<Option<u64>> =
        [0, 1, 59, 60, 61, 121].map(|second| silence.note(Duration::from_secs(second))).into();
    assert_eq!(told, [Some(1), None, None, Some(3), None, Some(2)]);
}

#[tokio::test]
async fn hostile_datagrams_are_dropped_and_counted_and_the_next_valid_one_arrives() {
    let open = async |cookie: &str| {
        let dropped = Dropped::default();
        let transport = SealedTransport {
            seal: seal_of(cookie),
            dropped: dropped.clone(),
            clock: Arc::new(SystemClock::new()),
        };
        (transport.open("127.0.0.1:0".parse().expect("address")).await.expect("open"), dropped)
    };
    let ((mut receiver, dropped), (mut friend, _), (mut other, _)) =
        (open("ours").await, open("ours").await, open("theirs").await);
    let to = receiver.local_addr().expect("address");
    let envelope = || ChitchatEnvelope {
        version: chitchat::ProtocolVersion::V0,
        message: chitchat::ChitchatMessage::BadCluster,
    };
    let stranger = UdpSocket::bind("127.0.0.1:0").await.expect("port");
    let hostile: [&[u8]; 7] = [
        b"",
        b"\x01",
        // Without a header, as older builds sent it.
        &bad_cluster(),
        &[1; HEAD_BYTES],
        &[0xff; 60_000],
        &sealed(&seal_of("theirs"), &bad_cluster()),
        // Authentic, but not decodable.
        &sealed(&seal_of("ours"), b"nonsense"),
    ];
    for datagram in hostile {
        stranger.send_to(datagram, to).await.expect("sent");
    }
    other.send(to, envelope()).await.expect("sent");
    let sent = friend.send(to, envelope()).await.expect("sent");
    assert_eq!(sent.num_bytes_sent, HEAD_BYTES + bad_cluster().len());
    let came = tokio::time::timeout(TEST_TIMEOUT, receiver.recv())
        .await
        .expect("in time")
        .expect("received");
    assert_eq!(
        (came.from_addr, came.envelope),
        (friend.local_addr().expect("address"), envelope())
    );
    assert_eq!(dropped.count(), hostile.len() as u64 + 1);
}

#[tokio::test]
async fn late_datagram_is_not_blamed_on_the_cookie_or_taken_for_another() {
    let (seal, clock) = (seal_of("ours"), Arc::new(SystemClock::new()));
    let transport = SealedTransport { seal, dropped: Dropped::default(), clock };
    let mut receiver = transport.bind("127.0.0.1:0".parse().expect("address")).await.expect("open");
    // The encoder has an earlier datagram, and the pending one never reaches it.
    receiver.relay.send(&bad_cluster()).await.expect("sent");
    receiver.pending = Some(("127.0.0.1:1".parse().expect("address"), 1_000));
    let friend = UdpSocket::bind("127.0.0.1:0").await.expect("port");
    let to = receiver.local_addr().expect("address");
    friend.send_to(&sealed(&transport.seal, &bad_cluster()), to).await.expect("sent");

    let came = tokio::time::timeout(TEST_TIMEOUT, receiver.recv()).await.expect("in time");
    assert_eq!(came.expect("received").from_addr, friend.local_addr().expect("address"));
    assert!(receiver.undecoded_log.logged_at.is_some() && receiver.invalid_log.logged_at.is_none());
}
