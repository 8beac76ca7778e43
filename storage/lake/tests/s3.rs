//! Tests the store with a real S3 server, which `ops/setup.sh --s3` installs: write, read, list,
//! delete, an outage, and object lock.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_lake::digest;
use tallymesh_lake::store::{Lake, LakeError};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::disk::SimDisk;

/// Startup takes one or two seconds.
const POLLS_MAX: usize = 1_200;
const POLL: Duration = Duration::from_millis(50);

struct Server {
    child: Child,
    port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The server program. `None` if these tests are not enabled.
fn program() -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os("TALLYMESH_MOTO")?);
    assert!(
        path.is_file(),
        "TALLYMESH_MOTO is {}, and nothing is there; ops/setup.sh --s3 gets it",
        path.display()
    );
    Some(path)
}

/// Sends a request, and returns the whole answer. Each of the `headers` ends with a line break.
fn request(port: u16, line: &str, headers: &str, body: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    write!(
        stream,
        "{line} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n{headers}Content-Length: {}\r\nConnection: \
         close\r\n\r\n{body}",
        body.len()
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

fn is_ok(answer: &str) -> bool {
    answer.starts_with("HTTP/1.1 200")
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .expect("a free port")
        .port()
}

/// Passes one request on to the server, which ends each connection after its answer.
///
/// A locked bucket takes only objects with a checksum. moto does not look for the checksum, but for
/// a header with which Amazon's SDKs announce it, and which `object_store` does not send. It is
/// added here where there is a checksum, so that an upload without one is still refused.
fn relay(client: &TcpStream, port: u16) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    let (mut from, mut line, mut body_bytes) = (BufReader::new(client), String::new(), 0);
    while line != "\r\n" {
        line.clear();
        if from.read_line(&mut line)? == 0 {
            return Ok(());
        }
        server.write_all(line.as_bytes())?;
        if line.starts_with("x-amz-checksum-sha256:") {
            server.write_all(b"x-amz-sdk-checksum-algorithm: SHA256\r\n")?;
        } else if let Some(length) = line.strip_prefix("content-length:") {
            body_bytes = length.trim().parse().expect("a number");
        }
    }
    std::io::copy(&mut from.take(body_bytes), &mut server)?;
    let mut to = client;
    std::io::copy(&mut server, &mut to).map(drop)
}

impl Server {
    async fn start(program: &PathBuf, port: u16) -> Self {
        let command = Command::new(program)
            .args(["-H", "127.0.0.1", "-p", &port.to_string()])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let server = Self { child: command.expect("it starts"), port };
        for _ in 0..POLLS_MAX {
            if request(port, "PUT /bucket", "", "").is_ok_and(|answer| is_ok(&answer)) {
                return server;
            }
            tokio::time::sleep(POLL).await;
        }
        panic!("the S3 server did not come up");
    }

    fn lake(&self, disk: &SimDisk) -> Lake {
        open("bucket", self.port, disk)
    }
}

/// The prefix has characters that `object_store` would encode, for objects and listings differently.
fn open(bucket: &str, port: u16, disk: &SimDisk) -> Lake {
    let url =
        format!("s3://{bucket}/~some/préfixe?endpoint=http://127.0.0.1:{port}&region=us-east-1");
    let keys = [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    Lake::open(&url, keys, "cluster", Arc::new(disk.clone()), "/shelf".into(), 1 << 20)
        .expect("opens")
}

fn file(content: &[u8]) -> HistoryFile {
    HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Hour,
        from_ms: 0,
        to_ms: 1,
        name: "default/rollups_1h/data/month=1970-01/0-1-one.parquet".to_owned(),
        bytes: content.len() as u64,
        sha256: digest(content),
        windows: 1,
        events: 1,
        merges: 0,
        arrived_ms: None,
    }
}

async fn put(
    lake: &Lake,
    content: &'static [u8],
    class: Option<&str>,
) -> Result<HistoryFile, LakeError> {
    let file = file(content);
    lake.put(&file, Bytes::from_static(content), class).await.map(|()| file)
}

async fn listed(lake: &Lake) -> Vec<String> {
    let mut all = lake.list_where(&|_, _, _| true, usize::MAX).await.expect("lists");
    all.remove(&ShardId(0)).unwrap_or_default()
}

#[tokio::test]
async fn files_are_stored_in_and_read_from_a_real_bucket() {
    let Some(program) = program() else {
        eprintln!("no S3 server is here; `make test` gets one");
        return;
    };
    let port = free_port();
    let server = Server::start(&program, port).await;
    let lake = server.lake(&SimDisk::new());
    let file =
        put(&lake, b"no Parquet, but the store does not look", None).await.expect("is taken");
    put(&lake, b"no Parquet, but the store does not look", Some("STANDARD_IA"))
        .await
        .expect("the same again does no harm, under another class");
    assert_eq!(listed(&lake).await, [file.name.as_str()]);
    let fresh = server.lake(&SimDisk::new());
    assert_eq!(
        fresh.fetch(&file).await.expect("is there"),
        &b"no Parquet, but the store does not look"[..]
    );

    // Simulate somebody archiving the object. The error must say how to restore it.
    put(&lake, b"no Parquet, but the store does not look", Some("GLACIER"))
        .await
        .expect("is taken");
    let archived = server
        .lake(&SimDisk::new())
        .fetch(&file)
        .await
        .expect_err("it is in an archive")
        .to_string();
    let command = format!(
        "aws s3api restore-object --bucket bucket --key ~some/préfixe/cluster/{} --restore-request \
         Days=7",
        file.name
    );
    assert!(archived.contains(&command), "{archived}");

    // Different content under the same name, as in a damaged bucket.
    lake.delete(&file.name).await.expect("deletes");
    put(&lake, b"another content", None).await.expect("is taken");
    let fresh = server.lake(&SimDisk::new());
    assert!(matches!(fresh.fetch(&file).await, Err(LakeError::Damaged { .. })));

    drop(server);
    assert!(matches!(fresh.fetch(&file).await, Err(LakeError::Store { .. })), "the server is away");
    let server = Server::start(&program, port).await;
    put(&lake, b"it is back", None).await.expect("is taken");
    lake.delete(&file.name).await.expect("deletes");
    assert_eq!(listed(&lake).await, [""; 0]);
    drop(server);
}

#[tokio::test]
async fn a_bucket_with_object_lock_takes_and_hides_files_and_keeps_their_versions() {
    let Some(program) = program() else {
        eprintln!("no S3 server is here; `make test` gets one");
        return;
    };
    let server = Server::start(&program, free_port()).await;
    let port = server.port;
    let ask = |line: &str, headers: &str, body: &str| {
        request(port, line, headers, body).expect("an answer")
    };
    assert!(is_ok(&ask("PUT /locked", "x-amz-bucket-object-lock-enabled: true\r\n", "")));
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
                <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
                </ObjectLockConfiguration>";
    assert!(is_ok(&ask("PUT /locked?object-lock", "Content-Type: application/xml\r\n", lock)));
    let refused = ask("PUT /locked/without-checksum", "", "");
    assert!(refused.starts_with("HTTP/1.1 400"), "{refused}");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let lake = open("locked", listener.local_addr().expect("is bound").port(), &SimDisk::new());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // The store sees a failure as a broken connection.
            let _ = relay(&client, port);
        }
    });

    let file = put(&lake, b"locked for a day", None).await.expect("is taken");
    put(&lake, b"locked for a day", None).await.expect("the same again is a new version");
    assert_eq!(listed(&lake).await, [file.name.as_str()]);
    lake.delete(&file.name).await.expect("leaves a delete marker");
    assert_eq!(listed(&lake).await, [""; 0]);
    assert!(!lake.has(&file.name).await.expect("answers"));

    let versions = ask("GET /locked?versions", "", "");
    let found = ["<Version>", "<DeleteMarker>"].map(|tag| versions.matches(tag).count());
    assert_eq!(found, [2, 1], "{versions}");
}
