//! Batches of a known size for a chosen shard.

use anyhow::{Context, Result, bail};
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use serde_json::Value;
use tallymesh_chaos_tests::fleet::Fleet;
use tallymesh_chaos_tests::fleet::load::{SEND_TIME_MAX, token};
use tallymesh_chaos_tests::fleet::node::Node;
use tallymesh_chaos_tests::fleet::node::http::{Body, Sent};

use crate::test_cluster::PATIENCE;

pub const BATCH_BYTES: usize = 1 << 20;
pub const BATCH_EVENTS: usize = 32;

/// Text for a whole batch, which LZ4 cannot compress.
pub fn padding(seed: u64) -> String {
    Alphanumeric.sample_string(&mut StdRng::seed_from_u64(seed), BATCH_BYTES)
}

/// Finds an event name that goes to this shard, by sending batch 0 of one name after the other.
pub async fn name_in(fleet: &Fleet, node: &Node, shard: u64) -> Result<String> {
    for name in (0..200).map(|number| format!("e{number}")) {
        let ack = acked(fleet, node, batch(&name, 0, "")).await?;
        let positions = token::positions(ack["token"].as_str().context("token")?)?;
        if matches!(positions[..], [(only, _)] if only == shard) {
            return Ok(name);
        }
    }
    bail!("no name goes to shard {shard}")
}

/// Events whose ids follow from `name` and `number`. Each has its own part of `padding`.
pub fn batch(name: &str, number: usize, padding: &str) -> Body {
    let each = padding.len() / BATCH_EVENTS;
    let event = |at: usize| {
        let (id, pad) = (format!("{name}-{number}-{at}"), &padding[at * each..][..each]);
        format!(r#"{{"event":"{name}","event_id":"{id}","properties":{{"pad":"{pad}"}}}}"#)
    };
    let events: Vec<String> = (0..BATCH_EVENTS).map(event).collect();
    let bytes = format!("[{}]", events.join(",")).into_bytes();
    Body { bytes, content_type: "application/json", gzip: false }
}

/// Sends a batch until it is acked. Elections and slow snapshots pass; a pinned log stays full.
pub async fn acked(fleet: &Fleet, node: &Node, body: Body) -> Result<Value> {
    let mut ack = Value::Null;
    let sent = fleet.until("a batch is acked", PATIENCE, async || {
        ack = match fleet.http.send(node, body.clone(), SEND_TIME_MAX).await {
            Sent::Acked(answer) => answer,
            Sent::Refused(why) | Sent::Unknown(why) => return Err(why),
        };
        Ok(())
    });
    sent.await?;
    Ok(ack)
}
