//! Functions and operators that statements can use in addition to those of DataFusion.

pub mod calendar;
pub mod journeys;
pub mod json;
pub mod md5;
pub mod objects;
pub mod properties;
pub mod quantiles;
pub mod series;
pub mod sketches;
pub mod times;
pub mod utc;
pub mod value;
pub mod wall_clock;
pub mod zones;
