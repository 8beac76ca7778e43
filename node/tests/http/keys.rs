//! API keys: authentication and permissions.

use futures::future::join_all;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::harness::{Answer, TestNode, answer, in_time, run_command};

async fn with(key: &str, request: RequestBuilder) -> Answer {
    answer(request.bearer_auth(key)).await
}

/// Starts a node with an admin key.
async fn keyed() -> (TestNode, String) {
    let node = TestNode::start().await;
    let made = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await;
    let key = made.body["key"].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned();
    (node, key)
}

async fn made(node: &TestNode, admin: &str, body: Value) -> (String, String) {
    let made = with(admin, node.request(Method::POST, "/v1/keys").json(&body)).await;
    let text =
        |name: &str| made.body[name].as_str().unwrap_or_else(|| panic!("{made:?}")).to_owned();
    (text("key"), text("id"))
}

const COUNT: &str = "/v1/query?metric=buy&range=1h";

#[tokio::test(flavor = "multi_thread")]
async fn from_the_first_key_on_nobody_gets_in_without() {
    let node = TestNode::start().await;
    let refused = node.post_json("/v1/keys", &json!({"scopes": ["query"]})).await;
    assert!(
        refused.problem() == (422, "bad_parameter")
            && refused.body["detail"].as_str().expect("text").contains("--admin"),
        "{refused:?}"
    );
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"], "name": "me"})).await;
    let admin = admin.body["key"].as_str().expect("a key");

    assert_eq!(node.get(COUNT).await.problem(), (401, "unauthorized"));
    assert_eq!(
        node.post_json("/v1/events", &json!({"event": "buy"})).await.problem(),
        (401, "unauthorized")
    );
    for path in ["/live", "/ready", "/health", "/", "/docs", "/openapi.json", "/assets/theme.js"] {
        assert_ne!(node.get(path).await.status, 401, "{path}");
    }
    assert_eq!(
        with(admin, node.request(Method::POST, "/v1/events").json(&json!({"event": "buy"})))
            .await
            .counts()
            .1,
        1
    );
    assert!(
        node.get(&format!("{COUNT}&key={admin}")).await.is_ok()
            && answer(node.request(Method::GET, COUNT).basic_auth("x", Some(admin))).await.is_ok()
    );
    let cut = with(&admin[..20], node.request(Method::GET, COUNT)).await;
    assert!(
        cut.status == 401 && cut.body["detail"].as_str().expect("text").contains("not a valid key"),
        "{cut:?}"
    );

    let (reader, id) = made(&node, admin, json!({"scopes": ["query"], "name": "charts"})).await;
    assert!(with(&reader, node.request(Method::GET, COUNT)).await.is_ok());
    for path in ["/v1/events?metric=buy", "/v1/dead-letters"] {
        assert!(with(&reader, node.request(Method::GET, path)).await.is_ok(), "{path}");
    }
    // On a busy machine, the command may give up waiting for the warnings.
    let (code, told) = in_time("an answer", async {
        loop {
            let (code, told) = run_command(&["health"], &node.node().url()).await;
            if !told.contains("no answer in time") {
                return (code, told);
            }
        }
    })
    .await;
    assert!(code == 0 && told.contains("warnings are shown only with a key"), "{code}: {told}");
    let health = async |key: Option<&str>| {
        let request = node.request(Method::GET, "/health");
        answer(if let Some(key) = key { request.bearer_auth(key) } else { request }).await.body
            ["buffered_events"]
            .clone()
    };
    assert_eq!(
        (health(None).await, health(Some(admin)).await),
        (Value::Null, json!(1)),
        "how much is sent is nobody's business"
    );
    let refused =
        with(&reader, node.request(Method::POST, "/v1/events").json(&json!({"event": "buy"})))
            .await;
    assert!(
        refused.problem() == (403, "forbidden")
            && refused.body["detail"].as_str().expect("text").contains("`ingest`"),
        "{refused:?}"
    );
    let keys = with(admin, node.request(Method::GET, "/v1/keys")).await;
    let listed = &keys.body["data"][1];
    assert_eq!(
        (&listed["id"], &listed["name"], listed["last_used"].is_string()),
        (&json!(id), &json!("charts"), true),
        "{keys:?}"
    );
    assert!(!keys.body.to_string().contains(&reader) && !keys.body.to_string().contains("digest"));
    assert_eq!(
        with(&reader, node.request(Method::GET, "/v1/keys")).await.problem(),
        (403, "forbidden")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn key_of_the_process_itself_works_before_and_after_there_are_others() {
    const OWN: &str = "of-the-process-itself";
    let node = TestNode::start_with(|config| config.auth.own_key = OWN.to_owned().into()).await;
    let send =
        || with(OWN, node.request(Method::POST, "/v1/events").json(&json!({"event": "buy"})));
    // As long as this is the only key, other requests do not need a key.
    assert!(node.get("/v1/keys").await.is_ok() && send().await.is_ok());
    assert!(node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.is_ok());
    assert_eq!(node.get(COUNT).await.problem(), (401, "unauthorized"));
    assert!(send().await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_request_without_a_key_is_refused_without_breaking_its_connection() {
    let (node, _) = keyed().await;
    let mut stream = TcpStream::connect(node.node().address()).await.expect("connects");
    let body = " ".repeat(7 << 20);
    let head = format!("POST /v1/events HTTP/1.1\r\nhost: a\r\ncontent-length: {}", body.len());
    let next = "GET /live HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    stream.write_all(format!("{head}\r\n\r\n{body}{next}").as_bytes()).await.expect("is read");
    let mut said = String::new();
    in_time("the answers", stream.read_to_string(&mut said)).await.expect("answered");
    assert!(said.starts_with("HTTP/1.1 401") && said.contains("HTTP/1.1 200"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_keys_that_are_revoked_at_the_same_moment_leave_one() {
    let (node, mut admin) = keyed().await;
    made(&node, &admin, json!({"scopes": ["query"]})).await;
    for _ in 0..10 {
        let keys = [made(&node, &admin, json!({"scopes": ["admin"]})).await.0, admin];
        let own = |key: &str| node.request(Method::DELETE, &format!("/v1/keys/{}", &key[5..13]));
        let answers = join_all(keys.iter().map(|key| with(key, own(key)))).await;
        let refused = answers.iter().position(|answer| !answer.is_ok()).expect("one is refused");
        assert!(answers[1 - refused].is_ok(), "{answers:?}");
        assert!(answers[refused].body.to_string().contains("last admin key"), "{answers:?}");
        admin = keys[refused].clone();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_revoked_opens_nothing_and_ends_what_is_open() {
    let (node, admin) = keyed().await;
    let (reader, id) = made(&node, &admin, json!({"scopes": ["query"]})).await;
    let mut stream = node
        .request(Method::GET, "/v1/live?query=metric%3D*%26range%3D1h")
        .bearer_auth(&reader)
        .send()
        .await
        .expect("answered");
    assert!(
        stream.status() == 200
            && in_time("the first word", stream.chunk()).await.expect("open").is_some()
    );
    let revoke = |id: &str| with(&admin, node.request(Method::DELETE, &format!("/v1/keys/{id}")));
    assert!(revoke(&id).await.is_ok());
    assert_eq!(
        with(&reader, node.request(Method::GET, COUNT)).await.problem(),
        (401, "unauthorized")
    );
    in_time("the end of the stream", async { while let Ok(Some(_)) = stream.chunk().await {} })
        .await;
    assert_eq!(revoke(&id).await.problem(), (404, "not_found"));

    let (ingest, _) = made(&node, &admin, json!({"scopes": ["ingest"]})).await;
    let refused = revoke(&admin[5..13]).await;
    assert!(refused.status == 422, "nobody could make others: {refused:?}");
    let rotated = with(
        &admin,
        node.request(Method::POST, &format!("/v1/keys/{}/rotate", &admin[5..13]))
            .json(&json!({"overlap": "0s"})),
    )
    .await;
    let new = rotated.body["key"].as_str().expect("a key");
    assert_eq!(
        with(&admin, node.request(Method::GET, "/v1/keys")).await.problem(),
        (401, "unauthorized"),
        "it is over"
    );
    assert_eq!(
        with(new, node.request(Method::GET, "/v1/keys")).await.body["data"]
            .as_array()
            .map(Vec::len),
        Some(3)
    );
    assert_eq!(
        with(&ingest, node.request(Method::POST, "/v1/events").json(&json!({"event": "buy"})))
            .await
            .status,
        200
    );

    let log = with(new, node.request(Method::GET, "/v1/audit-log")).await.body;
    let actions: Vec<&str> = log["data"]
        .as_array()
        .expect("entries")
        .iter()
        .filter_map(|e| e["entry"]["action"].as_str())
        .collect();
    assert_eq!(actions, ["key.create", "key.create", "key.revoke", "key.create", "key.rotate"]);
    assert_eq!(
        (&log["whole"], &log["data"][2]["entry"]["key"]),
        (&json!(true), &json!(&admin[5..13]))
    );
    assert_eq!(log["data"][2]["entry"]["tenant"], "default");
    assert!(!log.to_string().contains(&admin) && !log.to_string().contains("digest"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_does_what_it_is_narrowed_to() {
    let (node, admin) = keyed().await;
    let events = json!([
        {"event": "buy", "country": "GB"},
        {"event": "buy", "country": "US"},
        {"event": "sell", "country": "GB"}
    ]);
    assert_eq!(
        with(&admin, node.request(Method::POST, "/v1/events").json(&events)).await.counts().1,
        3
    );
    let count = |got: Answer| got.body["data"][0]["values"]["count"].as_u64();

    let (british, _) = made(
        &node,
        &admin,
        json!({"scopes": ["query"], "metrics": ["buy"], "filter": ["country_code:GB"]}),
    )
    .await;
    let ask = |path: &str| with(&british, node.request(Method::GET, path));
    assert_eq!(count(ask(COUNT).await), Some(1));
    assert_eq!(count(ask("/v1/query?metric=buy&range=1h&filter=country_code:US").await), Some(0));
    assert_eq!(ask("/v1/query?metric=sell&range=1h").await.problem(), (403, "forbidden"));
    assert_eq!(ask("/v1/query?formula=buy%2Fsell&range=1h").await.problem(), (403, "forbidden"));
    assert_eq!(
        ask("/v1/query?formula=2*buy&range=1h").await.body["data"][0]["values"],
        json!({"value": 2, "buy": 1})
    );
    let promql = ask("/prometheus/api/v1/query?query=count(sell)").await;
    assert!(promql.status == 400 && !promql.body.to_string().contains("GB"), "{promql:?}");
    let promql = ask("/prometheus/api/v1/query?query=sell%7Bodd%3D%22x%22%7D").await;
    assert!(promql.status == 400, "not even what dimensions it has: {promql:?}");
    assert_eq!(ask("/metrics?name=buys&range=1h").await.body[0]["value"], 1, "its plural");
    for path in [
        "/v1/metrics",
        "/v1/tail",
        "/v1/dead-letters",
        "/v1/definitions",
        "/metrics",
        "/v1/named/active_users",
    ] {
        assert_eq!(ask(path).await.problem(), (403, "forbidden"), "{path}");
    }

    let (named, _) =
        made(&node, &admin, json!({"scopes": ["query"], "queries": ["signup_funnel"]})).await;
    let ask = |path: &str| with(&named, node.request(Method::GET, path));
    assert!(ask("/v1/named/signup_funnel").await.is_ok());
    for path in [COUNT, "/v1/named/error_rate", "/v1/metrics", "/metrics?name=buy"] {
        assert_eq!(ask(path).await.problem(), (403, "forbidden"), "{path}");
    }

    // A stream returns its headers before it ends.
    let watch = async |key: &str, what: &str| {
        let stream = node
            .request(Method::GET, &format!("/v1/live?{what}"))
            .bearer_auth(key)
            .send()
            .await
            .expect("answered");
        stream.status().as_u16()
    };
    assert_eq!(watch(&named, "named=signup_funnel%3Frange%3D1h").await, 200);
    for what in ["named=error_rate", "query=metric%3Dbuy%26range%3D1h"] {
        assert_eq!(watch(&named, what).await, 403, "{what}");
    }
    assert_eq!(watch(&british, "named=error_rate").await, 403, "it tells of every event");
    let two = json!({"scopes": ["query"], "filter": ["!country_code:US,source:web"]});
    let refused = with(&admin, node.request(Method::POST, "/v1/keys").json(&two)).await;
    assert_eq!(refused.body["field"], "filter", "it would exclude nothing: {refused:?}");
    let (of_gb, _) =
        made(&node, &admin, json!({"scopes": ["query"], "filter": ["country_code:GB"]})).await;
    let first = async |what: &str, kind: &str| {
        let request = node.request(Method::GET, &format!("/v1/live?{what}")).bearer_auth(&of_gb);
        let (mut stream, mut text) = (request.send().await.expect("answered"), String::new());
        while !text.contains(kind) || !text.ends_with("\n\n") {
            let chunk = in_time("the answer", stream.chunk()).await.expect("open").expect("more");
            text.push_str(&String::from_utf8_lossy(&chunk));
        }
        text
    };
    let text = first("named=error_rate%3Frange%3D1h", "snapshot").await;
    assert!(
        text.contains("\"events\":2}") && !text.contains("\"events\":3}"),
        "one of three is not from there: {text}"
    );
    let text = first("query=metric%3Dsel%26range%3D1h", "event: problem").await;
    assert!(
        text.contains("`sel`") && !text.contains("sell"),
        "names of other events are not for it: {text}"
    );

    let (shop, _) = made(
        &node,
        &admin,
        json!({"scopes": ["ingest"], "events": ["buy"], "origins": ["https://shop.example"]}),
    )
    .await;
    let send = |origin: Option<&str>, event: Value| {
        let request = node.request(Method::POST, "/v1/events").json(&event);
        let request =
            if let Some(origin) = origin { request.header("origin", origin) } else { request };
        let shop = shop.clone();
        async move { with(&shop, request).await }
    };
    assert_eq!(send(Some("https://shop.example"), json!({"event": "buy"})).await.counts().1, 1);
    for (event, field) in
        [(json!({"event": "sell"}), "event"), (json!({"event": "buy", "weight": 1000}), "weight")]
    {
        let refused = send(Some("https://shop.example"), event).await;
        assert_eq!(
            (
                refused.status,
                &refused.body["rejected"][0]["code"],
                &refused.body["rejected"][0]["field"]
            ),
            (422, &json!("not_allowed"), &json!(field))
        );
    }
    for origin in [Some("https://other.example"), None] {
        assert_eq!(
            send(origin, json!({"event": "buy"})).await.problem(),
            (403, "forbidden"),
            "{origin:?}"
        );
    }
    // Anyone may know that key, so events that it was not allowed to send are retried only by id,
    // never in bulk with other rejected events.
    let letters = with(&admin, node.request(Method::GET, "/v1/dead-letters")).await;
    let of_weight = &letters.body["data"][0]["id"];
    for (asked, accepted) in
        [(json!({}), 0), (json!({"event": "buy"}), 0), (json!({"ids": [of_weight]}), 1)]
    {
        let done =
            with(&admin, node.request(Method::POST, "/v1/dead-letters/retry").json(&asked)).await;
        assert_eq!(done.body["accepted"], accepted, "{asked}: {done:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_shows_a_visitor_their_own_numbers_and_ends_with_its_key() {
    let (node, admin) = keyed().await;
    let events = json!([{"event": "buy", "country": "GB"}, {"event": "buy", "country": "US"}]);
    assert_eq!(
        with(&admin, node.request(Method::POST, "/v1/events").json(&events)).await.counts().1,
        2
    );
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key pair");
    let refused = with(
        &admin,
        node.request(Method::POST, "/v1/keys")
            .json(&json!({"scopes": ["admin"], "public_key": pair.public_key_pem()})),
    )
    .await;
    assert_eq!(refused.problem(), (422, "bad_parameter"));
    let (_, id) =
        made(&node, &admin, json!({"scopes": ["query"], "public_key": pair.public_key_pem()}))
            .await;
    let now_s = SystemClock::new().wall_ms() / 1_000;
    let header = Header { kid: Some(id.clone()), ..Header::new(Algorithm::EdDSA) };
    let [token, ambiguous] = ["country_code:GB", "!country_code:US,source:web"].map(|filter| {
        let claims = json!({"exp": now_s + 600, "filter": [filter]});
        jsonwebtoken::encode(&header, &claims, &EncodingKey::from_ed_der(&pair.serialize_der()))
            .expect("signed")
    });
    let got = with(&ambiguous, node.request(Method::GET, COUNT)).await;
    assert_eq!(got.problem(), (401, "unauthorized"), "it would exclude nothing");
    let got = with(&token, node.request(Method::GET, COUNT)).await;
    assert_eq!(got.body["data"][0]["values"]["count"], 1, "{got:?}");
    assert_eq!(
        with(&token, node.request(Method::GET, "/v1/metrics")).await.problem(),
        (403, "forbidden")
    );

    let sign = |claims: Value| {
        jsonwebtoken::encode(&header, &claims, &EncodingKey::from_ed_der(&pair.serialize_der()))
            .expect("signed")
    };
    let of_cluster = node.request(Method::GET, "/v1/settings");
    assert_eq!(with(&sign(json!({"exp": now_s + 600})), of_cluster).await.status, 403);
    // Messages must not put off the end of a stream.
    let brief = sign(json!({"exp": node.node().app().now_ms() / 1_000 + 4}));
    let live = node.request(Method::GET, "/v1/live?query=metric%3Dsell%26range%3D1h");
    let mut stream = live.bearer_auth(brief).send().await.expect("answered");
    in_time("the end of the stream", async {
        while let Ok(Some(_)) = stream.chunk().await {
            with(&admin, node.request(Method::POST, "/v1/events").json(&json!({"event": "sell"})))
                .await;
        }
    })
    .await;

    assert!(with(&admin, node.request(Method::DELETE, &format!("/v1/keys/{id}"))).await.is_ok());
    assert_eq!(
        with(&token, node.request(Method::GET, COUNT)).await.problem(),
        (401, "unauthorized")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_reads_with_a_key_and_changes_nothing_without() {
    let (node, admin) = keyed().await;
    let (reader, _) =
        made(&node, &admin, json!({"scopes": ["query"], "origins": ["https://*.board.example"]}))
            .await;
    let page = "https://a.board.example";
    let preflight = node.request(Method::OPTIONS, "/v1/query").header("origin", page);
    let preflight = preflight
        .header("access-control-request-method", "GET")
        .header("access-control-request-headers", "authorization");
    let allowed = answer(preflight).await;
    assert_eq!(
        (allowed.status, &allowed.headers["access-control-allow-headers"]),
        (204, &"authorization".parse().expect("a value"))
    );
    let got = with(
        &reader,
        node.request(Method::GET, "/v1/query?metric=*&range=1h").header("origin", page),
    )
    .await;
    assert_eq!(
        (got.status, &got.headers["access-control-allow-origin"]),
        (200, &page.parse().expect("a value"))
    );
    let of_cluster = node.request(Method::GET, "/v1/settings").header("origin", page);
    assert_eq!(with(&reader, of_cluster).await.problem(), (403, "forbidden"));
    let told = answer(node.request(Method::GET, COUNT).header("origin", page)).await;
    assert!(
        told.status == 401 && told.headers.contains_key("access-control-allow-origin"),
        "it may read why: {told:?}"
    );

    // A visitor's browser may reach this machine from any page.
    let open = TestNode::start().await;
    let change = |origin: &str| {
        answer(
            open.request(Method::POST, "/v1/tenants")
                .header("origin", origin)
                .json(&json!({"name": "a"})),
        )
    };
    assert_eq!(change("https://evil.example").await.problem(), (403, "forbidden"));
    assert!(change(&open.node().url()).await.is_ok(), "its own page");
    for (name, value) in
        [("host", "evil.example"), ("x-forwarded-for", "9.9.9.9"), ("forwarded", "for=9.9.9.9")]
    {
        assert_eq!(
            answer(open.request(Method::GET, "/v1/metrics").header(name, value)).await.problem(),
            (401, "unauthorized"),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_tries_many_keys_has_to_wait_and_others_at_that_address_do_not() {
    let (node, admin) = keyed().await;
    // Sent concurrently: on a slow machine, sequential requests might be spread out enough to stay
    // within the limit.
    let wrong: Vec<String> = (0..60).map(|i| format!("wrong{i}")).collect();
    let told = join_all(wrong.iter().map(|key| with(key, node.request(Method::GET, COUNT)))).await;
    let told: Vec<u16> = told.iter().map(|answer| answer.status).collect();
    assert!(told.contains(&401) && told.contains(&429), "{told:?}");
    assert!(with(&admin, node.request(Method::GET, "/v1/metrics")).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_others_reach_needs_keys_or_a_word_and_keeps_its_keys() {
    let (mut node, admin) = keyed().await;
    node.restart_with(|c| c.http.addr = "0.0.0.0:0".to_owned()).await;
    assert!(with(&admin, node.request(Method::GET, "/v1/metrics")).await.is_ok());

    let bare = TestNode::start().await;
    let mut config = bare.config.clone();
    (config.http.addr, config.node.data_dir) =
        ("0.0.0.0:0".to_owned(), bare.dir().join("other").display().to_string());
    let refused = match bare.start_another(config.clone()).await {
        Ok(_) => panic!("everybody would get in"),
        Err(error) => error.to_string(),
    };
    assert!(
        refused.contains("--open") && refused.contains("TALLYMESH_AUTH__ADMIN_KEY"),
        "{refused}"
    );
    assert!(!bare.dir().join("other").exists(), "nothing was made");
    config.auth.admin_key = "k".repeat(32).into();
    let other = bare.start_another(config).await.expect("guarded");
    let url = format!("http://127.0.0.1:{}/v1/whoami", other.address().port());
    let got = with(&"k".repeat(32), bare.client.get(url)).await;
    assert_eq!(
        (&got.body["key"], &got.body["runs_the_cluster"]),
        (&json!("auth.admin_key"), &json!(true)),
        "{got:?}"
    );
    other.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_held_open_outlasts_a_rotation_but_no_revocation() {
    let (node, admin) = keyed().await;
    for (method, action, status) in [(Method::POST, "/rotate", 200), (Method::DELETE, "", 401)] {
        let (key, id) = made(&node, &admin, json!({"scopes": ["admin"]})).await;
        let body = r#"{"scopes":["admin"]}"#;
        let head = format!(
            "POST /v1/keys HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {key}\r\n\
             expect: 100-continue\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let mut held = TcpStream::connect(node.node().address()).await.expect("connects");
        held.write_all(head.as_bytes()).await.expect("is sent");
        let mut go_on = *b"HTTP/1.1 100 Continue\r\n\r\n";
        in_time("the key's acceptance", held.read_exact(&mut go_on)).await.expect("is read");
        let change = node.request(method, &format!("/v1/keys/{id}{action}")).json(&json!({}));
        assert!(with(&admin, change).await.is_ok());
        held.write_all(body.as_bytes()).await.expect("is sent");
        let mut response = String::new();
        in_time("the response", held.read_to_string(&mut response)).await.expect("is read");
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_pages_do_not_use_up_the_rate_of_a_key() {
    let (node, admin) = keyed().await;
    let of_shop = json!({"scopes": ["ingest"], "origins": ["https://shop.example"], "rate": 1});
    let (key, _) = made(&node, &admin, of_shop).await;
    for (site, status) in [("evil", 403), ("evil", 403), ("evil", 403), ("shop", 200)] {
        let request = node.request(Method::POST, "/v1/events").json(&json!({"event": "buy"}));
        let request = request.header("origin", format!("https://{site}.example"));
        assert_eq!(with(&key, request).await.status, status, "{site}");
    }
}
