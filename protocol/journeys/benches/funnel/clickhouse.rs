//! A client for an externally started ClickHouse server, over HTTP.

use std::io::{Read, Write};
use std::net::TcpStream;

use tallymesh_journeys::Row;

const TABLE: &str = "CREATE OR REPLACE TABLE funnel (event LowCardinality(String), person UInt64, \
                     time UInt64) ENGINE = MergeTree ORDER BY (event, time)";
/// Query for the number of people who reached each step.
const FUNNEL: &str = "SELECT countIf(level >= 1), countIf(level >= 2), countIf(level >= 3) FROM \
                      (SELECT windowFunnel(86400000)(time, event = 'a', event = 'b', event = 'c') \
                      AS level FROM funnel GROUP BY person) FORMAT TSV";

pub struct Server(String);

impl Server {
    pub fn named() -> Option<Self> {
        std::env::var("CLICKHOUSE").ok().map(Self)
    }

    fn ask(&self, query: &str, body: &[u8]) -> String {
        let mut stream = TcpStream::connect(&self.0).expect("ClickHouse listens");
        let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let head =
            format!("POST /?query={query} HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len());
        stream
            .write_all(head.as_bytes())
            .and_then(|()| stream.write_all(body))
            .expect("it takes the request");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
        assert!(head.contains(" 200 "), "{answer}");
        body.to_owned()
    }

    pub fn fill(&self, runs: impl Iterator<Item = impl Iterator<Item = Row>>) {
        self.ask(TABLE, &[]);
        for run in runs {
            let mut rows = Vec::new();
            for Row { person, time_ms, fits, .. } in run {
                rows.extend_from_slice(&[1, b'a' + fits.trailing_zeros() as u8]);
                [person, time_ms as u64]
                    .iter()
                    .for_each(|word| rows.extend_from_slice(&word.to_le_bytes()));
            }
            self.ask("INSERT INTO funnel FORMAT RowBinary", &rows);
        }
        self.ask("OPTIMIZE TABLE funnel FINAL", &[]);
    }

    pub fn funnel(&self) -> Vec<u64> {
        self.ask(FUNNEL, &[])
            .split_whitespace()
            .map(|count| count.parse().expect("a number"))
            .collect()
    }
}
