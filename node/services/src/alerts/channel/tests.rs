use serde_json::json;
use tallymesh_protocol::alert::{Kind, Rule, Standing, Watch};

use super::*;

/// A message about an incident with two groups.
fn message(kind: Kind) -> Message {
    let rule: Rule = serde_json::from_value(json!({
        "query": {"metric": "error", "group_by": "country"},
        "when": "> 2",
        "to": "ops",
        "severity": "critical",
        "runbook": "https://wiki.example/a",
        "description": "a < b"
    }))
    .expect("a rule");
    let terms = rule.terms().expect("terms");
    let seen =
        |number: f64| tallymesh_protocol::alert::Seen { value: Some(number), number, error: 0.0 };
    let series = ["DE", "F<R"].map(|country| tallymesh_protocol::alert::Series {
        group: [("country".to_owned(), Some(country.to_owned()))].into(),
        seen: vec![seen(7.0), seen(1.0)],
    });
    let mut watch = Watch::resume(&terms, Standing::new("default/errors"));
    let batch = tallymesh_protocol::alert::Batch {
        from_ms: 0,
        minutes: 1,
        open_minutes: 0,
        incomplete: Vec::new(),
        series: series.into(),
    };
    watch.pass(&batch, 0, |_, _, _| {});
    let (_, incident) = watch.standing.tell(&rule, 60_000, |_| false).remove(0);
    Message::new(
        kind,
        ("default", "errors"),
        &rule,
        |affected| terms.says(affected),
        incident,
        60_000,
    )
}

const ABOUT: About<'_> = About {
    channel: "ops",
    pages: "https://n.example/",
    now_ms: 1_767_225_600_000,
    is_in_doubt: false,
};

fn request(channel: &Channel, kind: Kind, about: About<'_>) -> Request {
    match channel.outgoing(&message(kind), about) {
        Outgoing::Request(request) => request,
        Outgoing::Email(email) => panic!("{email:?}"),
    }
}

fn body(channel: &Channel, kind: Kind, about: About<'_>) -> Value {
    serde_json::from_slice(&request(channel, kind, about).body).expect("JSON")
}

#[test]
fn webhooks_receive_signed_messages_in_alertmanager_format() {
    let channel = Channel::Webhook {
        url: Secret("https://a.example/x".to_owned()),
        secret: Secret("s".to_owned()),
    };
    let outgoing = request(&channel, Kind::Begun, ABOUT);
    let body: Value = serde_json::from_slice(&outgoing.body).expect("JSON");
    assert_eq!(
        (&body["version"], &body["status"], &body["receiver"]),
        (&json!("4"), &json!("firing"), &json!("ops"))
    );
    assert_eq!(
        body["alerts"][0]["labels"],
        json!({"alertname": "errors", "country": "DE", "severity": "critical", "tenant": "default"})
    );
    assert_eq!(body["alerts"][0]["annotations"]["summary"], "errors: country = DE: error is 7");
    assert_eq!(
        (&body["alerts"][0]["endsAt"], &body["alerts"][0]["generatorURL"]),
        (&json!("0001-01-01T00:00:00Z"), &json!("https://n.example/alerts?rule=errors"))
    );
    let header = |name: &str| {
        outgoing
            .headers
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.clone())
            .expect(name)
    };
    assert!(header("idempotency-key").ends_with("-1-ops"));
    let signature = header("x-tallymesh-signature");
    assert!(signature.starts_with("t=1767225600,v1=") && signature.len() == 16 + 64, "{signature}");
}

#[test]
fn slack_messages_mention_duplicates_and_escape_names() {
    let channel = Channel::Slack { url: Secret("https://hooks.slack.com/x".to_owned()) };
    let body = body(&channel, Kind::Begun, About { is_in_doubt: true, ..ABOUT });
    let (title, text) = (body["text"].as_str().expect("text"), body["blocks"].to_string());
    assert!(
        title.contains("errors: country = DE: error is 7, and 1 more (may be a repeat)"),
        "{title}"
    );
    assert!(
        text.contains("F&lt;R")
            && text.contains("a &lt; b")
            && text.contains("<https://wiki.example/a|What to do>"),
        "{text}"
    );
}

#[test]
fn slack_messages_keep_their_links_and_mention_nobody_whatever_the_groups_are() {
    let says = vec![format!("@channel ada@a.example {}", "x".repeat(400)); 10];
    let body = slack::body(&Message { says, ..message(Kind::Begun) }, ABOUT);
    let sections = &body["blocks"].as_array().expect("blocks")[1..];
    assert!(sections.iter().all(|section| section["text"]["verbatim"] == true));
    assert!(json!(sections).to_string().contains("<https://wiki.example/a|What to do>"));
    let text = body["text"].as_str().expect("text");
    assert!(text.contains("• @\u{200b}channel ada@a.example") && !text.contains("@channel"));
}

#[test]
fn dimensions_named_like_common_labels_stay_apart_in_webhooks() {
    let mut message = message(Kind::Begun);
    for (affected, value) in message.incident.groups.iter_mut().zip(["fatal", "minor"]) {
        affected.group = [("severity".to_owned(), Some(value.to_owned()))].into();
    }
    let body = webhook::request("", "", &message, ABOUT).body;
    let alerts = &serde_json::from_slice::<Value>(&body).expect("JSON")["alerts"];
    let labels = &alerts[0]["labels"];
    assert_eq!([&labels["severity"], &labels["exported_severity"]], ["critical", "fatal"]);
    assert_ne!(alerts[0]["fingerprint"], alerts[1]["fingerprint"]);
}

#[test]
fn pagerduty_trigger_and_resolve_share_one_incident() {
    let channel = Channel::PagerDuty { key: Secret("k".to_owned()), url: pagerduty::address() };
    let (begun, over) = (body(&channel, Kind::Begun, ABOUT), body(&channel, Kind::Over, ABOUT));
    assert_eq!(
        (&begun["event_action"], &over["event_action"]),
        (&json!("trigger"), &json!("resolve"))
    );
    assert_eq!(begun["dedup_key"], over["dedup_key"]);
    assert_eq!(begun["payload"]["severity"], "critical");
}

#[test]
fn omitted_secrets_are_kept_and_secrets_are_never_printed() {
    let read = |value: Value| serde_json::from_value::<Channel>(value).expect("a channel");
    let before = read(json!({"kind": "webhook", "url": "https://a.example/token", "secret": "s"}));
    assert!(!format!("{before:?}").contains("token"));
    assert_eq!(read(json!({"kind": "webhook"})).with_secrets_of(Some(&before)), before);
    let elsewhere =
        read(json!({"kind": "webhook", "url": "https://b.example"})).with_secrets_of(Some(&before));
    assert_eq!(
        elsewhere,
        read(json!({"kind": "webhook", "url": "https://b.example"})),
        "another address gets no secret of the first"
    );
    assert_eq!(before.host(), "a.example");
    let pager = read(json!({
        "kind": "pagerduty", "key": "k", "url": "https://events.eu.pagerduty.com/v2/enqueue"
    }));
    for (url, is_kept) in
        [("https://events.eu.pagerduty.com/v2/enqueue", true), ("https://b.example", false)]
    {
        let saved = read(json!({"kind": "pagerduty", "url": url})).with_secrets_of(Some(&pager));
        assert_eq!(saved.check().is_ok(), is_kept, "{url}");
    }
    assert_eq!(read(json!({"kind": "pagerduty"})).with_secrets_of(Some(&pager)), pager);
    let host =
        |before| read(json!({"kind": "pagerduty", "key": "n"})).with_secrets_of(before).host();
    assert_eq!(
        [host(Some(&pager)), host(None)],
        ["events.eu.pagerduty.com", "events.pagerduty.com"]
    );
    let mail = read(json!({"kind": "email", "server": "smtp://m", "from": "a@m", "to": "b@m"}));
    let host = |wanted| read(wanted).with_secrets_of(Some(&mail)).host();
    assert_eq!(host(json!({"kind": "email", "from": "c@m", "to": "b@m"})), "m");
    assert_eq!(host(json!({"kind": "email", "to": "b@m"})), "", "the cluster's server");
    for bad in [
        json!({"kind": "slack"}),
        json!({"kind": "webhook", "url": "file:///etc/passwd"}),
        json!({"kind": "pagerduty"}),
    ] {
        assert!(read(bad.clone()).check().is_err(), "{bad}");
    }
}

#[test]
fn mails_about_an_incident_form_a_thread_and_duplicates_share_a_message_id() {
    let channel = Channel::Email {
        server: Secret("smtp://u:token@mail.example".to_owned()),
        from: "Tallymesh <t@a.example>".to_owned(),
        to: vec!["ops@a.example".to_owned()],
    };
    assert_eq!((channel.check(), channel.host().as_str()), (Ok(()), "mail.example"));
    let mail = |kind: Kind, messages: u32, about: About<'_>| {
        let mut message = message(kind);
        message.incident.told.as_mut().expect("told").messages = messages;
        let Outgoing::Email(email) = channel.outgoing(&message, about) else { panic!("no mail") };
        assert!(!format!("{email:?}").contains("token"));
        let (from, to) = (
            "t@a.example".parse().expect("an address"),
            "ops@a.example".parse().expect("an address"),
        );
        let text = String::from_utf8(email.written(&from, &[to]).expect("a mail")).expect("ASCII");
        let header =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
        (header("Message-ID: "), header("References: "), header("Subject: "), text)
    };
    let (first, none, subject, text) = mail(Kind::Begun, 1, ABOUT);
    assert!(
        none.is_none()
            && text.contains("Auto-Submitted: auto-generated")
            && text.contains("F&lt;R"),
        "{text}"
    );
    assert!(
        first.as_ref().is_some_and(|id| id.starts_with('<') && id.ends_with("@a.example>")),
        "{text}"
    );
    assert_eq!(mail(Kind::Begun, 1, About { is_in_doubt: true, ..ABOUT }).0, first, "a copy");
    let (second, of_first, same, _) = mail(Kind::Over, 2, ABOUT);
    assert!(second != first && of_first == first && same == subject);
}

#[test]
fn mail_without_its_own_server_uses_that_of_the_cluster() {
    let channel: Channel =
        serde_json::from_value(json!({"kind": "email", "to": "ops@a.example"})).expect("a channel");
    let refused = channel.check().expect_err("nobody has set one");
    assert!(
        refused.field.as_deref() == Some("server") && refused.detail.contains("alerts.mail_server"),
        "{refused:?}"
    );
    let own = DefaultMail { server: "smtp://10.0.0.9", from: "own@a.example" };
    let channel = channel.completed(own, &Tenant::default());
    assert_eq!((channel.check(), channel.host().as_str()), (Ok(()), "10.0.0.9"));
    let Outgoing::Email(email) = channel.outgoing(&message(Kind::Begun), ABOUT) else {
        panic!("no mail")
    };
    assert!(format!("{email:?}").contains("own@a.example"));
}

#[test]
fn only_operators_choose_the_sender_for_the_mail_server_of_the_cluster() {
    let own = DefaultMail { server: "smtp://10.0.0.9", from: "own@a.example" };
    let sender = |server: &str, tenant: Tenant| {
        let (server, from) = (Secret(server.to_owned()), "billing@a.example".to_owned());
        match (Channel::Email { server, from, to: Vec::new() }).completed(own, &tenant) {
            Channel::Email { from, .. } => from,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(sender("", Tenant::new("acme")), "own@a.example");
    assert_eq!(sender(own.server, Tenant::new("acme")), "own@a.example");
    assert_eq!(sender("smtp://10.0.0.9.:25/?tls=off", Tenant::new("acme")), "own@a.example");
    assert_eq!(sender("smtp://acme:secret@10.0.0.9", Tenant::new("acme")), "billing@a.example");
    assert_eq!(sender("", Tenant::default()), "billing@a.example");
    assert_eq!(sender("smtp://acme.example", Tenant::new("acme")), "billing@a.example");
}

#[test]
fn many_recipients_fit_the_lines_of_a_mail() {
    let email = Email::new((&Secret::default(), "", &[]), &message(Kind::Begun), ABOUT);
    let to = (0..50).map(|n| format!("Zoë {n} <on-call-{n}@operations.a.example>").parse());
    let to = to.collect::<Result<Vec<_>, _>>().expect("addresses");
    let text = String::from_utf8(email.written(&to[0], &to).expect("a mail")).expect("UTF-8");
    assert!(text.is_ascii() && text.lines().all(|line| line.len() < 200), "{text}");
    assert_eq!(text.matches("@operations.a.example>,\r\n ").count(), 49, "{text}");
}
