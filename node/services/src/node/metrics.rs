//! Metrics of the node itself. Counters are atomics. Durations go into a quantile sketch that
//! covers only the last one to two minutes, so that the 99th percentile reflects the present.

mod exposition;
mod latency;
mod process;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_protocol::event::RejectCode;

pub use exposition::{Exposition, Kind};
pub use latency::Latency;
pub use process::ProcessUse;

/// A counter that never decreases.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub struct Metrics {
    pub events: Counter,
    pub duplicates: Counter,
    pub generated_ids: Counter,
    pub without_time: Counter,
    /// Events that were read but not counted.
    pub left_out: Counter,
    /// Events whose user profiles did not arrive in time.
    pub without_profile: Counter,
    /// Requests that were encoded again because metrics were defined meanwhile.
    pub reencoded: Counter,
    pub encoded_bytes: Counter,
    pub decoded_bytes: Counter,
    /// Rejected events that the dead-letter store could not keep.
    pub letters_lost: Counter,
    pub panics: Counter,
    pub connections: AtomicU64,
    /// When the certificate for clients expires, in Unix seconds. `None` without TLS.
    pub certificate_ends_s: Mutex<Option<u64>>,
    rejected: [Counter; RejectCode::ALL.len()],
    /// Queries that were sent to shards.
    pub evaluated: Counter,
    append: Mutex<Latency>,
    query: Mutex<Latency>,
    routes: Mutex<HashMap<String, Route>>,
}

#[derive(Default)]
struct Route {
    latency: Latency,
    /// Response counts by method and status.
    answers: Vec<(&'static str, u16, u64)>,
}

impl Metrics {
    pub fn rejected(&self, code: RejectCode, count: u64) {
        self.rejected[code as usize].add(count);
    }

    /// Records the duration of an append. `now` is monotonic.
    pub fn appended(&self, now: Duration, took: Duration) {
        self.append.lock().add(now, took);
    }

    /// Records the duration of a query, including one answered from the cache. `now` is monotonic.
    pub fn queried(&self, now: Duration, took: Duration) {
        self.query.lock().add(now, took);
    }

    /// Records an HTTP response. `route` is the pattern, not the path, so that the number of series
    /// stays bounded.
    pub fn answered(
        &self,
        route: &str,
        method: &axum::http::Method,
        status: u16,
        now: Duration,
        took: Duration,
    ) {
        let method = method_name(method);
        let mut routes = self.routes.lock();
        let stats = match routes.get_mut(route) {
            Some(stats) => stats,
            None => routes.entry(route.to_owned()).or_default(),
        };
        stats.latency.add(now, took);
        match stats.answers.iter_mut().find(|(m, s, _)| (*m, *s) == (method, status)) {
            Some((_, _, count)) => *count += 1,
            None => stats.answers.push((method, status, 1)),
        }
    }

    /// Writes all metrics in Prometheus' text format.
    pub fn expose(&self, now: Duration, out: &mut Exposition) {
        out.single(
            "tallymesh_events_total",
            Kind::Counter,
            "Events received by this node and counted for the first time.",
            self.events.get() as f64,
        );
        out.single(
            "tallymesh_duplicates_total",
            Kind::Counter,
            "Events received by this node that had been counted before, and were not counted \
             again.",
            self.duplicates.get() as f64,
        );
        out.single(
            "tallymesh_generated_ids_total",
            Kind::Counter,
            "Events without an `event_id`. If one is sent again, it may count twice.",
            self.generated_ids.get() as f64,
        );
        out.single(
            "tallymesh_events_without_time_total",
            Kind::Counter,
            "Events without a timestamp, which count at the time of their arrival. Includes \
             duplicates.",
            self.without_time.get() as f64,
        );
        out.single(
            "tallymesh_events_left_out_total",
            Kind::Counter,
            "Events not counted on purpose: those of bots (`visitors.bots`) and those dropped by \
             sampling.",
            self.left_out.get() as f64,
        );
        out.single(
            "tallymesh_events_without_profile_total",
            Kind::Counter,
            "Events counted without their user's profile, because the shard that has it did not \
             answer in time.",
            self.without_profile.get() as f64,
        );
        out.single(
            "tallymesh_requests_reencoded_total",
            Kind::Counter,
            "Requests encoded again because metric definitions had changed in the meantime.",
            self.reencoded.get() as f64,
        );
        out.family(
            "tallymesh_rejected_total",
            Kind::Counter,
            "Rejected events, by reason. `tallymesh dead-letters ls` shows them.",
        );
        for code in RejectCode::ALL {
            out.sample(
                "tallymesh_rejected_total",
                &[("code", code.as_str())],
                self.rejected[code as usize].get() as f64,
            );
        }
        out.family(
            "tallymesh_ingest_bytes_total",
            Kind::Counter,
            "Bytes of request bodies with events, as sent (encoded) and after decompression \
             (decoded).",
        );
        out.sample(
            "tallymesh_ingest_bytes_total",
            &[("form", "encoded")],
            self.encoded_bytes.get() as f64,
        );
        out.sample(
            "tallymesh_ingest_bytes_total",
            &[("form", "decoded")],
            self.decoded_bytes.get() as f64,
        );
        out.single(
            "tallymesh_dead_letters_not_stored_total",
            Kind::Counter,
            "Rejected events that could not be stored as dead letters.",
            self.letters_lost.get() as f64,
        );
        out.single(
            "tallymesh_panics_total",
            Kind::Counter,
            "Requests and queries that failed because of a panic. That is a bug; the node's log \
             has the details.",
            self.panics.get() as f64,
        );
        let connections = self.connections.load(Ordering::Relaxed);
        out.single(
            "tallymesh_http_connections",
            Kind::Gauge,
            "Open HTTP connections.",
            connections as f64,
        );
        if let Some(ends_s) = *self.certificate_ends_s.lock() {
            out.single(
                "tallymesh_http_certificate_end_timestamp_seconds",
                Kind::Gauge,
                "Unix time at which the certificate for clients expires.",
                ends_s as f64,
            );
        }
        out.family(
            "tallymesh_ingest_commit_seconds",
            Kind::Summary,
            "Time from handing the events of a request to their shards until they are durable and \
             applied, or have failed.",
        );
        self.append.lock().expose(now, "tallymesh_ingest_commit_seconds", &[], out);
        out.single(
            "tallymesh_queries_evaluated_total",
            Kind::Counter,
            "Evaluations of metric queries, including live ones and each PromQL selector, but not \
             cache hits, SQL, journeys or lists of events.",
            self.evaluated.get() as f64,
        );
        out.family(
            "tallymesh_query_seconds",
            Kind::Summary,
            "Time to answer a query of any kind, cached or not. Failures and timeouts are left \
             out, except on the PostgreSQL port.",
        );
        self.query.lock().expose(now, "tallymesh_query_seconds", &[], out);
        self.expose_routes(now, out);
    }

    fn expose_routes(&self, now: Duration, out: &mut Exposition) {
        let mut routes = self.routes.lock();
        let mut routes: Vec<(&String, &mut Route)> = routes.iter_mut().collect();
        routes.sort_by_key(|(route, _)| *route);
        out.family(
            "tallymesh_http_requests_total",
            Kind::Counter,
            "HTTP requests answered, by route, method and status. Includes Kafka produce requests \
             and PostgreSQL queries, shown as POST.",
        );
        for (route, stats) in &routes {
            for (method, status, count) in &stats.answers {
                let labels = [
                    ("route", route.as_str()),
                    ("method", method),
                    ("status", &status.to_string()),
                ];
                out.sample("tallymesh_http_requests_total", &labels, *count as f64);
            }
        }
        out.family(
            "tallymesh_http_request_seconds",
            Kind::Summary,
            "Time from receiving a request's headers to sending those of the response, by route.",
        );
        for (route, stats) in &mut routes {
            stats.latency.expose(now, "tallymesh_http_request_seconds", &[("route", route)], out);
        }
    }
}

fn method_name(method: &axum::http::Method) -> &'static str {
    match method.as_str() {
        "GET" => "GET",
        "POST" => "POST",
        "HEAD" => "HEAD",
        "OPTIONS" => "OPTIONS",
        "PUT" => "PUT",
        "DELETE" => "DELETE",
        "PATCH" => "PATCH",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_appears_once_and_codes_have_their_own_series() {
        let metrics = Metrics::default();
        metrics.rejected(RejectCode::BadJson, 3);
        let now = Duration::from_secs(1);
        for status in [200, 200, 422] {
            metrics.answered(
                "/v1/events",
                &axum::http::Method::POST,
                status,
                now,
                Duration::from_millis(4),
            );
        }
        metrics.answered(
            "/v1/\"odd\"\n",
            &axum::http::Method::from_bytes(b"BREW").expect("token"),
            405,
            now,
            Duration::ZERO,
        );
        let mut out = Exposition::default();
        metrics.expose(now, &mut out);
        let text = out.finish();
        for line in [
            r#"tallymesh_rejected_total{code="bad_json"} 3"#,
            r#"tallymesh_rejected_total{code="future"} 0"#,
            r#"tallymesh_http_requests_total{route="/v1/events",method="POST",status="200"} 2"#,
            r#"tallymesh_http_requests_total{route="/v1/\"odd\"\n",method="other",status="405"} 1"#,
            r#"tallymesh_http_request_seconds_count{route="/v1/events"} 3"#,
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing from\n{text}");
        }
        let mut families: Vec<&str> = text.lines().filter(|l| l.starts_with("# TYPE")).collect();
        let all = families.len();
        families.dedup();
        assert_eq!(families.len(), all);
    }
}
