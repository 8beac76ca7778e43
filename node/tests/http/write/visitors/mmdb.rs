//! Writes small location databases in MaxMind's format (MaxMind DB 2.0), following its public
//! specification.

use std::net::IpAddr;

use serde_json::{Value, json};

/// One record of a search tree node; a node has two records of 32 bits.
#[derive(Clone, Copy)]
enum Record {
    Nothing,
    Node(usize),
    Data(usize),
}

/// Creates a file. `networks` are addresses with prefix length, and the data for each.
pub fn file(networks: &[(&str, Value)]) -> Vec<u8> {
    let mut nodes = vec![[Record::Nothing; 2]];
    let mut data = Vec::new();
    for (network, known) in networks {
        let (address, prefix) = network.split_once('/').expect("a prefix");
        let (address, prefix): (IpAddr, usize) =
            (address.parse().expect("an address"), prefix.parse().expect("a number"));
        // IPv4 addresses occupy the lowest 32 bits of the IPv6 space.
        let (bits, length) = match address {
            IpAddr::V4(v4) => (u128::from(v4.to_bits()), prefix + 96),
            IpAddr::V6(v6) => (v6.to_bits(), prefix),
        };
        let mut at = 0;
        for depth in 0..length {
            let side = (bits >> (127 - depth) & 1) as usize;
            if depth + 1 == length {
                nodes[at][side] = Record::Data(data.len());
            } else if let Record::Node(next) = nodes[at][side] {
                at = next;
            } else {
                nodes[at][side] = Record::Node(nodes.len());
                at = nodes.len();
                nodes.push([Record::Nothing; 2]);
            }
        }
        put(&mut data, known);
    }
    let record = |record: &Record| match record {
        Record::Nothing => nodes.len(),
        Record::Node(node) => *node,
        Record::Data(offset) => nodes.len() + 16 + offset,
    };
    let mut out: Vec<u8> =
        nodes.iter().flatten().flat_map(|of| (record(of) as u32).to_be_bytes()).collect();
    out.extend([0; 16]);
    out.extend(data);
    out.extend(b"\xab\xcd\xefMaxMind.com");
    let metadata = json!({
        "binary_format_major_version": 2,
        "binary_format_minor_version": 0,
        "build_epoch": 1_797_000_000,
        "database_type": "Test-City",
        "description": {"en": "a test"},
        "ip_version": 6,
        "languages": ["en"],
        "node_count": nodes.len(),
        "record_size": 32,
    });
    put(&mut out, &metadata);
    out
}

const TEXT: u8 = 2;
const UINT16: u8 = 5;
const UINT32: u8 = 6;
const MAP: u8 = 7;
const UINT64: u8 = 9;
const ARRAY: u8 = 11;

fn head(out: &mut Vec<u8>, kind: u8, size: usize) {
    let (short, more) = if size < 29 { (size as u8, None) } else { (29, Some((size - 29) as u8)) };
    // Types above 7 need an extra byte.
    if kind < 8 {
        out.push(kind << 5 | short)
    } else {
        out.extend([short, kind - 7])
    }
    out.extend(more);
}

/// Writes a metadata number, using the integer type that the format requires for `name`.
fn put_number(out: &mut Vec<u8>, name: &str, number: u64) {
    let (kind, bytes) = match name {
        "build_epoch" => (UINT64, 8),
        "node_count" => (UINT32, 4),
        _ => (UINT16, 2),
    };
    head(out, kind, bytes);
    out.extend(&number.to_be_bytes()[8 - bytes..]);
}

fn put(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(text) => {
            head(out, TEXT, text.len());
            out.extend(text.as_bytes());
        }
        Value::Array(items) => {
            head(out, ARRAY, items.len());
            items.iter().for_each(|item| put(out, item));
        }
        Value::Object(members) => {
            head(out, MAP, members.len());
            for (name, member) in members {
                put(out, &json!(name));
                match member.as_u64() {
                    Some(number) => put_number(out, name, number),
                    None => put(out, member),
                }
            }
        }
        other => panic!("no test needs {other}"),
    }
}
