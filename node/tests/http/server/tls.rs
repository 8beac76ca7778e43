//! TLS for clients on a real port.

use std::path::Path;

use reqwest::{Certificate, Version};
use tallymesh_node::certs::CertsDir;
use tallymesh_storage::clock::SystemClock;

use crate::http::harness::{TestNode, client, in_time, pause};
use tallymesh_node::config::units::Period;

const HOST: &str = "127.0.0.1";

/// Creates a new CA and replaces the certificate in the directory.
fn issue(dir: &Path) -> reqwest::Client {
    let made = tempfile::tempdir().expect("a directory");
    let certs = CertsDir { dir: made.path().to_owned(), days: 7, renew: false };
    let files = certs.create_missing(&[HOST.to_owned()], &SystemClock::new()).expect("made");
    // The key is copied first, as a careful administrator would do.
    std::fs::copy(&files.nodes[0].key, dir.join("key.pem")).expect("copied");
    std::fs::copy(&files.nodes[0].cert, dir.join("cert.pem")).expect("copied");
    let ca = Certificate::from_pem_bundle(&std::fs::read(files.ca).expect("read")).expect("a CA");
    reqwest::Client::builder()
        .tls_certs_only(ca)
        .pool_max_idle_per_host(0)
        .build()
        .expect("a client")
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_speak_tls_and_a_new_certificate_needs_no_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = issue(dir.path());
    let node = TestNode::start_with(|c| {
        c.http.tls_cert = dir.path().join("cert.pem").display().to_string();
        c.http.tls_key = dir.path().join("key.pem").display().to_string();
        c.disk.check_interval = Period::ms(10);
    })
    .await;
    let url = node.url("/ready");
    assert!(url.starts_with("https://"), "{url}");
    let got = first.get(&url).send().await.expect("answered");
    assert_eq!((got.status().as_u16(), got.version()), (200, Version::HTTP_2));
    let plain = client().get(url.replace("https", "http")).send().await.expect("told in the clear");
    assert!(plain.status() == 400 && plain.text().await.expect("text").contains("https://"));
    assert!(client().get(&url).send().await.is_err(), "who trusts nobody is not fooled");

    let second = issue(dir.path());
    in_time("the new certificate", async {
        while second.get(&url).send().await.is_err() {
            pause().await;
        }
    })
    .await;
    assert!(first.get(&url).send().await.is_err(), "the old one is gone");
    std::fs::write(dir.path().join("cert.pem"), "no certificate").expect("written");
    // The invalid certificate is refused and logged; the old one stays in use.
    assert!(second.get(&url).send().await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handshake_that_never_begins_does_not_delay_the_end() {
    let dir = tempfile::tempdir().expect("a directory");
    let trusting = issue(dir.path());
    let mut node = TestNode::start_with(|c| {
        c.http.tls_cert = dir.path().join("cert.pem").display().to_string();
        c.http.tls_key = dir.path().join("key.pem").display().to_string();
        c.kafka.addr = format!("{HOST}:0");
        (c.node.drain_timeout, c.http.header_timeout) = (Period::hours(1), Period::minutes(10));
    })
    .await;
    let _silent = [node.node().kafka_address().expect("a port"), node.node().address()]
        .map(|address| std::net::TcpStream::connect(address).expect("connects"));
    assert!(trusting.get(node.url("/ready")).send().await.is_ok());
    in_time("the end of the node", node.stop()).await;
}
