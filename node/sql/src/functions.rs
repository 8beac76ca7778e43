//! Functions and operators that statements can use in addition to those of DataFusion.

pub mod date_trunc;
pub mod journeys;
pub mod json;
pub mod md5;
pub mod objects;
pub mod properties;
pub mod sketches;
pub mod times;
pub mod value;
