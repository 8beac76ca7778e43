//! Detects device, system and browser from request headers, and whether the sender is a bot.
//!
//! Browsers say less and less in `User-Agent`, and some pretend to be others. So client hints take
//! precedence if a browser sends them.

use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, HeaderName};
use dashmap::DashMap;
use isbot::Bots;
use woothee::parser::{Parser, WootheeResult};

use crate::limits::{USER_AGENT_BYTES_MAX, USER_AGENTS_CACHED_MAX};

const BRANDS: HeaderName = HeaderName::from_static("sec-ch-ua");
const PLATFORM: HeaderName = HeaderName::from_static("sec-ch-ua-platform");
const IS_MOBILE: HeaderName = HeaderName::from_static("sec-ch-ua-mobile");

const ANDROID: &str = "Android";
const MOBILE: &str = "mobile";
const TABLET: &str = "tablet";

/// Maps browser names from the parsing library to the names used here.
const BROWSERS: [(&str, &str); 12] = [
    ("Chrome", "Chrome"),
    ("Safari", "Safari"),
    ("Edge", "Edge"),
    ("Firefox", "Firefox"),
    ("SamsungBrowser", "Samsung Internet"),
    ("Opera", "Opera"),
    ("Webview", "WebView"),
    ("Google Search App", "Google Search App"),
    ("Yandex Browser", "Yandex Browser"),
    ("Vivaldi", "Vivaldi"),
    ("Internet Explorer", "Internet Explorer"),
    ("Sleipnir", "Sleipnir"),
];
/// Browsers that identify themselves only in client hints.
const HINTED: [&str; 2] = ["Brave", "DuckDuckGo"];
/// Maps prefixes of operating system names, from the parsing library and from client hints, to the
/// names used here.
const SYSTEMS: [(&str, &str); 12] = [
    ("Windows Phone", "Windows Phone"),
    ("Windows", "Windows"),
    ("Mac OSX", "macOS"),
    ("macOS", "macOS"),
    ("iPhone", "iOS"),
    ("iPad", "iOS"),
    ("iOS", "iOS"),
    (ANDROID, ANDROID),
    ("Linux", "Linux"),
    ("ChromeOS", "ChromeOS"),
    ("Chrome OS", "ChromeOS"),
    ("Chromium OS", "ChromeOS"),
];

/// What request headers say about the sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Agent {
    /// `mobile`, `tablet` or `desktop`, as in events of our own browser client.
    pub device_type: Option<&'static str>,
    pub os: Option<&'static str>,
    pub browser: Option<&'static str>,
    pub is_bot: bool,
}

pub struct Agents {
    parser: Parser,
    bots: Bots,
    /// Results by `User-Agent`. Parsing one takes as long as ingesting many events, and a site
    /// receives the same few thousand again and again.
    known: DashMap<Box<str>, Agent>,
}

impl Agents {
    pub fn new() -> Self {
        let mut bots = Bots::default();
        // These are what apps of people send unless they say otherwise.
        bots.remove(&["okhttp", "^unityplayer"]);
        Self { parser: Parser::new(), bots, known: DashMap::new() }
    }

    /// Identifies the sender from the request headers; `None` without a `User-Agent`.
    pub fn of(&self, headers: &HeaderMap) -> Option<Agent> {
        // The text is visible ASCII only, so it can be truncated at any byte.
        let text = headers.get(USER_AGENT)?.to_str().ok().filter(|text| !text.is_empty())?;
        Some(with_hints(self.read(&text[..text.len().min(USER_AGENT_BYTES_MAX)]), headers))
    }

    fn read(&self, text: &str) -> Agent {
        if let Some(known) = self.known.get(text) {
            return *known;
        }
        let agent =
            self.parser.parse(text).map(|parsed| agent_of(text, &parsed)).unwrap_or_default();
        // Cubot makes phones.
        let is_bot = self.bots.is_bot(&text.to_ascii_lowercase().replace("cubot", "phone"));
        let agent = Agent { is_bot: agent.is_bot || is_bot, ..agent };
        if self.known.len() >= USER_AGENTS_CACHED_MAX {
            // Frequent user agents will be cached again right away.
            self.known.clear();
        }
        self.known.insert(text.into(), agent);
        agent
    }
}

fn agent_of(text: &str, parsed: &WootheeResult<'_>) -> Agent {
    let os = system(parsed.os);
    let device_type = match parsed.category {
        "smartphone" | "mobilephone"
            if text.contains("iPad") || (os == Some(ANDROID) && !text.contains("Mobi")) =>
        {
            Some(TABLET)
        }
        "smartphone" | "mobilephone" => Some(MOBILE),
        "pc" => Some("desktop"),
        _ => None,
    };
    let browser = BROWSERS.iter().find(|(name, _)| *name == parsed.name).map(|(_, shown)| *shown);
    Agent { device_type, os, browser, is_bot: parsed.category == "crawler" }
}

fn system(text: &str) -> Option<&'static str> {
    SYSTEMS.iter().find(|(name, _)| text.starts_with(name)).map(|(_, shown)| *shown)
}

fn with_hints(mut agent: Agent, headers: &HeaderMap) -> Agent {
    let hint = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    if let Some(os) = hint(PLATFORM).and_then(|platform| system(platform.trim_matches('"'))) {
        agent.os = Some(os);
    }
    match hint(IS_MOBILE) {
        Some("?1") => agent.device_type = Some(MOBILE),
        Some("?0") if agent.os == Some(ANDROID) => agent.device_type = Some(TABLET),
        _ => {}
    }
    let brands = hint(BRANDS).unwrap_or_default();
    if let Some(browser) = HINTED.into_iter().find(|name| brands.contains(name)) {
        agent.browser = Some(browser);
    }
    agent
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(
        agents: &Agents,
        text: &str,
        hints: &[(HeaderName, &str)],
    ) -> (Option<&'static str>, Option<&'static str>, Option<&'static str>, bool) {
        let said = hints.iter().cloned().chain([(USER_AGENT, text)]);
        let headers = said.map(|(name, value)| (name, value.parse().expect("a header"))).collect();
        let Agent { device_type, os, browser, is_bot } = agents.of(&headers).expect("it says");
        (device_type, os, browser, is_bot)
    }

    #[test]
    fn browsers_are_recognized_by_their_common_names() {
        let agents = Agents::new();
        let webkit = "AppleWebKit/537.36 (KHTML, like Gecko)";
        for (text, device, os, browser) in [
            (
                format!(
                    "Mozilla/5.0 (Windows NT 10.0; Win64; x64) {webkit} Chrome/139.0.0.0 \
                     Safari/537.36"
                ),
                "desktop",
                "Windows",
                "Chrome",
            ),
            (
                format!(
                    "Mozilla/5.0 (Windows NT 10.0; Win64; x64) {webkit} Chrome/139.0.0.0 \
                     Safari/537.36 Edg/139.0.0.0"
                ),
                "desktop",
                "Windows",
                "Edge",
            ),
            (
                format!(
                    "Mozilla/5.0 (Linux; Android 10; K) {webkit} Chrome/139.0.0.0 Mobile \
                     Safari/537.36"
                ),
                "mobile",
                "Android",
                "Chrome",
            ),
            (
                format!(
                    "Mozilla/5.0 (Linux; Android 10; K) {webkit} Chrome/139.0.0.0 Safari/537.36"
                ),
                "tablet",
                "Android",
                "Chrome",
            ),
            (
                format!(
                    "Mozilla/5.0 (Linux; Android 10; K) {webkit} SamsungBrowser/28.0 \
                     Chrome/130.0.0.0 Mobile Safari/537.36"
                ),
                "mobile",
                "Android",
                "Samsung Internet",
            ),
            (
                "Mozilla/5.0 (Android 15; Mobile; rv:142.0) Gecko/142.0 Firefox/142.0".to_owned(),
                "mobile",
                "Android",
                "Firefox",
            ),
            (
                "Mozilla/5.0 (iPhone; CPU iPhone OS 18_6 like Mac OS X) AppleWebKit/605.1.15 \
                 (KHTML, like Gecko) Version/18.6 Mobile/15E148 Safari/604.1"
                    .to_owned(),
                "mobile",
                "iOS",
                "Safari",
            ),
            (
                "Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) AppleWebKit/605.1.15 (KHTML, \
                 like Gecko) Version/18.6 Safari/605.1.15"
                    .to_owned(),
                "desktop",
                "macOS",
                "Safari",
            ),
            (
                "Mozilla/5.0 (X11; Linux x86_64; rv:142.0) Gecko/20100101 Firefox/142.0".to_owned(),
                "desktop",
                "Linux",
                "Firefox",
            ),
            (
                format!(
                    "Mozilla/5.0 (X11; CrOS x86_64 14541.0.0) {webkit} Chrome/139.0.0.0 \
                     Safari/537.36"
                ),
                "desktop",
                "ChromeOS",
                "Chrome",
            ),
        ] {
            assert_eq!(
                agent(&agents, &text, &[]),
                (Some(device), Some(os), Some(browser), false),
                "{text}"
            );
        }
    }

    #[test]
    fn client_hints_take_precedence_over_the_user_agent() {
        let agents = Agents::new();
        let chrome = "Mozilla/5.0 (Linux; Android 10; K) AppleWebKit/537.36 (KHTML, like Gecko) \
                      Chrome/139.0.0.0 Mobile Safari/537.36";
        let brave = [
            (BRANDS, r#""Brave";v="139", "Chromium";v="139", "Not=A?Brand";v="24""#),
            (PLATFORM, "\"Android\""),
            (IS_MOBILE, "?0"),
        ];
        assert_eq!(
            agent(&agents, chrome, &brave),
            (Some("tablet"), Some("Android"), Some("Brave"), false)
        );
    }

    #[test]
    fn bots_are_recognized_including_headless_browsers() {
        let agents = Agents::new();
        for text in [
            "Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)",
            "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) \
             HeadlessChrome/139.0.0.0 Safari/537.36",
            "Mozilla/5.0 AppleWebKit/537.36 (KHTML, like Gecko; compatible; GPTBot/1.2; \
             +https://openai.com/gptbot)",
            "Mozilla/5.0 AppleWebKit/537.36 (KHTML, like Gecko); compatible; ChatGPT-User/1.0; \
             +https://openai.com/bot",
            "Mozilla/5.0 (Linux; Android 5.0) AppleWebKit/537.36 (KHTML, like Gecko) Mobile \
             Safari/537.36 (compatible; Bytespider)",
        ] {
            assert!(agent(&agents, text, &[]).3, "{text}");
        }
    }

    #[test]
    fn apps_and_phones_are_no_bots() {
        let agents = Agents::new();
        for text in [
            "okhttp/4.12.0",
            "UnityPlayer/2022.3.20f1 (UnityWebRequest/1.0, libcurl/8.5.0-DEV)",
            "Instagram 300.0.0 Android (33/13; 320dpi; 720x1600; CUBOT; KingKong 9)",
        ] {
            assert!(!agent(&agents, text, &[]).3, "{text}");
        }
    }

    #[test]
    fn long_user_agents_are_cut_and_the_cache_is_bounded() {
        let agents = Agents::new();
        for n in 0..USER_AGENTS_CACHED_MAX + 10 {
            agents.read(&format!("x{n}"));
        }
        assert!(agents.known.len() <= USER_AGENTS_CACHED_MAX);
        agent(&agents, &"x".repeat(100_000), &[]);
        assert!(agents.known.iter().all(|known| known.key().len() <= USER_AGENT_BYTES_MAX));
    }
}
