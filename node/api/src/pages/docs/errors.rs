//! Explanations of every error code, as shown at `/docs`.

use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::event::RejectCode;

pub const fn of_problem(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::EmptyBody => {
            "Send events or a query as JSON. An empty list `[]` is a valid batch."
        }
        ErrorCode::BadJson => {
            "The body is not valid JSON; `detail` gives the position. To send one event per line, \
             set `Content-Type: application/x-ndjson`: then one invalid line does not affect the \
             others."
        }
        ErrorCode::BadEncoding => {
            "The body does not match its `Content-Encoding`, or is incomplete. Compress it again, \
             or omit the header."
        }
        ErrorCode::BadRequest => {
            "The request is not valid HTTP: a header, the query string, or an incomplete body. If \
             a header is at fault, `field` names it."
        }
        ErrorCode::AllRejected => {
            "No event of the request was counted. `rejected` lists each with its reason; the codes \
             are explained below."
        }
        ErrorCode::TooManyEvents => {
            "Split the batch into requests of at most `limit` events. Nothing was counted."
        }
        ErrorCode::BodyTooLarge => {
            "Split the data into smaller requests. `limit` is in bytes; `detail` says whether it \
             applies to the compressed or the uncompressed body. Nothing was counted."
        }
        ErrorCode::UriTooLong => {
            "Send long queries as JSON: `POST /v1/query` accepts the same parameters."
        }
        ErrorCode::UnsupportedMediaType => {
            "Send `application/json`, or `application/x-ndjson` for one event per line."
        }
        ErrorCode::UnsupportedEncoding => {
            "Compress with `gzip`, `zstd` or `lz4`, or not at all. Only one encoding may be \
             applied."
        }
        ErrorCode::RequestTimeout => {
            "The body took longer than `limit` milliseconds to arrive. Send it again; on a slow \
             connection, in smaller parts."
        }
        ErrorCode::Unauthorized => {
            "The request has no key, or one that is unknown or no longer valid. Send \
             `Authorization: Bearer KEY`, or `?key=KEY` where headers cannot be set. An \
             administrator creates keys with `tallymesh keys create`."
        }
        ErrorCode::Forbidden => {
            "The key is valid, but does not allow this. `detail` says what is missing: a scope, \
             access to a metric, the origin of the web page, or the tenant."
        }
        ErrorCode::QueryCancelled => {
            "The query was cancelled through `/v1/queries`. Run it again if you still need the \
             result."
        }
        ErrorCode::Conflict => {
            "Somebody else changed this since you read it, so your change was not saved. Read it \
             again, and send your change with the new `ETag` as `If-Match`."
        }
        ErrorCode::NotFound => {
            "The path, or the item that it names, does not exist. `did_you_mean` is the most \
             similar name that does."
        }
        ErrorCode::MethodNotAllowed => {
            "The path exists, but does not support this method. The `Allow` header lists those it \
             supports."
        }
        ErrorCode::UnknownMetric => {
            "No event with this name has been counted, and no metric is defined with it. \
             `/v1/metrics` lists all metrics; `did_you_mean` is the most similar name."
        }
        ErrorCode::UnknownDimension => {
            "The metric does not have this dimension. `/v1/metrics` lists the dimensions of each \
             metric; `did_you_mean` is the most similar name."
        }
        ErrorCode::BadParameter => {
            "`field` names the parameter, and `detail` says which values are valid. `limit` is the \
             limit, if one was exceeded."
        }
        ErrorCode::BadRange => {
            "Give a `range` such as `24h`, or `from` and optionally `to`. `from` must be before \
             `to`."
        }
        ErrorCode::BadTimeZone => {
            "Use a name of the IANA time zone database, such as `Europe/Berlin`. `did_you_mean` is \
             the most similar name."
        }
        ErrorCode::TooManyPoints => {
            "The range has more than `limit` steps. Use `suggested_step`, or let `step=auto` \
             choose."
        }
        ErrorCode::TooManyCells => {
            "The result would have too many values (groups times steps). Use a shorter range, a \
             longer step, or a filter that leaves fewer groups."
        }
        ErrorCode::GrainUnavailable => {
            "Counts at this resolution are no longer stored for the range, or the time zone needs \
             a finer resolution than is stored. Use a longer step."
        }
        ErrorCode::Overloaded => {
            "The node is at its capacity, or this client uses more than its share. Nothing was \
             counted. Wait for the time in `Retry-After`, then send the same request again."
        }
        ErrorCode::RateLimited => {
            "This client exceeds `limit`. `detail` says which limit it is: connections, concurrent \
             queries, queries per second, or bytes per second. Wait for the time in `Retry-After`."
        }
        ErrorCode::HeadTooLarge => "Send fewer or shorter headers.",
        ErrorCode::QueryTimeout => {
            "The query exceeded its time limit. Query less data, or raise `timeout_ms`."
        }
        ErrorCode::ShardUnavailable => {
            "A shard does not respond, or cannot confirm a write. For a write: send the same \
             request again; events count only once. For a query: with `partial=allow`, the result \
             covers the other shards and says so. If `detail` names an archived file, restore that \
             first."
        }
        ErrorCode::WriteNotVisible => {
            "The write that `token` belongs to is not visible on its shard yet, or the shard did \
             not respond. Try again. Without `token`, the query returns the current data."
        }
        ErrorCode::PartlyDurable => {
            "Some shards stored their events and others did not. Send the whole batch again: \
             events that are stored already count only once."
        }
        ErrorCode::ShuttingDown => {
            "The node is stopping. Send the request to another node, or to this one after the time \
             in `Retry-After`."
        }
        ErrorCode::DiskFull => {
            "The node refuses writes because its disk is almost full. Queries still work. Free \
             some space, or send to another node."
        }
        ErrorCode::StorageFailed => {
            "A shard stopped after a disk error, to protect its data. See `/health` and the node's \
             log."
        }
        ErrorCode::Internal => "This is a bug. Search the node's log for the `request_id`.",
    }
}

pub const fn of_event(code: RejectCode) -> &'static str {
    match code {
        RejectCode::NotAnObject => "An event must be a JSON object.",
        RejectCode::BadJson => "The line or list item is not valid JSON.",
        RejectCode::MissingField => "`event` is required. `event_name` is accepted in its place.",
        RejectCode::WrongType => {
            "A field has a value of the wrong type. Numbers may be given as strings, and ids as \
             integers."
        }
        RejectCode::BadName => {
            "The event name is empty, too long, or contains control characters, or `event` and \
             `event_name` differ."
        }
        RejectCode::BadValue => "An id is too long.",
        RejectCode::BadTimestamp => {
            "The timestamp is neither RFC 3339 with an offset nor Unix time in seconds or \
             milliseconds. `detail` says which format it probably is."
        }
        RejectCode::Future => {
            "The timestamp is too far ahead of the node's clock. Check the sender's clock."
        }
        RejectCode::Expired => {
            "The event is older than the retention period. To count such events, raise \
             `retention.day`."
        }
        RejectCode::TooLarge => "The event exceeds the size limit.",
        RejectCode::TooDeep => "The JSON is nested too deeply.",
        RejectCode::NotAllowed => {
            "The key does not allow events with this name, or events with a weight."
        }
        RejectCode::UnknownSchema => {
            "The event refers to an unknown version of its schema. `/v1/schemas` lists the known \
             ones."
        }
        RejectCode::SchemaMismatch => {
            "The event does not match its schema; `field` and `detail` say where. It is stored as \
             a dead letter: once the schema or the sender is fixed, `tallymesh dead-letters retry` \
             counts it."
        }
    }
}
