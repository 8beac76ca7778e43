//! Journey rows as the first build of their formats wrote them. Never edit the golden files.

use std::path::{Path, PathBuf};

use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::time::HOUR_MS;

use super::cases::{ON, every, view};
use super::fleet::{Fleet, settings};
use super::oracle::{Ask, Happened};
use crate::shard::ShardState;
use crate::shard::tests::OPTIONS;
use crate::shard::tests::model::BASE_MS;

fn testdata(name: &str) -> PathBuf {
    // A test binary from another checkout may be reused from a shared target directory.
    let package = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    Path::new(&package).join("testdata").join(name)
}

fn is_writing() -> bool {
    std::env::var_os("TALLYMESH_WRITE_GOLDEN").is_some()
}

fn people(fleet: &Fleet) -> Vec<String> {
    let ask = Ask { by_source: true, ..Ask::everything("default") };
    let found = fleet.find_in(0, &ask).expect("all rows are made");
    let told = found.people.iter().flat_map(|(person, all)| {
        all.iter().map(move |(time_ms, name, source)| {
            let (hour, source) = ((time_ms - BASE_MS) / HOUR_MS, source.as_deref().unwrap_or("-"));
            format!("{person} {name} {hour} {source}")
        })
    });
    told.collect()
}

fn first_events() -> [Happened; 3] {
    let buy =
        Happened { name: "buy", source: Some("web".to_owned()), ..view(3, 1, "user1 device1") };
    [view(1, -30, "device1"), buy, view(5, 2, "device2")]
}

const FIRST: [&str; 3] = ["device2 view 2 -", "user1 view -30 -", "user1 buy 1 web"];

/// It has blocks with a link, kinds, a sealed and an open parcel, and a staged removal.
#[test]
fn a_snapshot_of_version_10_opens() {
    let golden = testdata("shard-v10");
    if is_writing() {
        let mut fleet = Fleet::new(1, &settings(ON));
        fleet.send(&first_events());
        fleet.deliver_all();
        fleet.send(&[view(6, 3, "user2")]);
        fleet.tell(0, Message::Seal);
        fleet.send(&[view(7, 4, "user2")]);
        fleet.begin_deletion(0, &every(2));
        for (step, bytes) in fleet.read_for(0, &every(2)).0 {
            fleet.replay(0, step, &bytes);
        }
        fleet.save();
        drop(std::fs::remove_dir_all(&golden));
        std::fs::create_dir_all(&golden).expect("a directory");
        for (path, bytes) in fleet.copy(0, 0).disk.files() {
            std::fs::write(golden.join(path.file_name().expect("a file")), bytes).expect("writes");
        }
    }
    let mut fleet = Fleet::new(1, &settings(None));
    for copy in 0..2 {
        let copy = fleet.copy(0, copy);
        for file in std::fs::read_dir(&golden).expect("lists") {
            let file = file.expect("a file");
            let bytes = std::fs::read(file.path()).expect("reads");
            copy.disk.put(&copy.files.dir().join(file.file_name()), &bytes);
        }
        copy.state = ShardState::open(&copy.files, OPTIONS).expect("opens").expect("is there").0;
    }
    assert_eq!(people(&fleet), [&FIRST[..], &["user2 view 3 -", "user2 view 4 -"]].concat());
    fleet.swap(0, &every(2));
    fleet.deliver_all();
    assert_eq!(people(&fleet), [&FIRST[..], &["user2 view 4 -"]].concat());
}

#[test]
fn a_piece_of_version_1_is_still_read_and_written() {
    let (golden, mut source) = (testdata("piece-v1.bin"), Fleet::new(1, &settings(ON)));
    source.send(&first_events());
    source.tell(0, Message::Seal);
    let (_, sealed) = source.state(0).sealed_parcels(1).expect("rows are stored");
    let written = source.pieces(0, 0, &sealed[0]).remove(0);
    if is_writing() {
        std::fs::write(&golden, &written).expect("writes");
    }
    let (golden, mut target) =
        (std::fs::read(golden).expect("reads"), Fleet::new(1, &settings(ON)));
    assert!(written == golden, "the layout changed: raise the version, keep reading 1, add a file");
    assert!(target.hand(0, &golden));
    assert_eq!(people(&target), FIRST);
}
