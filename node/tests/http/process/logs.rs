//! A node keeps counting whatever happens to the destination of its logs.

use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::process::{Pid, Signal, kill_process};

use super::serve;
use crate::http::harness::{client, in_time};

/// Starts a node that logs to a socket, as under systemd. After `fault` has got the ends of the
/// reader and of the node, it has to take an event and to shut down, which it logs.
async fn survives(fault: fn(&UnixStream, &UnixStream)) {
    let dir = tempfile::tempdir().expect("a directory");
    let (reader, writer) = UnixStream::pair().expect("sockets");
    let mut command = tokio::process::Command::from(serve(dir.path()));
    command.stderr(OwnedFd::from(writer.try_clone().expect("a copy")));
    let mut node = command.kill_on_drop(true).spawn().expect("starts");
    let url_in = |line: String| Some(line[line.find("http://")?..].split(' ').next()?.to_owned());
    let url = BufReader::new(&reader).lines().map_while(Result::ok).find_map(url_in);
    fault(&reader, &writer);

    let request = client().post(url.expect("a URL") + "/v1/events");
    let sent = in_time("an ack", request.json(&serde_json::json!({"event": "a"})).send()).await;
    assert_eq!(sent.expect("answers").status(), 200);
    let id = node.id().and_then(|id| Pid::from_raw(id as i32)).expect("runs");
    kill_process(id, Signal::TERM).expect("signalled");
    assert_eq!(in_time("its end", node.wait()).await.expect("ends").code(), Some(0));
}

#[tokio::test]
async fn a_reader_of_the_logs_may_go_away() {
    survives(|reader, _| reader.shutdown(Shutdown::Both).expect("closes")).await;
}

#[tokio::test]
async fn a_reader_of_the_logs_may_stall() {
    survives(|_, mut writer| {
        writer.set_nonblocking(true).expect("sets");
        while writer.write(&[b'\n'; 1_024]).is_ok() {}
        writer.set_nonblocking(false).expect("sets");
    })
    .await;
}
