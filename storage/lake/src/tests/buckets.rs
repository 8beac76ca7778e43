//! Tests the settings of a bucket, and what the real S3 client makes of wrong ones.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use proptest::prelude::*;
use tallymesh_storage::disk::SimDisk;
use tokio_rustls::rustls::{self, ServerConfig, ServerConnection, StreamOwned};

use crate::store::{Lake, LakeError};

/// Nothing listens here.
const CLOSED: &str = "http://127.0.0.1:9";

fn open(url: &str, variables: &[(&str, &str)]) -> Result<Lake, LakeError> {
    let keys = [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    // A later variable replaces an earlier one, even if it is empty.
    let all: std::collections::BTreeMap<_, _> = keys.iter().chain(variables).copied().collect();
    let environment = all.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
    Lake::open(url, environment, "cluster", Arc::new(SimDisk::new()), "".into(), 0)
}

/// Writes an empty object to a server.
async fn write(endpoint: &str, variables: &[(&str, &str)]) -> Result<(), String> {
    let lake = open(&format!("s3://b?endpoint={endpoint}"), variables).expect("opens");
    lake.write("x", Bytes::new()).await.map_err(|error| error.to_string())
}

/// Answers a request that has no body, and returns its head.
fn respond(mut stream: impl Read + Write, answer: &str) -> String {
    let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    // A client that distrusts the server has left.
    let _ = stream.write_all(answer.as_bytes());
    head.join("\n")
}

/// Starts a server that always gives the same answer. Returns its address and its requests.
fn serve(status: &str, body: &str, tls: Option<ServerConfig>) -> (String, mpsc::Receiver<String>) {
    let length = body.len();
    let answer = format!(
        "HTTP/1.1 {status}\r\netag: 1\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let scheme = if tls.is_some() { "https" } else { "http" };
    let address = format!("{scheme}://{}", listener.local_addr().expect("is bound"));
    let (tls, (heard, requests)) = (tls.map(Arc::new), mpsc::channel());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = heard.send(match tls.clone().map(ServerConnection::new) {
                Some(tls) => respond(StreamOwned::new(tls.expect("is valid"), stream), &answer),
                None => respond(stream, &answer),
            });
        }
    });
    (address, requests)
}

#[test]
fn malformed_settings_are_refused_without_being_repeated() {
    let urls = [
        ("s3://key:hush@b", "keys belong in"),
        ("s3://key:hu/hush@b", "keys belong in"),
        ("s3://b?secret_key=hush", "the only options"),
        ("s3://b?endpoint=http://key:hush@minio", "without keys"),
        ("s3://b?endpoint=minio:9000", "must be http://"),
        ("s3://b?endpoint=http://${HOST}", "must be http://"),
        ("s3://b?region=EU (Frankfurt)", "like eu-west-1"),
        ("s3://my bucket", "a bucket's name"),
        ("s3:///prefix", "a bucket's name"),
        ("s3:/b/prefix", "s3://bucket/prefix"),
        ("https://key:hush@minio/b", "s3://bucket/prefix"),
    ];
    let variables = [
        ("AWS_ENDPOINT_URL", "10.0.0.9:9000"),
        ("AWS_SESSION_TOKEN", "hush\nhush"),
        ("AWS_SESSION_TOKEN", "hush…"),
        ("AWS_ACCESS_KEY_ID", "“hush”"),
        ("AWS_CA_BUNDLE", "/missing"),
        ("AWS_CA_BUNDLE", "/dev/null"),
    ];
    let of_variables = variables.map(|variable| (open("s3://b", &[variable]), variable.0));
    for (lake, hint) in
        urls.map(|(url, hint)| (open(url, &[]), hint)).into_iter().chain(of_variables)
    {
        let why = lake.err().expect(hint).to_string();
        assert!(why.contains(hint) && !why.contains("hush"), "{why}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_setting_makes_the_client_panic(place in 0..7_usize, odd in r#"[a:/%@{ "ü\n.\[|]{0,3}"#) {
        let at = |nth: usize| if nth == place { odd.as_str() } else { "" };
        let (server, _) = serve("200 OK", "", None);
        let url = format!("s3://b{}/{}?endpoint={server}/{}&region=r{}", at(0), at(1), at(2), at(3));
        let key = format!("k{}k", at(4));
        let variables = [
            ("AWS_ACCESS_KEY_ID", key.as_str()),
            ("AWS_SESSION_TOKEN", at(5)),
            ("AWS_ENDPOINT_URL_S3", at(6)),
        ];
        if let Ok(lake) = open(&url, &variables) {
            let runtime = tokio::runtime::Runtime::new().expect("starts");
            runtime.block_on(lake.write("x", Bytes::new())).expect("writes");
        }
    }
}

#[tokio::test]
async fn the_environment_is_read_as_it_is_meant_and_the_url_overrides_it() {
    let (server, requests) = serve("200 OK", "", None);
    for name in ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
        let variables = [(name, &*server), ("AWS_ACCESS_KEY_ID", "key\n"), ("AWS_REGION", "")];
        let lake = open("s3://b//~ü/", &variables).expect("opens");
        assert_eq!(lake.access()[0], ("s3.endpoint", server.clone()));
        lake.delete("x").await.expect("deletes");
        let head = requests.recv().expect("a request");
        assert!(head.starts_with("DELETE /b/~%C3%BC/cluster/x "), "{head}");
        assert!(head.contains("Credential=key/") && head.contains("/us-east-1/"), "{head}");
    }
    for (when, has_checksum) in [("", true), ("WHEN_REQUIRED", false)] {
        let variables =
            [("AWS_ENDPOINT_URL_S3", CLOSED), ("AWS_REQUEST_CHECKSUM_CALCULATION", when)];
        assert_eq!(write(&server, &variables).await, Ok(()));
        assert_eq!(requests.recv().expect("a request").contains("x-amz-checksum"), has_checksum);
    }
}

#[tokio::test]
async fn a_private_certificate_is_trusted_only_with_a_bundle() {
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("generates");
    let key = own.signing_key.serialize_der().try_into().expect("a key");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let tls = tls.expect("is supported").with_no_client_auth();
    let tls = tls.with_single_cert(vec![own.cert.der().clone()], key).expect("they match");
    let (server, _) = serve("200 OK", "", Some(tls));
    let why = write(&server, &[]).await.expect_err("is not trusted");
    assert!(why.contains("set AWS_CA_BUNDLE"), "{why}");

    let bundle = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&bundle, own.cert.pem()).expect("writes");
    let path = bundle.path().display().to_string();
    assert_eq!(write(&server, &[("AWS_CA_BUNDLE", &path)]).await, Ok(()));
}

#[tokio::test]
async fn a_refusal_is_told_in_one_line_with_advice() {
    let skewed = "<?xml version=\"1.0\"?>\n<Error><Code>RequestTimeTooSkewed</Code><Message>Too \
                  late.</Message><RequestId>18F4E527E9682646</RequestId></Error>";
    for (status, body, start) in [
        ("403 Forbidden", skewed, "403 Forbidden (RequestTimeTooSkewed): Too late; correct the"),
        ("413 Too Large", "<html>\n<h1>413</h1></html>", "413 Payload Too Large; raise the size"),
        ("400 Bad Request", &"no\n".repeat(1_000), "400 Bad Request: no no"),
        ("301 Moved Permanently", "", "Received redirect without LOCATION"),
    ] {
        let (server, _) = serve(status, body, None);
        let why = write(&server, &[]).await.expect_err("is refused");
        let start = format!("s3://b: PUT {server}/b/cluster/x: {start}");
        assert!(why.starts_with(&start) && why.len() < 400, "{why}");
    }
}

#[tokio::test]
async fn refusals_of_a_bucket_with_versions_come_with_advice() {
    for (code, message, advice) in [
        ("MaxVersionsExceeded", "You&#39;ve exceeded it", "You've exceeded it; nodes replace"),
        ("InvalidRequest", "required for requests with Object Lock parameters", "unset AWS_"),
    ] {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        let (server, _) = serve("400 Bad Request", &body, None);
        let why = write(&server, &[]).await.expect_err("is refused");
        assert!(why.contains(advice), "{why}");
    }
}

#[tokio::test]
async fn the_cause_of_a_failed_connection_is_named() {
    let (plain, _) = serve("400 Bad Request", "", None);
    let no_keys = [
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("AWS_METADATA_ENDPOINT", CLOSED),
    ];
    let malformed = [no_keys[0], no_keys[1], ("AWS_METADATA_ENDPOINT", "http://${HOST}")];
    for (written, cause) in [
        (write(&plain, &malformed).await, "cannot make a request"),
        (write(CLOSED, &[]).await, "Connection refused"),
        (write(&plain.replace("http", "https"), &[]).await, "begin the endpoint with http://"),
        (write(&plain, &no_keys).await, "found no credentials"),
    ] {
        assert!(written.as_ref().is_err_and(|why| why.contains(cause)), "{written:?}");
    }
}

#[tokio::test]
async fn a_missing_bucket_is_not_taken_for_a_missing_object() {
    let (server, _) = serve("404 Not Found", "<Error><Code>NoSuchBucket</Code></Error>", None);
    let lake = open(&format!("s3://b?endpoint={server}"), &[]).expect("opens");
    assert!(matches!(lake.read("x").await, Err(LakeError::NoBucket { .. })));
}
