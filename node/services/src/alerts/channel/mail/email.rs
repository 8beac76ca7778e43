//! The format of alerts as e-mail, in text and HTML. All mails about an incident have the same
//! subject and refer to the first one, so that mail clients show them as a thread.

use std::time::{Duration, UNIX_EPOCH};

use lettre::message::header::{HeaderName, HeaderValue, Headers, To};
use lettre::message::{Mailbox, Mailboxes, MultiPart};
use tallymesh_protocol::alert::{Kind, Message};
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::time::rfc3339;

use crate::alerts::channel::About;
use crate::config::Secret;

#[derive(Clone, Debug, PartialEq)]
pub struct Email {
    pub(super) server: Secret,
    pub(super) from: String,
    pub(super) to: Vec<String>,
    subject: String,
    text: String,
    html: String,
    /// Message id. It stays the same if the mail is resent, so that duplicates are recognized.
    pub(super) id: String,
    /// Id of the first mail about the incident; `None` if this is the first mail.
    first: Option<String>,
    at_ms: i64,
}

/// Replaces line breaks and other control characters.
fn line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// The header `To`, with a line for each recipient. `lettre` would write one line, and servers
/// refuse those over 1,000 bytes.
fn recipients(to: &[Mailbox]) -> HeaderValue {
    let encoded = |mailbox: &Mailbox| {
        let mut alone = Headers::new();
        alone.set(To::from(Mailboxes::from(mailbox.clone())));
        alone.to_string().trim_start_matches("To:").trim().to_owned()
    };
    let plain = Mailboxes::from_iter(to.iter().cloned()).to_string();
    let folded = Vec::from_iter(to.iter().map(encoded)).join(",\r\n ");
    HeaderValue::dangerous_new_pre_encoded(HeaderName::new_from_ascii_str("To"), plain, folded)
}

impl Email {
    pub fn new(
        (server, from, to): (&Secret, &str, &[String]),
        message: &Message,
        about: About<'_>,
    ) -> Self {
        let title = line(&message.title());
        let mut says: Vec<String> = message.says.iter().map(|said| line(said)).collect();
        says.extend(
            (message.incident.more > 0).then(|| format!("and {} more", message.incident.more)),
        );
        let mut notes = Vec::new();
        if message.kind != Kind::Test {
            let until = message
                .incident
                .to_ms
                .map(|to_ms| format!(" until {}", rfc3339(to_ms)))
                .unwrap_or_default();
            let since = rfc3339(message.incident.from_ms);
            notes.push(format!(
                "{}, since {since}{until}. It is an incident when: {}",
                message.severity.as_str(),
                line(&message.when)
            ));
        }
        notes.extend((!message.description.is_empty()).then(|| message.description.clone()));
        let page = about.page(message);
        let links = [("Open the alert", page.as_str()), ("What to do", message.runbook.as_str())];
        let links: Vec<(&str, &str)> =
            links.into_iter().filter(|(_, url)| !url.is_empty()).collect();

        let list = says.iter().map(|said| format!("- {said}")).collect::<Vec<_>>().join("\n");
        let of_links = links.iter().map(|(text, url)| format!("{text}: {url}"));
        let parts = [title.clone(), list].into_iter().chain(notes.iter().cloned()).chain(of_links);
        let text = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n\n");
        let items: String = says.iter().map(|said| format!("<li>{}</li>", escaped(said))).collect();
        let list = if items.is_empty() { items } else { format!("<ul>{items}</ul>") };
        let paragraphs: String = notes
            .iter()
            .map(|note| format!("<p>{}</p>", escaped(note).replace('\n', "<br>")))
            .collect();
        let anchors: Vec<String> = links
            .iter()
            .map(|(text, url)| format!("<a href=\"{}\">{text}</a>", escaped(url)))
            .collect();
        let html = format!(
            "<p><strong>{}</strong></p>{list}{paragraphs}<p>{}</p>",
            escaped(&title),
            anchors.join(" &middot; ")
        );

        let (id, first) = (message.id(about.channel), message.first_id(about.channel));
        let name = |id: &str| format!("{:032x}", key_hash(id.as_bytes()));
        Self {
            server: server.clone(),
            from: from.to_owned(),
            to: to.to_vec(),
            subject: if message.kind == Kind::Test {
                title
            } else {
                format!("Alert: {}", message.rule)
            },
            text,
            html,
            first: (message.kind != Kind::Test && first != id).then(|| name(&first)),
            id: name(&id),
            at_ms: message.at_ms,
        }
    }

    pub fn is_sent_by(&self, server: &Secret) -> bool {
        self.server == *server
    }

    /// Encodes the mail for SMTP.
    ///
    /// # Errors
    /// Why the mail cannot be encoded, as text for operators.
    pub fn written(&self, from: &Mailbox, to: &[Mailbox]) -> Result<Vec<u8>, String> {
        let name = |id: &str| format!("<{id}@{}>", from.email.domain());
        let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(self.at_ms).unwrap_or(0));
        let mut mail = lettre::Message::builder()
            .from(from.clone())
            .subject(&*self.subject)
            .message_id(Some(name(&self.id)))
            .date(at);
        // Prevents automatic replies.
        mail = mail.raw_header(HeaderValue::new(
            HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".to_owned(),
        ));
        if let Some(first) = &self.first {
            mail = mail.references(name(first)).in_reply_to(name(first));
        }
        mail = mail.raw_header(recipients(to));
        let both = MultiPart::alternative_plain_html(self.text.clone(), self.html.clone());
        mail.multipart(both).map(|mail| mail.formatted()).map_err(|e| e.to_string())
    }
}
