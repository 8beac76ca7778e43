//! Reads the wall clock and formats times for the fleet tests.

/// UTC, milliseconds since 1970.
pub fn wall_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// Returns the current UTC time as `12:34:56.789`, the format of the nodes' logs.
pub fn clock_time() -> String {
    jiff::Timestamp::now().strftime("%H:%M:%S.%3f").to_string()
}

/// RFC 3339 in UTC, with milliseconds.
pub fn rfc3339(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| ms.to_string(), |t| t.strftime("%Y-%m-%dT%H:%M:%S.%3fZ").to_string())
}

/// Formats the start of a step as answers do, in whole seconds.
pub fn step_time(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| ms.to_string(), |t| t.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}
