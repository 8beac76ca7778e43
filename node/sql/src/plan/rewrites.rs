//! Changes or refuses the statements that DataFusion would answer differently from PostgreSQL.

pub mod arithmetic;
pub mod intervals;
pub mod numbers;
pub mod refused;
pub mod session_zone;
mod sides;
pub mod texts;
