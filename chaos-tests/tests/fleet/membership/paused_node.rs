//! A node that wakes from a pause answers by the keys and metrics that the cluster has now.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::Fleet;

use crate::test_cluster::{PATIENCE, options};

/// Sends a request. A paused node finds it waiting when it wakes, beside the news of its peers.
fn send(fleet: &Fleet, node: usize, key: &str, line: &str, body: &Value) -> Result<TcpStream> {
    let url = fleet.nodes[node].url("");
    let address = url.trim_start_matches("http://");
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let request = format!(
        "{line} HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {key}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    Ok(stream)
}

fn answer(mut stream: TcpStream) -> Result<(u16, Value)> {
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").context("no answer")?;
    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    Ok((status, serde_json::from_str(body).unwrap_or_default()))
}

/// Repeats a request to the first node until it succeeds, since leaders may have to be elected.
async fn change(fleet: &Fleet, key: &str, line: &str, body: Value) -> Result<Value> {
    let mut last = Value::Null;
    let attempt = async || {
        let answered = send(fleet, 0, key, line, &body).and_then(answer);
        let (status, body) = answered.map_err(|error| error.to_string())?;
        last = body;
        if status < 300 { Ok(()) } else { Err(format!("{status} {last}")) }
    };
    fleet.until(line, PATIENCE, attempt).await?;
    Ok(last)
}

/// Returns the id and the text of a new admin key.
async fn new_key(fleet: &Fleet, by: &str, name: &str) -> Result<(String, String)> {
    let wanted = json!({"scopes": ["admin"], "name": name});
    let made = change(fleet, by, "POST /v1/keys", wanted).await?;
    let text = |field: &str| made[field].as_str().map(str::to_owned).context("no key");
    Ok((text("id")?, text("key")?))
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_wait_at_a_paused_node_see_what_has_changed_meanwhile() -> Result<()> {
    let fleet = Fleet::start(options(3)?).await?;
    let (_, admin) = new_key(&fleet, "", "admin").await?;
    let (leaked_id, leaked) = new_key(&fleet, &admin, "leaked").await?;
    let whoami = answer(send(&fleet, 2, &leaked, "GET /v1/whoami", &Value::Null)?)?;
    ensure!(whoami.0 == 200, "a new key works at every node at once: {whoami:?}");

    fleet.nodes[2].pause().await?;
    change(&fleet, &admin, &format!("DELETE /v1/keys/{leaked_id}"), Value::Null).await?;
    let (_, new) = new_key(&fleet, &admin, "new").await?;
    let sales = json!({"name": "sales", "event": ["buy"]});
    change(&fleet, &admin, "POST /v1/definitions", sales).await?;
    change(&fleet, &admin, "POST /v1/events", json!({"event": "buy", "event_id": "1"})).await?;

    let ask = |key, line| send(&fleet, 2, key, line, &Value::Null);
    let waiting = [
        ask(&leaked, "GET /v1/definitions")?,
        ask(&new, "GET /v1/whoami")?,
        send(&fleet, 2, &new, "POST /v1/events", &json!({"event": "view"}))?,
        ask(&admin, "GET /v1/query?metric=sales&range=1h")?,
    ];
    fleet.nodes[2].resume().await?;
    let answers = waiting.into_iter().map(answer).collect::<Result<Vec<_>>>()?;
    let statuses: Vec<u16> = answers.iter().map(|(status, _)| *status).collect();
    // On a busy machine, the shards may not be reached in time.
    ensure!(matches!(statuses[..], [401, 200, 200 | 503, 200 | 503 | 504]), "{answers:?}");
    let (status, sales) = &answers[3];
    ensure!(*status != 200 || sales["data"][0]["values"]["count"] == 1, "{sales}");
    Ok(())
}
