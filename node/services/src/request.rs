//! The parts common to all requests, whatever the protocol: a caller with its rights and limits,
//! and errors as problem documents. An HTTP request also has a body with a deadline.

pub mod body;
pub mod caller;
pub mod clients;
pub mod problem;
