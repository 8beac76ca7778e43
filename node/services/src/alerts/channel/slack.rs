//! The format of Slack's incoming webhooks.

use serde_json::{Value, json};
use tallymesh_protocol::alert::{Kind, Message};
use tallymesh_protocol::time::rfc3339;

use super::{About, cut};

/// Slack's limits for headers and sections.
const HEADER_CHARS_MAX: usize = 150;
const SECTION_CHARS_MAX: usize = 3_000;
/// Discord's limit for the text.
const TEXT_CHARS_MAX: usize = 2_000;

/// Escapes the only characters that Slack treats as markup.
fn plain(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Like [`plain`], for text with values from events. An invisible space after `@` keeps services
/// that ignore `verbatim` from notifying whoever is named.
fn quiet(text: &str) -> String {
    let mut quiet = String::new();
    for c in plain(text).chars() {
        let is_mention = c == '@' && !quiet.ends_with(|c: char| c.is_ascii_alphanumeric());
        quiet.push(c);
        quiet.extend(is_mention.then_some('\u{200b}'));
    }
    quiet
}

pub fn body(message: &Message, about: About<'_>) -> Value {
    let sign = match message.kind {
        Kind::Over => "✅",
        Kind::Test => "🔔",
        Kind::Begun | Kind::More | Kind::Again => "🔥",
    };
    // Slack does not detect duplicates, so the text warns that the message may be a repeat.
    let again = if about.is_in_doubt { " (may be a repeat)" } else { "" };
    let title = format!("{sign} {}{again}", message.title());
    let groups = Vec::from_iter(message.says.iter().map(|line| format!("• {}", quiet(line))));
    let mut lines = Vec::new();
    if message.incident.more > 0 {
        lines.push(format!("• and {} more", message.incident.more));
    }
    if message.kind != Kind::Test {
        let since = rfc3339(message.incident.from_ms);
        let until = message
            .incident
            .to_ms
            .map(|to_ms| format!(" until {}", rfc3339(to_ms)))
            .unwrap_or_default();
        // A rule that was removed has no condition.
        let when = match message.when.as_str() {
            "" => String::new(),
            when => format!("; it is an incident when `{}`", plain(when)),
        };
        lines.push(format!("since {since}{until}{when}"));
    }
    if !message.description.is_empty() {
        lines.push(plain(&message.description));
    }
    let page = about.page(message);
    let links = [("Open", page.as_str()), ("What to do", message.runbook.as_str())];
    let links: Vec<String> = links
        .iter()
        .filter(|(_, url)| !url.is_empty())
        .map(|(text, url)| format!("<{}|{text}>", plain(url).replace('|', "%7C")))
        .collect();
    // Each part has a limit of its own, so that long groups do not displace the links.
    let mut parts = vec![groups.join("\n"), lines.join("\n"), links.join(" · ")];
    parts.retain(|part| !part.is_empty());
    let header = json!({
        "type": "header",
        "text": {"type": "plain_text", "text": cut(&title, HEADER_CHARS_MAX)}
    });
    let section = |part: &String| {
        let text = cut(part, SECTION_CHARS_MAX);
        json!({"type": "section", "text": {"type": "mrkdwn", "text": text, "verbatim": true}})
    };
    json!({
        // Slack shows this in notifications. Mattermost and Discord show nothing else.
        "text": cut(&format!("{}\n{}", quiet(&title), parts.join("\n")), TEXT_CHARS_MAX),
        "blocks": Vec::from_iter(std::iter::once(header).chain(parts.iter().map(section))),
    })
}
