//! `tallymesh audit --against`: compares events by day and name with a table of the user's own in
//! ClickHouse. It only runs the given SELECT there and changes no setting, because a user with read
//! permission may not change any.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clickhouse::{Client as ClickHouse, Compression};
use jiff::civil::Date;
use jiff::tz::TimeZone;
use reqwest::Url;
use serde_json::{Map, Value, json};
use tallymesh_clickhouse::server::Failure;
use tallymesh_config::units::Period;
use tallymesh_protocol::limits::ROWS_MAX;
use tallymesh_protocol::query::answer::Lost;
use tallymesh_protocol::time::{DAY_MS, time_zones};
use tallymesh_storage::clock::{Clock, SystemClock};

use super::hints::hints;
use super::{Pair, Pairs};
use crate::client::{CliError, Client};
use crate::output::{Format, Table};

const PASSWORD: &str = "TALLYMESH_AGAINST_PASSWORD";
/// Number of days to compare if neither `--range` nor `--from` is given.
const DAYS_DEFAULT: i64 = 30;
/// Maximum size of an answer, in bytes. One row per day and event name needs far less.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The columns of the SELECT, each with the names by which it is recognised.
const COLUMNS: [(&str, &[&str]); 3] = [
    ("date", &["date", "day", "time", "timestamp"]),
    ("event", &["event", "event_name", "metric", "name"]),
    ("count", &["count", "count()", "events", "event_count", "total"]),
];

#[derive(Debug, clap::Args)]
pub struct AgainstArgs {
    /// Compare with your own table instead: a ClickHouse URL followed by a SELECT that returns
    /// date, event and count
    #[arg(long, value_name = "URL SELECT")]
    against: Option<String>,
    /// File with the password for that ClickHouse server; alternatively, set
    /// TALLYMESH_AGAINST_PASSWORD
    #[arg(long, value_name = "FILE", requires = "against")]
    against_password_file: Option<PathBuf>,
    /// Time zone of the dates in your table
    #[arg(long, value_name = "ZONE", requires = "against", default_value = "UTC")]
    tz: String,
}

impl AgainstArgs {
    pub fn is_given(&self) -> bool {
        self.against.is_some()
    }
}

pub async fn run(
    client: &Client,
    args: AgainstArgs,
    range: Vec<(String, String)>,
    format: Format,
) -> Result<(), CliError> {
    let password = match &args.against_password_file {
        Some(file) => {
            let read = std::fs::read_to_string(file);
            let read = read.map_err(|e| {
                CliError::Usage(format!("--against-password-file {}: {e}", file.display()))
            })?;
            Some(read.trim_end_matches(['\r', '\n']).to_owned())
        }
        None => std::env::var(PASSWORD).ok(),
    };
    let table = TheirTable::parse(args.against.as_deref().unwrap_or_default(), password)
        .map_err(CliError::Usage)?;
    let zone = time_zones()
        .get(&args.tz)
        .map_err(|_| CliError::Usage(format!("--tz {}: there is no such time zone", args.tz)))?;
    let today = jiff::Timestamp::from_millisecond(SystemClock::new().wall_ms())
        .unwrap_or_default()
        .to_zoned_datetime(zone.clone())
        .date();
    let (from, to) = days(&range, today).map_err(CliError::Usage)?;
    let mut pairs = Pairs::new();
    for (day, event, count) in
        table.rows().await?.into_iter().filter(|(day, ..)| (from..to).contains(day))
    {
        *pairs.entry((day, event)).or_default().theirs.get_or_insert(0) += count;
    }
    ours(client, &args.tz, &zone, from, to, &mut pairs).await?;
    let differing = pairs.values().filter(|pair| pair.difference() != 0).count();
    as_table(&pairs, format == Format::Table).print(format)?;
    eprintln!(
        "{from} to {to}: {} of {} counts agree, one for each day and event",
        pairs.len() - differing,
        pairs.len()
    );
    if differing == 0 {
        return if pairs.is_empty() {
            Err(CliError::Unknown("neither side has events in this range".to_owned()))
        } else {
            Ok(())
        };
    }
    hints(&pairs).iter().for_each(|hint| eprintln!("\n{hint}"));
    Err(CliError::Failed(format!("{differing} counts differ")))
}

/// Returns the first day to compare and the day after the last. Today is left out, because both
/// sides are still receiving events.
fn days(range: &[(String, String)], today: Date) -> Result<(Date, Date), String> {
    let get =
        |name: &str| range.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
    let date = |name: &str, text: &str| {
        let day = text.get(..10).unwrap_or(text);
        day.parse::<Date>().map_err(|_| format!("--{name} {text}: write a date such as 2026-01-31"))
    };
    let back = |days: i64| {
        today
            .checked_sub(jiff::Span::new().try_days(days).unwrap_or_default())
            .map_err(|_| "the range is too long".to_owned())
    };
    let from = match (get("from"), get("range")) {
        (Some(from), _) => date("from", from)?,
        (None, None) => back(DAYS_DEFAULT)?,
        (None, Some(range)) => {
            let period: Period = range.parse().map_err(|e| format!("--range {range}: {e}"))?;
            back((period.as_ms() as i64 / DAY_MS).max(1))?
        }
    };
    let to = get("to").map_or(Ok(today), |to| date("to", to))?;
    if from >= to {
        Err(format!("there is no whole day from {from} to {to}"))
    } else {
        Ok((from, to))
    }
}

struct TheirTable {
    url: String,
    user: String,
    password: Option<String>,
    database: String,
    sql: String,
}

/// Decodes percent-encoding, such as `%40` in a password.
fn decoded(text: &str) -> String {
    let pair = format!("x={}", text.replace('+', "%2B"));
    form_urlencoded::parse(pair.as_bytes())
        .next()
        .map(|(_, value)| value.into_owned())
        .unwrap_or_default()
}

impl TheirTable {
    /// Parses the value of `--against`: an address followed by a SELECT. Error messages do not
    /// repeat the address, because it may contain a password.
    fn parse(text: &str, password: Option<String>) -> Result<Self, String> {
        const FORM: &str = "write --against 'clickhouse://USER@HOST:8123/DATABASE SELECT \
                            toDate(time) AS date, name AS event, count() AS count FROM … GROUP BY \
                            date, event'";
        let (address, sql) = text
            .trim()
            .split_once(char::is_whitespace)
            .ok_or_else(|| format!("there is no SELECT after the address; {FORM}"))?;
        let sql = sql.trim().trim_end_matches(';').to_owned();
        let first = sql
            .split(|c: char| !c.is_ascii_alphabetic())
            .find(|word| !word.is_empty())
            .unwrap_or_default();
        if !["select", "with"].iter().any(|word| first.eq_ignore_ascii_case(word)) {
            return Err(format!("only a SELECT is allowed, not `{first}`; {FORM}"));
        }
        let url =
            Url::parse(address).map_err(|e| format!("the address cannot be read ({e}); {FORM}"))?;
        let mut is_secure = match url.scheme() {
            "clickhouse" | "http" => false,
            "clickhouses" | "https" => true,
            other => return Err(format!("`{other}` is not a scheme of ClickHouse; {FORM}")),
        };
        for (name, value) in url.query_pairs() {
            match (name.as_ref(), value.as_ref()) {
                ("secure", "true" | "1") => is_secure = true,
                ("secure", _) => {}
                (other, _) => {
                    return Err(format!(
                        "the address may have the parameter `secure=true`, but not `{other}`"
                    ));
                }
            }
        }
        let host = url
            .host_str()
            .filter(|host| !host.is_empty())
            .ok_or_else(|| format!("there is no host in the address; {FORM}"))?;
        let port = url.port().unwrap_or(if is_secure { 8_443 } else { 8_123 });
        if [9_000, 9_440].contains(&port) {
            return Err(format!(
                "port {port} is for ClickHouse's native protocol: use its HTTP port, which is \
                 usually 8123, or 8443 with TLS"
            ));
        }
        let database = url.path().trim_matches('/');
        Ok(Self {
            url: format!("{}://{host}:{port}", if is_secure { "https" } else { "http" }),
            user: if url.username().is_empty() {
                "default".to_owned()
            } else {
                decoded(url.username())
            },
            password: url.password().map(decoded).or(password),
            database: if database.is_empty() { "default".to_owned() } else { decoded(database) },
            sql,
        })
    }

    async fn rows(&self) -> Result<Vec<(Date, String, u64)>, CliError> {
        let client = ClickHouse::default()
            .with_url(&self.url)
            .with_user(&self.user)
            .with_database(&self.database)
            // Otherwise older servers put an error into the middle of the rows.
            .with_setting("wait_end_of_query", "1")
            .with_compression(Compression::None);
        let client = match &self.password {
            Some(password) => client.with_password(password),
            None => client,
        };
        let answer = async {
            let mut cursor = client.query_raw(&self.sql).fetch_bytes("JSONEachRow")?;
            let mut bytes = Vec::new();
            while let Some(chunk) = cursor.next().await? {
                bytes.extend_from_slice(&chunk);
                if bytes.len() > ANSWER_BYTES_MAX {
                    break;
                }
            }
            Ok::<_, clickhouse::error::Error>(bytes)
        };
        let bytes: Vec<u8> = answer.await.map_err(|error| {
            let failure = Failure::from(error);
            let told = format!("{}: {failure}", self.url);
            if failure.code.is_some() { CliError::Usage(told) } else { CliError::Unknown(told) }
        })?;
        if bytes.len() > ANSWER_BYTES_MAX {
            return Err(CliError::Usage(format!(
                "the SELECT returns more than {} MiB: add GROUP BY date, event",
                ANSWER_BYTES_MAX >> 20
            )));
        }
        let rows = serde_json::Deserializer::from_slice(&bytes).into_iter::<Map<String, Value>>();
        rows.map(|row| {
            row.map_err(|e| {
                format!("the answer cannot be read as rows ({e}): remove FORMAT from the SELECT")
            })
            .and_then(|row| read_row(&row))
        })
        .collect::<Result<_, String>>()
        .map_err(CliError::Usage)
    }
}

fn read_row(row: &Map<String, Value>) -> Result<(Date, String, u64), String> {
    let column = |(what, names): &(&str, &[&str])| {
        let found = names.iter().find_map(|name| {
            row.iter().find(|(column, _)| column.eq_ignore_ascii_case(name)).map(|(_, value)| value)
        });
        let columns = || row.keys().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        found.ok_or_else(|| {
            format!(
                "the SELECT has to return a column `{what}` (… AS {what}); it returns {}",
                columns()
            )
        })
    };
    let [date, event, count] = [column(&COLUMNS[0])?, column(&COLUMNS[1])?, column(&COLUMNS[2])?];
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let day = text(date).get(..10).and_then(|day| day.parse::<Date>().ok());
    let day =
        day.ok_or_else(|| format!("`{}` is not a date: SELECT toDate(…) AS date", text(date)))?;
    // Depending on its settings, ClickHouse writes 64-bit numbers as text.
    let count = text(count).parse::<u64>().map_err(|_| {
        format!("`{}` is not a number of events: SELECT count() AS count", text(count))
    })?;
    Ok((day, if event.is_null() { String::new() } else { text(event) }, count))
}

async fn ours(
    client: &Client,
    tz: &str,
    zone: &TimeZone,
    from: Date,
    to: Date,
    pairs: &mut Pairs,
) -> Result<(), CliError> {
    let asked =
        [("metric", "*"), ("group_by", "event"), ("agg", "events"), ("step", "1d"), ("tz", tz)];
    let asked = asked.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let range =
        [("from", from.to_string()), ("to", to.to_string()), ("limit", ROWS_MAX.to_string())];
    let mut query: Vec<(String, String)> =
        asked.into_iter().chain(range.map(|(name, value)| (name.to_owned(), value))).collect();
    let first_page = query.len();
    loop {
        let answer: Value = client.get_json("/v1/query", &query).await?;
        if query.len() == first_page
            && let Ok(lost) = serde_json::from_value::<Lost>(answer["receipt"]["lost"].clone())
        {
            eprintln!("warning: {}", lost.warning());
        } else if query.len() == first_page
            && (answer["receipt"]["complete"] != json!(true)
                || answer["receipt"]["rounded"] == json!(true))
        {
            eprintln!(
                "Tallymesh no longer has counts by the minute for the whole range: its oldest \
                 days begin at midnight UTC, or are incomplete. Choose a later --from."
            );
        }
        for row in answer["data"].as_array().into_iter().flatten() {
            let time = row["time"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
            let Some(time) = time else { continue };
            let event = row["group"]["event"].as_str().unwrap_or_default().to_owned();
            let events = row["values"]["events"].as_f64().unwrap_or_default() as u64;
            *pairs
                .entry((time.to_zoned_datetime(zone.clone()).date(), event))
                .or_default()
                .ours
                .get_or_insert(0) += events;
        }
        let Some(cursor) = answer["cursor"].as_str() else { return Ok(()) };
        query.truncate(first_page);
        query.push(("cursor".to_owned(), cursor.to_owned()));
    }
}

/// Builds the result table. For people it has each day's total and the rows that differ; for
/// programs it has all rows.
fn as_table(pairs: &Pairs, is_for_people: bool) -> Table {
    let mut table = Table::new(["day", "metric", "theirs", "ours", "difference"]);
    let mut row = |day: &Date, metric: &str, pair: Pair| {
        table.row(vec![
            json!(day.to_string()),
            json!(metric),
            json!(pair.theirs),
            json!(pair.ours),
            json!(pair.difference()),
        ]);
    };
    let days: BTreeSet<Date> = pairs.keys().map(|(day, _)| *day).collect();
    for day in &days {
        let of_day = || pairs.range((*day, String::new())..).take_while(|((of, _), _)| of == day);
        if is_for_people {
            let sum = |side: fn(&Pair) -> Option<u64>| {
                Some(of_day().filter_map(|(_, pair)| side(pair)).sum())
            };
            row(day, "*", Pair { theirs: sum(|pair| pair.theirs), ours: sum(|pair| pair.ours) });
        }
        for ((_, metric), pair) in
            of_day().filter(|(_, pair)| !is_for_people || pair.difference() != 0)
        {
            row(day, metric, *pair);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    const SELECT: &str = "SELECT toDate(time) AS date, name AS event, count() AS count FROM \
                          events GROUP BY date, event";

    fn refused(text: &str) -> String {
        TheirTable::parse(text, None).err().unwrap_or_else(|| panic!("{text} is taken"))
    }

    #[test]
    fn an_address_names_user_host_and_database_and_no_message_repeats_the_password() {
        let table = TheirTable::parse(
            &format!("clickhouse://ada:p%40ss+1@db:8124/shop?secure=true  {SELECT};"),
            None,
        )
        .expect("valid");
        assert_eq!(
            (table.url.as_str(), table.user.as_str(), table.password.as_deref()),
            ("https://db:8124", "ada", Some("p@ss+1"))
        );
        assert_eq!((table.database.as_str(), table.sql.as_str()), ("shop", SELECT));
        let plain =
            TheirTable::parse(&format!("clickhouse://db {SELECT}"), Some("of a file".to_owned()))
                .expect("valid");
        assert_eq!(
            (plain.url.as_str(), plain.user.as_str(), plain.password.as_deref()),
            ("http://db:8123", "default", Some("of a file"))
        );
        for (text, says) in [
            ("clickhouse://ada:secret@db/shop", "no SELECT"),
            ("clickhouse://ada:secret@db/shop DROP TABLE events", "not `DROP`"),
            ("clickhouse://ada:secret@db:9000/shop SELECT 1", "HTTP port"),
            ("clickhouse://ada:secret@db/shop?max_threads=2 SELECT 1", "not `max_threads`"),
            ("mysql://ada:secret@db/shop SELECT 1", "`mysql` is not a scheme of ClickHouse"),
            ("ada:secret@db SELECT 1", "ClickHouse"),
        ] {
            let message = refused(text);
            assert!(message.contains(says) && !message.contains("secret"), "{text}: {message}");
        }
    }

    #[test]
    fn columns_are_found_by_name_and_what_is_wrong_is_said_with_its_cure() {
        let row = |json: Value| read_row(json.as_object().expect("an object"));
        let day: Date = "2026-01-02".parse().expect("a date");
        for good in [
            json!({"count": 7, "event": "buy", "date": "2026-01-02"}),
            json!({"Day": "2026-01-02 00:00:00", "event_name": "buy", "count()": "7"}),
        ] {
            assert_eq!(row(good), Ok((day, "buy".to_owned(), 7)));
        }
        for (bad, says) in [
            (
                json!({"d": "2026-01-02", "event": "buy", "count": 7}),
                "a column `date` (… AS date); it returns `count`, `d`, `event`",
            ),
            (json!({"date": 1_767_312_000, "event": "buy", "count": 7}), "toDate(…)"),
            (json!({"date": "2026-01-02", "event": "buy", "count": -1}), "count() AS count"),
        ] {
            let message = row(bad).expect_err(says);
            assert!(message.contains(says), "{message}");
        }
    }

    #[test]
    fn whole_days_are_compared_up_to_yesterday() {
        let range = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect::<Vec<_>>()
        };
        let today: Date = "2026-02-01".parse().expect("a date");
        let compared = |pairs: &[(&str, &str)]| {
            days(&range(pairs), today).map(|(from, to)| format!("{from} {to}"))
        };
        assert_eq!(compared(&[]), Ok("2026-01-02 2026-02-01".to_owned()));
        assert_eq!(compared(&[("range", "2w")]), Ok("2026-01-18 2026-02-01".to_owned()));
        assert_eq!(
            compared(&[("from", "2026-01-01T00:00:00Z"), ("to", "2026-01-03")]),
            Ok("2026-01-01 2026-01-03".to_owned())
        );
        assert!(
            compared(&[("from", "2026-02-01")]).is_err()
                && compared(&[("from", "yesterday")]).is_err()
        );
    }
}
