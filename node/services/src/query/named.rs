//! Named queries: SQL whose first lines declare a title, how long answers may be cached, and
//! parameters.
//!
//! ```sql
//! -- title: People by day
//! -- about: How many came, from one source or from all
//! -- cache: 5m
//! -- parameter days: integer = 30
//! -- parameter source: text = null -- web, mobile or api
//! select date_trunc('day', time) as day, …
//! ```
//!
//! They are files in a directory, or saved through the API ([`library`]).

pub mod library;
mod parameter;
mod row_cache;

use std::collections::BTreeSet;

use tallymesh_protocol::sql::text;

use crate::config::units::Period;

pub use parameter::{Kind, Parameter};
pub use row_cache::{EncodedRows, Engine, Format, RowCache, Statement};

/// Maximum length of the query text, in bytes; the same as for other SQL.
pub const TEXT_BYTES_MAX: usize = 64 << 10;
const PARAMETERS_MAX: usize = 50;
/// How long answers are cached if the query sets no time to live, and the maximum that it may set.
const TTL_DEFAULT: Period = Period::seconds(10);
const TTL_MAX: Period = Period::days(1);
/// Names that requests use for options, so parameters cannot have them.
pub const OWN_PARAMETERS: [&str; 2] = ["format", "key"];

/// Declarations in the first lines of a query.
#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    pub title: String,
    pub about: String,
    pub ttl: Period,
    pub parameters: Vec<Parameter>,
}

impl Header {
    /// # Errors
    /// A message for the query's author that says what is wrong with the text.
    pub fn read(sql: &str) -> Result<Self, String> {
        if sql.len() > TEXT_BYTES_MAX {
            return Err(format!("the text has {} bytes, and may have {TEXT_BYTES_MAX}", sql.len()));
        }
        if text::is_blank(sql) {
            return Err("it contains no statement".to_owned());
        }
        let mut header = Self {
            title: String::new(),
            about: String::new(),
            ttl: TTL_DEFAULT,
            parameters: Vec::new(),
        };
        for line in
            sql.lines().map(str::trim).take_while(|line| line.is_empty() || line.starts_with("--"))
        {
            header.add(line.trim_start_matches('-').trim())?;
        }
        if header.parameters.len() > PARAMETERS_MAX {
            return Err(format!(
                "it has {} parameters, and may have {PARAMETERS_MAX}",
                header.parameters.len()
            ));
        }
        let used = text::parameters(sql);
        let declared: BTreeSet<&str> =
            header.parameters.iter().map(|parameter| parameter.name.as_str()).collect();
        if let Some(open) = used.difference(&declared).next() {
            return Err(format!(
                "`${open}` has no type: write `-- parameter {open}: text` into the first lines"
            ));
        }
        if let Some(unused) = declared.difference(&used).next() {
            return Err(format!(
                "the parameter `{unused}` is not used: `${unused}` does not occur in the text"
            ));
        }
        Ok(header)
    }

    /// Reads one line. A line without a known declaration is a comment.
    fn add(&mut self, said: &str) -> Result<(), String> {
        if let Some(declared) = said.strip_prefix("parameter ") {
            let parameter = Parameter::read(declared)?;
            if OWN_PARAMETERS.contains(&parameter.name.as_str())
                || self.parameters.iter().any(|other| other.name == parameter.name)
            {
                return Err(format!(
                    "the parameter `{}` needs another name: that one is taken",
                    parameter.name
                ));
            }
            self.parameters.push(parameter);
            return Ok(());
        }
        let Some((name, value)) = said.split_once(':') else { return Ok(()) };
        let value = value.trim();
        match name.trim().to_ascii_lowercase().as_str() {
            "title" => value.clone_into(&mut self.title),
            // The description may span several lines.
            "about" if self.about.is_empty() => value.clone_into(&mut self.about),
            "about" => self.about.extend([" ", value]),
            // A sentence may begin like this, too.
            "cache" if name.trim() != "cache" && value.parse::<Period>().is_err() => {}
            "cache" => {
                let ttl: Period = value
                    .parse()
                    .map_err(|e: crate::config::units::UnitError| format!("cache: {e}"))?;
                if ttl > TTL_MAX {
                    return Err(format!("cache: {value} is too long; {TTL_MAX} at most"));
                }
                self.ttl = ttl;
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_first_lines_declare_title_cache_and_parameters() {
        let text = "-- title: People by day\n-- Written on a Monday.\n-- about: How many \
                    came,\n-- about: day by day\n-- cache: 5m\n-- parameter days: integer = \
                    30\n-- parameter source: text = null -- web, mobile or api\n\nselect $days, \
                    $source, '$no' -- title: Not this\n";
        let header = Header::read(text).expect("good");
        assert_eq!(
            (header.title.as_str(), header.about.as_str(), header.ttl),
            ("People by day", "How many came, day by day", Period::minutes(5))
        );
        let [days, source] = &header.parameters[..] else { panic!("{header:?}") };
        assert_eq!((days.kind, &days.default), (Kind::Integer, &Some(json!(30))));
        assert_eq!(
            (&source.default, source.about.as_str()),
            (&Some(json!(null)), "web, mobile or api")
        );
        assert_eq!(Header::read("-- Cache: 5m\nselect 1").expect("good").ttl, Period::minutes(5));
        assert_eq!(Header::read("-- Cache: as usual\nselect 1").expect("good").ttl, TTL_DEFAULT);
        assert_eq!(Header::read("select 1").expect("needs none").ttl, TTL_DEFAULT);
    }

    #[test]
    fn mistakes_in_declarations_are_explained() {
        for (text, says) in [
            ("select $days", "`$days` has no type"),
            ("-- parameter days: integer\nselect 1", "is not used"),
            ("-- parameter days: int\nselect $days", "integer"),
            ("-- parameter days\nselect $days", "name: type"),
            ("-- parameter format: text\nselect $format", "another name"),
            ("-- parameter a: text\n-- parameter a: text\nselect $a", "another name"),
            ("-- parameter days: integer = soon\nselect $days", "`soon`"),
            ("-- cache: always\nselect 1", "cache"),
            ("-- cache: 2d\nselect 1", "at most"),
            ("-- title: Nothing\n", "no statement"),
        ] {
            let why = Header::read(text).expect_err(text);
            assert!(why.contains(says), "{text}: {why}");
        }
        assert!(Header::read(&"x".repeat(TEXT_BYTES_MAX + 1)).is_err());
    }
}
