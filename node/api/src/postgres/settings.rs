//! Session settings. Only a few have an effect, but clients set and read many.

use std::collections::BTreeMap;
use std::time::Duration;

use tallymesh_protocol::time::time_zones;

/// The PostgreSQL version that clients see. The catalog in the SQL process matches it.
const VERSION: &str = "15.0";
const VERSION_NUMBER: &str = "150000";
const SETTINGS_MAX: usize = 200;
const SETTING_BYTES_MAX: usize = 4 << 10;

/// Name, default, and whether changes are reported to the client.
const DEFAULTS: [(&str, &str, bool); 24] = [
    ("application_name", "", true),
    ("bytea_output", "hex", false),
    ("client_encoding", "UTF8", true),
    ("client_min_messages", "notice", false),
    ("DateStyle", "ISO, MDY", true),
    ("default_transaction_isolation", "read committed", false),
    ("default_transaction_read_only", "off", true),
    ("extra_float_digits", "1", false),
    ("in_hot_standby", "off", true),
    ("integer_datetimes", "on", true),
    ("IntervalStyle", "postgres", true),
    ("is_superuser", "off", true),
    ("max_identifier_length", "63", false),
    ("max_index_keys", "32", false),
    ("search_path", "\"$user\", public", false),
    ("server_encoding", "UTF8", true),
    ("server_version", VERSION, true),
    ("server_version_num", VERSION_NUMBER, false),
    ("session_authorization", "", true),
    ("standard_conforming_strings", "on", true),
    ("statement_timeout", "0", false),
    ("TimeZone", "UTC", true),
    ("transaction_isolation", "read committed", false),
    ("transaction_read_only", "off", false),
];
/// Settings that cannot be changed. Attempts are ignored.
const FIXED: [&str; 8] = [
    "datestyle",
    "in_hot_standby",
    "integer_datetimes",
    "intervalstyle",
    "is_superuser",
    "server_version",
    "server_version_num",
    "standard_conforming_strings",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    now: BTreeMap<String, String>,
    /// Values at the start of the session.
    first: BTreeMap<String, String>,
}

impl Settings {
    pub fn new(user: &str) -> Self {
        let mut settings: BTreeMap<String, String> = DEFAULTS
            .iter()
            .map(|(name, value, _)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        settings.insert("session_authorization".to_owned(), user.to_owned());
        Self { first: settings.clone(), now: settings }
    }

    /// Makes the current values those that `RESET` restores.
    pub fn begin(&mut self) {
        self.first.clone_from(&self.now);
    }

    pub fn all(&self) -> &BTreeMap<String, String> {
        &self.now
    }

    /// Settings that are reported to clients.
    pub fn reported(&self) -> impl Iterator<Item = (&str, &str)> {
        DEFAULTS
            .iter()
            .filter(|(.., is_reported)| *is_reported)
            .filter_map(|(name, ..)| Some((*name, self.get(name)?)))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.now
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }

    /// Changes a setting; those in `FIXED` are silently left as they are. Returns the name and
    /// value to report to the client, if any.
    ///
    /// # Errors
    /// The value is unsupported or too long, or there are too many settings.
    pub fn set(&mut self, name: &str, value: &str) -> Result<Option<(String, String)>, String> {
        let known = self.now.keys().find(|known| known.eq_ignore_ascii_case(name)).cloned();
        let default = DEFAULTS.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name));
        if FIXED.iter().any(|fixed| fixed.eq_ignore_ascii_case(name)) {
            return Ok(None);
        }
        let value = match name.to_lowercase().as_str() {
            _ if value.eq_ignore_ascii_case("default") => {
                default.map(|(_, value, _)| (*value).to_owned()).unwrap_or_default()
            }
            "timezone" => zone(value)
                .ok_or_else(|| format!("invalid value for parameter \"TimeZone\": \"{value}\""))?,
            "client_encoding"
                if ["utf8", "unicode"]
                    .contains(&value.to_lowercase().replace(['-', '_'], "").as_str()) =>
            {
                "UTF8".to_owned()
            }
            "client_encoding" => {
                return Err(format!("the only supported encoding is UTF8, not {value}"));
            }
            _ => value.to_owned(),
        };
        if name.len() + value.len() > SETTING_BYTES_MAX
            || (known.is_none() && self.now.len() >= SETTINGS_MAX)
        {
            return Err(format!(
                "at most {SETTINGS_MAX} settings are allowed, of up to {SETTING_BYTES_MAX} bytes \
                 each including the name"
            ));
        }
        let name = known.unwrap_or_else(|| name.to_lowercase());
        self.now.insert(name.clone(), value.clone());
        Ok(default.is_some_and(|(.., is_reported)| *is_reported).then_some((name, value)))
    }

    pub fn reset(&mut self, name: Option<&str>) {
        let is_meant = |known: &str| name.is_none_or(|name| name.eq_ignore_ascii_case(known));
        self.now.retain(|known, _| !is_meant(known));
        self.now.extend(
            self.first
                .iter()
                .filter(|(known, _)| is_meant(known))
                .map(|(name, value)| (name.clone(), value.clone())),
        );
    }

    /// Returns `statement_timeout`, given in milliseconds or with a unit.
    pub fn timeout(&self) -> Option<Duration> {
        let text = self.get("statement_timeout")?.trim();
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let number: u64 = text[..digits].parse().ok().filter(|number| *number > 0)?;
        let unit = match text[digits..].trim() {
            "" | "ms" => 1,
            "s" => 1_000,
            "min" => 60_000,
            _ => return None,
        };
        Some(Duration::from_millis(number.saturating_mul(unit)))
    }
}

/// Normalizes a time zone to `UTC`, an IANA name, or an offset such as `+05:45`.
fn zone(text: &str) -> Option<String> {
    let text = text.trim();
    if ["utc", "gmt", "z", "etc/utc", "zulu", "local"].contains(&text.to_lowercase().as_str()) {
        return Some("UTC".to_owned());
    }
    if let Ok(zone) = time_zones().get(text) {
        return zone.iana_name().map(str::to_owned);
    }
    // Plain offsets are positive east of Greenwich. With a name in front (POSIX) they are positive
    // west of it.
    let letters = text.trim_start_matches(|c: char| c.is_ascii_alphabetic());
    let is_west = letters.len() < text.len();
    let (sign, rest) = match letters.split_at_checked(1)? {
        ("-", rest) => (!is_west, rest),
        ("+", rest) => (is_west, rest),
        _ => (false, letters),
    };
    let (hours, minutes) = rest.split_once(':').unwrap_or((rest, "0"));
    let (hours, minutes): (u8, u8) = (hours.parse().ok()?, minutes.parse().ok()?);
    (hours <= 15 && minutes < 60)
        .then(|| format!("{}{hours:02}:{minutes:02}", if sign { '-' } else { '+' }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_are_known_by_names_and_offsets() {
        for (text, right) in [
            ("Etc/UTC", Some("UTC")),
            ("asia/kathmandu", Some("Asia/Kathmandu")),
            ("+05:45", Some("+05:45")),
            ("-3", Some("-03:00")),
            ("GMT+02:00", Some("-02:00")),
            ("GMT-2", Some("+02:00")),
            ("Nowhere", None),
            ("", None),
        ] {
            assert_eq!(zone(text).as_deref(), right, "{text}");
        }
    }

    #[test]
    fn settings_are_kept_and_told() {
        let mut settings = Settings::new("ann");
        assert_eq!(settings.get("session_authorization"), Some("ann"));
        assert_eq!(
            settings.set("timezone", "Europe/Paris"),
            Ok(Some(("TimeZone".into(), "Europe/Paris".into())))
        );
        assert_eq!(
            (settings.set("statement_timeout", "2s"), settings.timeout()),
            (Ok(None), Some(Duration::from_secs(2)))
        );
        assert!(
            settings.set("TimeZone", "x/y").is_err()
                && settings.set("client_encoding", "LATIN1").is_err()
        );
        assert!(settings.set(&"x".repeat(SETTING_BYTES_MAX), "1").is_err());
        assert_eq!(
            (
                settings.set("standard_conforming_strings", "off"),
                settings.get("standard_conforming_strings")
            ),
            (Ok(None), Some("on"))
        );
        settings.reset(Some("timezone"));
        assert_eq!(settings.get("TimeZone"), Some("UTC"));
        settings.reset(None);
        assert_eq!(settings, Settings::new("ann"));
    }
}
