//! The format of Slack's incoming webhooks.

use serde_json::{Value, json};
use tallymesh_protocol::alert::{Kind, Message};
use tallymesh_protocol::time::rfc3339;

use super::{About, cut};

/// Slack's limits for headers and sections.
const HEADER_CHARS_MAX: usize = 150;
const SECTION_CHARS_MAX: usize = 3_000;

/// Escapes the only characters that Slack treats as markup.
fn plain(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

pub fn body(message: &Message, about: About<'_>) -> Value {
    let sign = match message.kind {
        Kind::Over => "✅",
        Kind::Test => "🔔",
        Kind::Begun | Kind::More | Kind::Again => "🔥",
    };
    // Slack does not detect duplicates, so the text warns that the message may be a repeat.
    let again = if about.is_in_doubt { " (repeated after a failover)" } else { "" };
    let title = format!("{sign} {}{again}", message.title());
    let mut lines: Vec<String> =
        message.says.iter().map(|line| format!("• {}", plain(line))).collect();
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
        lines.push(format!(
            "since {since}{until}; it is an incident when `{}`",
            plain(&message.when)
        ));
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
    lines.extend((!links.is_empty()).then(|| links.join(" · ")));
    json!({
        "text": cut(&plain(&title), SECTION_CHARS_MAX),
        "blocks": [
            {
                "type": "header",
                "text": {"type": "plain_text", "text": cut(&title, HEADER_CHARS_MAX)}
            },
            {
                "type": "section",
                "text": {"type": "mrkdwn", "text": cut(&lines.join("\n"), SECTION_CHARS_MAX)}
            },
        ],
    })
}
