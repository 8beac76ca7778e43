//! The columns of window files. Column ids are permanent: a new column gets a new id, and the id of
//! a removed one is never reused.

use std::sync::{Arc, LazyLock};

use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;

/// Format version, in the metadata of the file.
pub const VERSION: &str = "1";
pub const VERSION_KEY: &str = "tallymesh.version";
/// Metadata key for the position of the file's keys: offset, compressed and uncompressed length in
/// bytes, as `4+12/40`.
pub const KEYS_KEY: &str = "tallymesh.keys";
/// Number of low bits of the event id that are not stored. Only values that were counted before log
/// format 27 have one, to break ties. For all others, `value_last_order` is null.
pub const LAST_ORDER_SHIFT: u32 = 48;
/// Selects which of the remaining bits of the id are written. With few distinct values the column
/// has a small dictionary, which saves a byte per window. Older files have all bits.
pub const LAST_ORDER_MASK: i32 = 0xff00;

/// `users` and `sessions` are coupons of Apache DataSketches' HyperLogLog: 26 bits of slot and 6 of
/// value. If there are many, `users_hll` and `sessions_hll` are used instead, with the 8 192
/// registers. `bins` are those of a DDSketch with 1 % accuracy:
/// `sign(b) * pow(1.01/0.99, abs(b) - 1 - 1037) * 1.01`. List elements are required, because
/// functions of some engines refuse nullable ones. Without weights `count` is null and `events` is
/// the count. If there is a single value, `value_sum` is also its minimum, maximum and last value.
/// `value_last_after` is the time of the last value in milliseconds since `time`.
pub(crate) const MESSAGE: &str = "message rollups {
    required binary tenant (STRING) = 1;
    required binary metric (STRING) = 2;
    required boolean defined = 31;
    required int64 time (TIMESTAMP(MICROS,true)) = 3;
    optional binary source (STRING) = 1000;
    optional binary device_type (STRING) = 1001;
    optional binary country_code (STRING) = 1002;
    optional group dimensions (MAP) = 32 { repeated group key_value { required binary key (STRING) \
                                  = 33; optional binary value (STRING) = 34; } }
    required int64 events = 4;
    optional double count = 11;
    optional int64 value_count = 5;
    optional double value_sum = 6;
    optional double value_min = 7;
    optional double value_max = 8;
    optional double value_last = 9;
    optional int32 value_last_after = 10;
    optional int32 value_last_order = 35;
    optional double value_weight = 25;
    optional group users (LIST) = 12 { repeated group list { required int32 element = 13; } }
    optional group sessions (LIST) = 14 { repeated group list { required int32 element = 15; } }
    optional group users_hll (LIST) = 16 { repeated group list { required int32 element = 17; } }
    optional group sessions_hll (LIST) = 18 { repeated group list { required int32 element = 19; } \
                                  }
    optional group bins (LIST) = 20 { repeated group list { required int32 element = 21; } }
    optional group bin_counts (LIST) = 22 { repeated group list { required int64 element = 23; } }
    optional group weighted_bins (LIST) = 26 { repeated group list { required int32 element = 27; \
                                  } }
    optional group bin_weights (LIST) = 28 { repeated group list { required double element = 29; } \
                                  }
    required int32 shard = 24;
    required int32 key = 30;
}";

pub static SCHEMA: LazyLock<Arc<Type>> = LazyLock::new(|| {
    Arc::new(
        parse_message_type(MESSAGE)
            .unwrap_or_else(|error| unreachable!("the schema is a constant: {error}")),
    )
});
