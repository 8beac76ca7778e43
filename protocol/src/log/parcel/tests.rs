use super::*;

fn key(tenant: &str, name: &str) -> Vec<u8> {
    let mut key = Vec::new();
    encode_key(&mut key, MetricKind::Default, tenant, name, [Some("web"), None, None]);
    key
}

/// A person in the given part.
const fn person(part: u64, number: u64) -> u64 {
    part << 38 | number
}

fn parcel() -> Parcel {
    let mut parcel = Parcel::removal();
    let (ada, phone) = (person(1_000, 1), person(3, 2));
    for (tenant, name, user, visitor, time_ms) in
        [("a", "view", 0, phone, -5), ("b", "view", ada, 0, 7), ("a", "buy", ada, phone, 1 << 41)]
    {
        let key = parcel.index_of(&key(tenant, name));
        parcel.push(ParcelRow { actor: Actor { user, visitor }, time_ms, key });
    }
    parcel.erased = Erased { tenant: "c".to_owned(), people: vec![ada] };
    parcel
}

#[test]
fn a_shard_has_consecutive_parts_and_passes_half_of_them_on_if_it_is_split() {
    for part in 0..PARTS {
        assert_eq!(shard_of_part(part, 1).0, 0);
        assert_eq!(shard_of_part(part, 16), shard_of_part(part / 64 * 64, 16));
        assert_eq!(shard_of_part(part, 32).0 % 16, shard_of_part(part, 16).0);
    }
    let all: std::collections::BTreeSet<_> =
        (0..PARTS).map(|at| shard_of_part(at, 1_024)).collect();
    assert_eq!(all.len(), PARTS);
}

#[test]
fn rows_go_to_their_person_and_links_to_their_visitor() {
    let mut bodies = vec![Vec::new(); 2];
    parcel().split(&mut bodies);
    let told = |body: &[u8]| -> Vec<String> {
        let section = |Section { tenant, erased, keys, rows, links }| {
            let rows = rows_in(rows).map(|row| {
                let name = KeyView::parse(keys[usize::from(row.key)]).expect("a key").metric;
                format!("{name} by {} {} at {}", row.person % 8, row.is_unnamed, row.time_ms)
            });
            let links = links_in(links).map(|link| format!("{} is {}", link.id % 8, link.user % 8));
            let erased = erased.iter().map(|person| format!("erase {}", person % 8));
            format!("{tenant}: {}", rows.chain(links).chain(erased).collect::<Vec<_>>().join(", "))
        };
        Section::all(body).expect("own encoding").into_iter().map(section).collect()
    };
    assert_eq!(told(&bodies[0]), ["a: view by 2 true at -5, 2 is 1", "c: erase 1"]);
    assert_eq!(
        told(&bodies[1]),
        ["a: buy by 1 false at 2199023255552", "b: view by 1 false at 7", "c: erase 1"]
    );
}

#[test]
fn parcels_come_back_and_damaged_ones_are_refused() {
    let mut bytes = Vec::new();
    parcel().encode(&mut bytes);
    assert_eq!(Parcel::decode(&mut &bytes[..]), Some(parcel()));
    assert!((0..bytes.len()).all(|cut| Parcel::decode(&mut &bytes[..cut]).is_none()));
    let mut body = [Vec::new()];
    parcel().split(&mut body);
    // No damage may cause a panic, here or when the rows are used.
    for (at, bit) in (0..bytes.len()).flat_map(|at| (0..8).map(move |bit| (at, 1 << bit))) {
        let flipped = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= bit);
            bytes
        };
        if let Some(parcel) = Parcel::decode(&mut &flipped(&bytes)[..]) {
            parcel.split(&mut [Vec::new(), Vec::new()]);
        }
        drop(Section::all(&flipped(&body[0])));
    }
}

#[test]
fn messages_are_read_as_the_first_build_wrote_them() {
    let message = Message::Piece { source: 3, id: 9, previous: 7, is_removal: false };
    let json = r#"{"generation":2,"message":{"piece":{"source":3,"id":9,"previous":7,"is_removal":false}}}"#;
    let bytes = [b"TMJM\x01", &[json.len() as u8][..], json.as_bytes()].concat();
    let envelope = Envelope { generation: 2, message };
    assert_eq!(envelope.encode(), bytes);
    assert_eq!(Envelope::decode(&[&bytes[..], b"x"].concat()), Some((envelope, &b"x"[..])));
}
