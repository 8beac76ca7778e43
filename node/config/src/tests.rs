use std::path::Path;

use super::units::{ByteSize, Keep, Period};
use super::*;

const SHIPPED: &str = include_str!("../../../cluster.toml");

fn load_text(text: &str) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("cluster.toml");
    std::fs::write(&file, text).expect("written");
    Config::load(&Sources { file: Some(file), ..Sources::default() })
}

fn refused(text: &str) -> String {
    load_text(text).expect_err(text).to_string()
}

fn set(assignment: &str) -> Result<Config, ConfigError> {
    Config::load(&Sources { sets: vec![assignment.to_owned()], ..Sources::default() })
}

#[test]
fn the_shipped_file_holds_every_default_and_nothing_else() {
    assert_eq!(load_text(SHIPPED).expect("the shipped file is valid"), Config::default());
    let shipped: toml::Table = SHIPPED.parse().expect("TOML");
    for (section, keys) in layers::default_table() {
        let Some(keys) = keys.as_table() else { continue };
        for key in keys.keys() {
            let there = shipped.get(&section).and_then(|s| s.get(key)).is_some();
            assert!(there, "{section}.{key} is missing from cluster.toml");
        }
    }
}

#[test]
fn every_setting_in_the_shipped_file_has_a_place_in_an_empty_configuration() {
    assert_eq!(Config::load(&Sources::default()).expect("defaults are valid"), Config::default());
}

#[test]
fn unknown_keys_are_named_with_a_guess() {
    assert!(refused("[http]\nadr = \"x\"").contains("unknown setting `http.adr`"));
    assert!(refused("[http]\nadr = \"x\"").ends_with("did you mean `http.addr`?"));
    assert!(refused("[htpp]\naddr = \"x\"").ends_with("did you mean `http`?"));
    assert!(refused("[http]\nshards = 3").ends_with("did you mean `cluster.shards`?"));
    assert!(
        set("ingest.lateness=1m")
            .expect_err("elsewhere")
            .to_string()
            .ends_with("did you mean `windows.lateness`?")
    );
    assert!(
        refused("[[metrics]]\nname = \"a\"\nevent = [\"a\"]\ndimension = []").contains("dimension")
    );
}

#[test]
fn a_setting_with_one_underscore_in_the_environment_is_refused() {
    let load = |names: &[&str]| {
        let env = names.iter().map(|name| (format!("TALLYMESH_{name}"), "n1".to_owned())).collect();
        Config::load(&Sources { env, ..Sources::default() }).map_err(|why| why.to_string())
    };
    let why = load(&["AUTH_ADMIN_KEY"]).expect_err("refused");
    assert!(why.contains("write TALLYMESH_AUTH__ADMIN_KEY") && !why.contains("n1"), "{why}");
    assert!(load(&["NODE_NAME", "NODE__NAME"]).is_ok());
    assert!(load(&["HTTP_PORT", "PEER_SERVICE_HOST", "KAFKA_BROKERS", "ADMIN_KEY"]).is_ok());
}

#[test]
fn later_layers_win() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("c.toml");
    std::fs::write(
        &file,
        "[node]\nname = \"file\"\ndata_dir = \"file\"\n[http]\naddr = \
         \"127.0.0.1:1\"\n[cluster]\nname = \"file\"",
    )
    .expect("written");
    let config = Config::load(&Sources {
        file: Some(file),
        env: vec![
            ("TALLYMESH_NODE__DATA_DIR".to_owned(), "env".to_owned()),
            ("TALLYMESH_HTTP__ADDR".to_owned(), "127.0.0.1:2".to_owned()),
            ("TALLYMESH_NODE__NAME".to_owned(), "env".to_owned()),
            ("TALLYMESH_FLIGHTS".to_owned(), "no setting".to_owned()),
        ],
        sets: vec!["node.name=set".to_owned(), "http.addr=127.0.0.1:3".to_owned()],
        flags: vec![("http.addr", "127.0.0.1:4".to_owned())],
    })
    .expect("valid");
    assert_eq!(
        (
            config.cluster.name.as_str(),
            config.node.data_dir.as_str(),
            config.node.name.as_str(),
            config.http.addr.as_str()
        ),
        ("file", "env", "set", "127.0.0.1:4")
    );
}

#[test]
fn what_is_not_toml_is_a_string_and_what_must_be_text_stays_text() {
    assert_eq!(set("windows.lateness=90s").expect("valid").windows.lateness, Period::seconds(90));
    assert_eq!(set("node.name=7").expect("valid").node.name, "7");
    assert_eq!(set("node.name=\"quoted\"").expect("valid").node.name, "quoted");
    assert!(set("dead_letters.event_bytes_max=0").is_ok());
    assert_eq!(
        set("ingest.event_bytes_max=2048").expect("valid").ingest.event_bytes_max,
        ByteSize::kib(2)
    );
    assert_eq!(set("cluster.shards=4").expect("valid").cluster.shards, 4);
    assert_eq!(
        set("http.cors_origins=[\"https://a.example\"]").expect("valid").http.cors_origins,
        ["https://a.example"]
    );
    assert_eq!(set("retention.day=forever").expect("valid").retention.day, Keep::Forever);
    assert_eq!(set("metrics=[{name=\"m\", event=[\"e\"]}]").expect("valid").metrics.len(), 1);
    assert!(matches!(set("node.name"), Err(ConfigError::NotAnAssignment { .. })));
    assert!(set("cluster.shards=many").is_err());
    assert!(set("http=1").expect_err("a section").to_string().contains("is a section"));
}

#[test]
fn impossible_values_are_refused_with_the_key_and_the_way_out() {
    for (assignment, key, hint) in [
        ("lake.disk_max=0%", "lake.disk_max", "100% sets no limit"),
        ("lake.journeys_max=0%", "lake.journeys_max", "100% sets no limit"),
        ("lake.url=~/lake", "lake.url", "write the path"),
        (r#"lake.storage_class={ 3m = "GLACIER" }"#, "lake.storage_class", "months as days"),
        (r#"lake.storage_class={ 90d = "" }"#, "lake.storage_class", "no class"),
        (r#"lake.storage_class={ 1y = "glacier" }"#, "lake.storage_class", "write GLACIER"),
        ("cluster.shards=0", "cluster.shards", "1 to 1024"),
        ("cluster.shards=24", "cluster.shards", "choose 16 or 32"),
        ("cluster.replication=3", "cluster.replication", "founded by 1 nodes"),
        ("cluster.join=[\"a:1\",\"b:1\",\"c:1\"]", "peer.addr", "--peer"),
        ("cluster.lost_after=1s", "cluster.lost_after", "10s"),
        ("http.addr=nowhere", "http.addr", "127.0.0.1:7070"),
        ("peer.addr=nowhere", "peer.addr", "10.0.0.1:7071"),
        ("peer.addr=127.0.0.1:1", "peer.cookie_file", "openssl rand"),
        ("peer.advertise=a:1", "peer.advertise", "peer.addr is empty"),
        ("peer.advertise=a", "peer.advertise", "node-1.example.net:7071"),
        ("peer.tls_cert=a.pem", "peer.tls_ca", "peer.tls_cert is set"),
        ("retention.minute=8y", "retention.minute", "retention.hour"),
        ("retention.day=1y", "retention.hour", "retention.day"),
        ("lake.raw=1KiB", "lake.raw", "at least 1048576"),
        ("lake.tables=[\"default.hours\"]", "lake.tables", "rollups_1h"),
        ("lake.tables=[\".events\"]", "lake.tables", "write a tenant"),
        ("log.max=1MiB", "log.max", "log.segment"),
        ("ingest.encoded_bytes_max=1KiB", "ingest.encoded_bytes_max", "256KiB"),
        ("ingest.inflight_bytes_max=8MiB", "ingest.inflight_bytes_max", "16MiB"),
        ("clients.trusted_proxies=[\"10.0.0.0/40\"]", "clients.trusted_proxies", "10.0.0.0/8"),
        ("cache.jitter=2m", "cache.jitter", "1m"),
        ("query.concurrency=0", "query.concurrency", "at least 1"),
        ("logs.level=a=b=c", "logs.level", "warn"),
        ("logs.level=warning", "logs.level", "warn"),
        ("http.cors_origins=[\"https://a.example/\"]", "http.cors_origins", "without a path"),
        ("http.cors_origins=[\"https://*.example\"]", "http.cors_origins", "or a pattern"),
        ("http.cors_origins=[\"a.example\"]", "http.cors_origins", "https://"),
        ("disk.readonly_below_percent=90", "disk.readonly_below_percent", "0 to 50"),
        ("cardinality.keys_per_metric=0", "cardinality.keys_per_metric", "at least 1"),
        ("cardinality.metrics={page_view=2000000}", "cardinality.keys", "at least 2000000"),
        ("metrics=[{name=\"m\", event=[]}]", "metrics", "at least one event"),
    ] {
        let message = set(assignment).expect_err(assignment).to_string();
        assert!(
            message.contains(&format!("`{key}`")) && message.contains(hint),
            "{assignment}: {message}"
        );
    }
}

#[test]
fn errors_in_a_file_do_not_repeat_its_secrets() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("cluster.toml");
    for (text, place) in [
        ("[auth]\nadmin_key = secret4711", "line 2, column 13"),
        ("[peer]\ncookie = 47114711", "peer.cookie"),
    ] {
        std::fs::write(&file, text).expect("written");
        let loaded = Config::load(&Sources { file: Some(file.clone()), ..Sources::default() });
        let message = loaded.expect_err(text).to_string().replace(&file.display().to_string(), "");
        assert!(message.contains(place) && !message.contains("4711"), "{message}");
    }
}

#[test]
fn repairs_must_outlast_a_comparison_only_if_events_are_exported() {
    let load = |events: bool| {
        let sets =
            vec!["clickhouse.repair_events=59m".into(), format!("clickhouse.events={events}")];
        Config::load(&Sources { sets, ..Sources::default() })
    };
    assert!(load(false).is_ok());
    assert!(load(true).expect_err("too short").to_string().contains("compare_every"));
}

#[test]
fn a_password_in_the_address_of_clickhouse_is_refused_and_not_repeated() {
    for url in [
        "http://me:hunter2@db:8123",
        "clickhouse://me:hunter2@db",
        "http://db:8123/?password=hunter2",
    ] {
        let message = set(&format!("clickhouse.url={url}")).expect_err(url).to_string();
        assert!(
            message.contains("clickhouse.password_file") && !message.contains("hunter2"),
            "{message}"
        );
    }
}

fn with_peers(sets: &[String]) -> Result<Config, ConfigError> {
    let sets = [&["peer.addr=127.0.0.1:1".to_owned()], sets].concat();
    Config::load(&Sources { sets, ..Sources::default() })
}

#[test]
fn cookie_comes_from_the_setting_or_a_file_and_is_not_printed() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("cookie");
    std::fs::write(&file, "of a file and long enough\n").expect("written");
    let in_file = format!("peer.cookie_file={}", file.display());
    let access = |sets: &[String]| {
        with_peers(sets).expect("valid").peer.credentials().expect("read").expect("a port")
    };
    assert_eq!(access(std::slice::from_ref(&in_file)).cookie.0, "of a file and long enough");
    let config = with_peers(&["peer.cookie=of a setting".to_owned()]).expect("valid");
    assert_eq!(config.peer.credentials().expect("read").expect("a port").cookie.0, "of a setting");
    assert!(!format!("{config:?}").contains("of a setting"));
    assert_eq!(config.warnings().len(), 1, "it is short");

    let both =
        with_peers(&[in_file.clone(), "peer.cookie=x".to_owned()]).expect_err("both").to_string();
    assert!(both.contains("choose one"), "{both}");
    std::fs::write(&file, " \n").expect("written");
    assert!(
        with_peers(std::slice::from_ref(&in_file))
            .expect_err("empty")
            .to_string()
            .contains("empty file")
    );
    std::fs::remove_file(&file).expect("removed");
    assert!(with_peers(&[in_file]).expect_err("absent").to_string().contains("cannot be read"));
    assert!(Config::default().peer.credentials().expect("nothing to read").is_none());
}

#[test]
fn certificates_are_tried_at_boot() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let certs = crate::certs::CertsDir { dir: dir.path().to_owned(), days: 10, renew: false };
    certs
        .create_missing(
            &["a".to_owned(), "b".to_owned()],
            &tallymesh_storage::clock::SystemClock::new(),
        )
        .expect("made");
    let at = |name: &str| dir.path().join(name).display().to_string();
    let load = |cert: &str, key: &str| {
        with_peers(&[
            format!("peer.cookie_file={}", at("cookie")),
            format!("peer.tls_ca={}", at("ca.pem")),
            format!("peer.tls_cert={}", at(cert)),
            format!("peer.tls_key={}", at(key)),
        ])
    };
    let config = load("a.pem", "a-key.pem").expect("valid");
    assert!(config.peer.credentials().expect("read").is_some_and(|access| access.tls.is_some()));
    assert_eq!(config.warnings(), []);
    for (cert, key, says) in [
        ("a.pem", "b-key.pem", "does not belong"),
        ("c.pem", "a-key.pem", "cannot read"),
        ("a.pem", "a.pem", "no private key"),
    ] {
        let message = load(cert, key).expect_err(says).to_string();
        assert!(message.contains("`peer.tls_cert`") && message.contains(says), "{message}");
    }
}

/// Loads a configuration file that describes three nodes, for the node named `node`.
fn of_three(dir: &Path, node: Option<&str>, more: &str) -> Result<Config, ConfigError> {
    let (file, cookie) = (dir.join("cluster.toml"), dir.join("cookie"));
    std::fs::write(&cookie, "of a file and long enough").expect("written");
    let entry = |n: u8| {
        format!(
            "[[nodes]]\nname = \"n{n}\"\nhttp = \"127.0.0.{n}:70\"\npeer = \
             \"127.0.0.{n}:71\"\ndata_dir = \"/data/{{node}}\"\n"
        )
    };
    let nodes: String = (1..=3).map(entry).collect();
    std::fs::write(
        &file,
        format!("{nodes}{more}\n[peer]\ncookie_file = {:?}\n", cookie.display().to_string()),
    )
    .expect("written");
    let flags = node.map(|name| ("node.name", name.to_owned())).into_iter().collect();
    Config::load(&Sources { file: Some(file), flags, ..Sources::default() })
}

#[test]
fn one_file_describes_all_nodes_and_each_finds_itself_by_its_name() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for n in 1..=3 {
        let config = of_three(dir.path(), Some(&format!("n{n}")), "").expect("valid");
        assert_eq!(
            (
                config.node.name.as_str(),
                config.http.addr.as_str(),
                config.peer.addr.as_str(),
                config.node.data_dir.as_str()
            ),
            (
                &*format!("n{n}"),
                &*format!("127.0.0.{n}:70"),
                &*format!("127.0.0.{n}:71"),
                &*format!("/data/n{n}")
            )
        );
        assert_eq!(config.cluster.join, ["127.0.0.1:71", "127.0.0.2:71", "127.0.0.3:71"]);
        let fleet = config.cluster_options().expect("a cookie").expect("a peer port");
        assert_eq!((fleet.join.len(), config.replication()), (3, 3));
    }
    for (node, more, says) in [
        (None, "", "--node: n1, n2, n3"),
        (Some("n4"), "", "no `n4`: there are n1, n2, n3"),
        (Some("n1"), "[[nodes]]\nname = \"n1\"\npeer = \"127.0.0.9:71\"", "two entries named `n1`"),
        (Some("n1"), "[[nodes]]\nname = \"n4\"\npeer = \"127.0.0.1:71\"", "two entries with peer"),
        (Some("n1"), "[[nodes]]\nname = \"n4\"", "`n4` has no `peer`"),
        (Some("n1"), "[[nodes]]\npeer = \"127.0.0.9:71\"", "without a name"),
        (Some("n1"), "[[nodes]]\nnames = \"n4\"", "names"),
    ] {
        let message = of_three(dir.path(), node, more).expect_err(says).to_string();
        assert!(message.contains(says), "{message}");
    }
}

#[test]
fn who_is_told_beside_the_file_where_to_listen_is_dialled_where_the_file_says() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("cluster.toml");
    std::fs::write(
        &file,
        "[[nodes]]\nname = \"n1\"\npeer = \"127.0.0.1:71\"\n[peer]\ncookie = \"long enough for \
         this test\"\n",
    )
    .expect("written");
    let env = vec![("TALLYMESH_PEER__ADDR".to_owned(), "0.0.0.0:71".to_owned())];
    let config =
        Config::load(&Sources { file: Some(file), env, ..Sources::default() }).expect("valid");
    assert_eq!(
        (config.peer.addr.as_str(), config.peer.advertised()),
        ("0.0.0.0:71", "127.0.0.1:71")
    );
}

#[test]
fn the_example_of_three_in_the_shipped_file_is_one_that_works() {
    let text: Vec<&str> = SHIPPED
        .lines()
        .skip_while(|line| *line != "# [[nodes]]")
        .take_while(|line| line.starts_with('#'))
        .collect();
    let nodes: String =
        text.iter().map(|line| format!("{}\n", line.trim_start_matches('#'))).collect();
    let shipped = format!("{SHIPPED}\n{nodes}")
        .replace("cookie = \"\"", "cookie = \"long enough for this test\"");
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("cluster.toml");
    std::fs::write(&file, shipped).expect("written");
    let config = Config::load(&Sources {
        file: Some(file),
        flags: vec![("node.name", "n2".to_owned())],
        ..Sources::default()
    })
    .expect("valid");
    assert_eq!((config.peer.addr.as_str(), config.cluster.join.len()), ("10.0.0.2:7071", 3));
}
