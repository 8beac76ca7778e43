//! Authenticates requests: by their API key or, as long as there are no keys, by where they come
//! from.
//!
//! Without any keys, only requests from this machine are accepted; as soon as one exists, every
//! request needs a key. Requests that came through a proxy do not count as local, even if the proxy
//! is. Nor do requests to a host name that a web page may have pointed at this machine (DNS
//! rebinding). With `auth.open`, none of this applies: anybody is admitted without a key.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderName, Method, Uri, Version};
use base64::Engine;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;

use super::keyring::Keyring;
use super::{Caller, Scope, Scopes};
use crate::request::clients::Clients;

const API_KEY: HeaderName = HeaderName::from_static("x-api-key");
const HOW_TO_SEND: &str = "send `Authorization: Bearer KEY`, or `?key=KEY`";

pub struct Authenticator {
    pub keyring: Arc<Keyring>,
    clients: Arc<Clients>,
    /// `--open`: requests without a key may do everything.
    is_open: bool,
    /// Web origins that may send events and run queries.
    origins: Vec<String>,
}

/// The parts of a request that identify the caller.
pub struct RequestHead<'r> {
    pub peer: Option<IpAddr>,
    pub method: &'r Method,
    pub uri: &'r Uri,
    pub headers: &'r HeaderMap,
    pub version: Version,
}

impl Authenticator {
    pub fn new(
        keyring: Arc<Keyring>,
        clients: Arc<Clients>,
        is_open: bool,
        origins: &[String],
    ) -> Self {
        let origins = origins.iter().filter(|origin| *origin != "*").cloned().collect();
        Self { keyring, clients, is_open, origins }
    }

    /// Determines the caller of a request, and what it may do.
    ///
    /// # Errors
    /// 401 without a valid key, 403 for a web page that may not use it, 429 after many invalid
    /// keys.
    pub fn authenticate(&self, head: &RequestHead<'_>) -> Result<Caller, Problem> {
        let client = self.clients.of(head.peer, head.headers);
        // While no keys exist, credentials are ignored.
        let presented = if self.keyring.asks() { find_key(head) } else { None };
        let Some(PresentedKey { text, is_certain }) = presented else {
            self.admit_without(head)?;
            return Ok(Caller {
                tenant: Tenant::default(),
                client,
                scopes: self.scopes_without(head),
                key: None,
            });
        };
        let key = match self.keyring.grant(&text, origin_of(head.headers)) {
            Ok(key) => key,
            // The credentials were probably meant for a proxy in front of this node.
            Err(_) if !is_certain && self.is_open => {
                return Ok(Caller {
                    tenant: Tenant::default(),
                    client,
                    scopes: self.scopes_without(head),
                    key: None,
                });
            }
            Err(problem) if problem.code == ErrorCode::Unauthorized => {
                return Err(self.clients.wrong_key(&client, problem));
            }
            Err(problem) => return Err(problem),
        };
        let record = key.record();
        Ok(Caller { tenant: record.tenant.clone(), client, scopes: record.scopes, key: Some(key) })
    }

    /// Whether a request has a key that this node ignores, although it may know better after
    /// [`Keyring::catch_up`]. Its events would go to the wrong tenant.
    pub fn may_overlook_key(&self, head: &RequestHead<'_>) -> bool {
        self.keyring.may_have_missed_the_first()
            && find_key(head).is_some_and(|key| key.text.starts_with("tm_"))
    }

    /// Returns a caller without a key, for resources that are accessible to everybody.
    pub fn anonymous(&self, head: &RequestHead<'_>) -> Caller {
        Caller {
            tenant: Tenant::default(),
            client: self.clients.of(head.peer, head.headers),
            scopes: Scopes::NONE,
            key: None,
        }
    }

    fn admit_without(&self, head: &RequestHead<'_>) -> Result<(), Problem> {
        if self.is_open {
            return Ok(());
        }
        let refused = |detail: String| Err(Problem::new(ErrorCode::Unauthorized, detail));
        if self.keyring.asks() {
            return refused(HOW_TO_SEND.to_owned());
        }
        if !head.peer.is_some_and(|peer| peer.to_canonical().is_loopback()) || is_proxied(head) {
            let old = if head.version < Version::HTTP_11 {
                " (HTTP/1.0 is what proxies speak)"
            } else {
                ""
            };
            return refused(format!(
                "there are no keys yet, so only requests from this machine itself are \
                 accepted{old}: create one there with `tallymesh keys create --admin`, and \
                 {HOW_TO_SEND}"
            ));
        }
        match host_of(head).filter(|host| !is_local(host)) {
            None => Ok(()),
            Some(host) => refused(format!(
                "without keys, address this machine as `localhost` or by its IP address, not as \
                 `{host}`, which a web page may have chosen: `tallymesh keys create --admin` \
                 creates a key"
            )),
        }
    }

    /// Returns the scopes of a request without a key. Any web page can make its visitors' browsers
    /// send requests here, so a request from such a page may at most send events.
    fn scopes_without(&self, head: &RequestHead<'_>) -> Scopes {
        let Some(origin) = origin_of(head.headers).filter(|_| !head.method.is_safe()) else {
            return Scopes::ALL;
        };
        let is_here = |host: &str| {
            origin.split_once("://").is_some_and(|(_, page)| page.eq_ignore_ascii_case(host))
        };
        if authority_of(head).is_some_and(is_here) {
            Scopes::ALL
        } else if self.origins.iter().any(|named| named == origin) {
            Scopes::of(&[Scope::Ingest, Scope::Query])
        } else {
            Scopes::of(&[Scope::Ingest])
        }
    }
}

fn origin_of(headers: &HeaderMap) -> Option<&str> {
    headers.get(ORIGIN).map(|origin| origin.to_str().unwrap_or("?"))
}

/// An API key as presented in a request.
struct PresentedKey<'r> {
    text: Cow<'r, str>,
    /// Whether this can only be a key of Tallymesh, and not a password for a proxy.
    is_certain: bool,
}

/// Looks for a key in the headers, then in the URL, for clients that cannot set headers (beacons,
/// event sources). A user name and password come last: if the node is behind a site with a login of
/// its own, browsers add those to every request.
fn find_key<'r>(head: &RequestHead<'r>) -> Option<PresentedKey<'r>> {
    let sure = |text: Cow<'r, str>| Some(PresentedKey { text, is_certain: true });
    let authorization = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let (scheme, rest) =
        authorization.and_then(|text| text.trim().split_once(' ')).unwrap_or_default();
    if scheme.eq_ignore_ascii_case("bearer") {
        return sure(rest.trim().into());
    }
    if let Some(key) = head.headers.get(API_KEY).and_then(|value| value.to_str().ok()) {
        return sure(key.trim().into());
    }
    let query = head.uri.query().filter(|query| query.contains("key="));
    if let Some((_, key)) = query
        .and_then(|query| form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "key"))
    {
        return sure(key.into_owned().into());
    }
    if scheme.eq_ignore_ascii_case("basic") {
        return key_of_basic(rest.trim())
            .map(|text| PresentedKey { text: text.into(), is_certain: false });
    }
    None
}

/// Extracts the key from basic authentication, for programs that support nothing else. It is the
/// password, or the user name if there is no password.
fn key_of_basic(encoded: &str) -> Option<String> {
    let text =
        String::from_utf8(base64::engine::general_purpose::STANDARD.decode(encoded).ok()?).ok()?;
    let (name, password) = text.split_once(':')?;
    Some(if password.is_empty() { name } else { password }.to_owned())
}

/// Whether the request came through a proxy. Most proxies add a header. nginx adds none by default,
/// and only its older versions give themselves away by HTTP/1.0, which clients have long abandoned.
fn is_proxied(head: &RequestHead<'_>) -> bool {
    head.version < Version::HTTP_11 || head.headers.keys().any(is_proxy_header)
}

fn is_proxy_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    matches!(name, "forwarded" | "via" | "x-real-ip" | "cf-connecting-ip" | "true-client-ip")
        || name.starts_with("x-forwarded-")
}

/// Host and port that the request was sent to.
fn authority_of<'r>(head: &RequestHead<'r>) -> Option<&'r str> {
    let said = head.headers.get(HOST).and_then(|host| host.to_str().ok());
    // In HTTP/2, the host and port are part of the URI.
    said.or_else(|| head.uri.authority().map(|authority| authority.as_str()))
}

fn host_of<'r>(head: &RequestHead<'r>) -> Option<&'r str> {
    let authority = authority_of(head)?;
    let is_port = |port: &str| port.bytes().all(|b| b.is_ascii_digit());
    Some(
        authority
            .rsplit_once(':')
            .filter(|(_, port)| is_port(port))
            .map_or(authority, |(host, _)| host),
    )
}

/// Whether a host is an IP address or a local name. An outsider cannot point either of these at
/// this machine.
fn is_local(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let lower = host.to_ascii_lowercase();
    bare.parse::<IpAddr>().is_ok()
        || !host.contains('.')
        || [".localhost", ".local", ".internal", ".test", ".home.arpa"]
            .iter()
            .any(|end| lower.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")))
            .collect()
    }

    fn with<T>(uri: &str, pairs: &[(&str, &str)], look: impl Fn(&RequestHead<'_>) -> T) -> T {
        let (uri, headers) = (uri.parse().expect("an address"), headers(pairs));
        look(&RequestHead {
            peer: None,
            method: &Method::GET,
            uri: &uri,
            headers: &headers,
            version: Version::HTTP_11,
        })
    }

    #[test]
    fn keys_are_found_in_headers_and_in_the_url() {
        let found = |uri: &str, pairs: &[(&str, &str)]| {
            with(uri, pairs, |head| find_key(head).map(|key| key.text.into_owned()))
        };
        for (uri, name, value) in [
            ("/", "authorization", "Bearer tm_k"),
            ("/?key=other", "authorization", "bearer  tm_k "),
            ("/", "authorization", "Basic eDp0bV9r"),
            ("/", "authorization", "Basic dG1fazo="),
            ("/", "x-api-key", "tm_k"),
            ("/?metric=a&key=tm%5Fk", "accept", "*/*"),
            ("/?key=tm_k", "authorization", "Basic c3RhZ2luZzpzZWNyZXQ="),
        ] {
            assert_eq!(
                found(uri, &[(name, value)]).as_deref(),
                Some("tm_k"),
                "{uri} {name}: {value}"
            );
        }
        for (uri, value) in
            [("/?monkey=x", "Digest a"), ("/", "Basic ?"), ("/", ""), ("/", "Basic")]
        {
            assert_eq!(found(uri, &[("authorization", value)]), None, "{uri} {value}");
        }
    }

    #[test]
    fn public_host_names_do_not_count_as_local() {
        let host = |uri: &str, pairs: &[(&str, &str)]| {
            with(uri, pairs, |head| host_of(head).map(is_local))
        };
        for name in [
            "localhost:7070",
            "127.0.0.1",
            "[::1]:7070",
            "::1",
            "LOCALHOST",
            "node",
            "a.localhost:1",
            "box.local",
        ] {
            assert_eq!(host("/", &[("host", name)]), Some(true), "{name}");
        }
        for name in ["evil.example:7070", "127.0.0.1.evil.example", "localhost.evil.example"] {
            assert_eq!(host("/", &[("host", name)]), Some(false), "{name}");
        }
        assert_eq!((host("http://evil.example/", &[]), host("/", &[])), (Some(false), None));
    }

    #[test]
    fn proxied_requests_are_recognized_by_their_headers() {
        for name in ["forwarded", "via", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"] {
            assert!(headers(&[(name, "x")]).keys().any(is_proxy_header), "{name}");
        }
        let program = [("x-request-id", "x"), ("host", "x"), ("user-agent", "x")];
        assert!(!with("/", &program, is_proxied));
        assert!(
            with("/", &program, |head| is_proxied(&RequestHead {
                version: Version::HTTP_10,
                ..*head
            })),
            "nginx, unless told otherwise"
        );
    }
}
