//! PostgreSQL's types: OIDs and names.

use datafusion::arrow::datatypes::{DataType, Field};

use crate::types::{IDENTITIES, JSON, VALUES, is_sketch};

pub const BOOL: u32 = 16;
pub const BYTEA: u32 = 17;
pub const INT8: u32 = 20;
pub const INT2: u32 = 21;
pub const INT4: u32 = 23;
pub const TEXT: u32 = 25;
pub const OID: u32 = 26;
pub const JSON_TEXT: u32 = 114;
pub const FLOAT4: u32 = 700;
pub const FLOAT8: u32 = 701;
pub const DATE: u32 = 1082;
pub const TIME: u32 = 1083;
pub const TIMESTAMP: u32 = 1114;
pub const TIMESTAMPTZ: u32 = 1184;
pub const INTERVAL: u32 = 1186;
pub const NUMERIC: u32 = 1700;
pub const UUID: u32 = 2950;
pub const JSONB: u32 = 3802;

/// The definitions of all types, one per line.
const ALL: &str = include_str!("catalog/types.txt");

#[derive(Clone, Copy, Debug)]
pub struct Type {
    pub oid: u32,
    pub name: &'static str,
    /// Size of a value in bytes; -1 for variable length.
    pub length: i16,
    pub category: &'static str,
    /// Element type of an array.
    pub element: u32,
    /// The array type of this type.
    pub array: u32,
    pub collation: u32,
    pub is_by_value: bool,
    pub kind: &'static str,
    pub alignment: &'static str,
    pub storage: &'static str,
    /// Human-readable name, such as `double precision`.
    pub shown: &'static str,
}

pub fn all() -> impl Iterator<Item = Type> {
    ALL.lines().filter_map(|line| {
        let mut words = line.splitn(12, ' ');
        let oid = words.next()?.parse().ok()?;
        let mut word = || words.next().unwrap_or_default();
        Some(Type {
            oid,
            name: word(),
            length: word().parse().unwrap_or(-1),
            category: word(),
            element: word().parse().unwrap_or_default(),
            array: word().parse().unwrap_or_default(),
            collation: word().parse().unwrap_or_default(),
            is_by_value: word() == "t",
            kind: word(),
            alignment: word(),
            storage: word(),
            shown: word(),
        })
    })
}

pub fn of(oid: u32) -> Option<Type> {
    all().find(|of| of.oid == oid)
}

/// Finds a type by any of its names.
pub fn named(name: &str) -> Option<Type> {
    let name = name.trim();
    let usual = match name {
        "int" => "integer",
        "decimal" => "numeric",
        "float" | "double" => "double precision",
        other => other,
    };
    all().find(|of| of.name == usual || of.shown == usual)
}

/// Returns the type of a result column.
pub fn oid(field: &Field) -> u32 {
    match field.data_type() {
        _ if field.metadata().contains_key(JSON) => JSON_TEXT,
        DataType::Boolean => BOOL,
        DataType::Int8 | DataType::UInt8 | DataType::Int16 => INT2,
        DataType::UInt16 | DataType::Int32 => INT4,
        // Only used in the catalog.
        DataType::UInt32 => OID,
        DataType::Int64 | DataType::UInt64 => INT8,
        DataType::Float16 | DataType::Float32 => FLOAT4,
        DataType::Float64 => FLOAT8,
        DataType::Decimal32(..)
        | DataType::Decimal64(..)
        | DataType::Decimal128(..)
        | DataType::Decimal256(..) => NUMERIC,
        DataType::Timestamp(_, None) => TIMESTAMP,
        DataType::Timestamp(..) => TIMESTAMPTZ,
        DataType::Date32 | DataType::Date64 => DATE,
        DataType::Time32(_) | DataType::Time64(_) => TIME,
        DataType::Interval(_) | DataType::Duration(_) => INTERVAL,
        DataType::Binary
        | DataType::LargeBinary
        | DataType::BinaryView
        | DataType::FixedSizeBinary(_) => BYTEA,
        DataType::List(of) | DataType::LargeList(of) | DataType::FixedSizeList(of, _) => {
            self::of(oid(of)).map_or(TEXT, |of| if of.array == 0 { TEXT } else { of.array })
        }
        DataType::Dictionary(_, of) => oid(&Field::new("", (**of).clone(), true)),
        DataType::Struct(fields) if is_sketch(fields, &IDENTITIES) => INT8,
        DataType::Struct(fields) if is_sketch(fields, &VALUES) => FLOAT8,
        DataType::Struct(_) | DataType::Map(..) => JSON_TEXT,
        _ => TEXT,
    }
}
